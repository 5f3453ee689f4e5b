//! What rate limits measure, and how they name clients (docs/design/rate-limits.md).

use std::net::IpAddr;

use crate::schema::ClientRates;

/// The value of `ClientRates::export` that covers all that a client does.
pub const WHOLE_CLIENT: u32 = 0;

/// What a rate measures.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Resource {
    /// Bytes that programs read.
    Read,
    /// Bytes that programs write.
    Write,
    /// Requests to the masters.
    Requests,
}

impl Resource {
    pub const ALL: [Self; 3] = [Self::Read, Self::Write, Self::Requests];
}

impl ClientRates {
    /// Returns the same rate for every resource.
    #[must_use]
    pub fn uniform(export: u32, rate: f64) -> Self {
        Self { export, read_bytes_per_s: rate, written_bytes_per_s: rate, requests_per_s: rate }
    }

    #[must_use]
    pub fn get(&self, resource: Resource) -> f64 {
        match resource {
            Resource::Read => self.read_bytes_per_s,
            Resource::Write => self.written_bytes_per_s,
            Resource::Requests => self.requests_per_s,
        }
    }

    pub fn set(&mut self, resource: Resource, rate: f64) {
        match resource {
            Resource::Read => self.read_bytes_per_s = rate,
            Resource::Write => self.written_bytes_per_s = rate,
            Resource::Requests => self.requests_per_s = rate,
        }
    }
}

/// Returns the one spelling of a client's name, a host name or an address, under which limits are stored and matched.
#[must_use]
pub fn canonical_client(text: &str) -> String {
    // U+FEFF is the byte order mark.
    let text = text.trim_matches(|c: char| c.is_whitespace() || c == '\u{feff}');
    if let Ok(address) = text.trim_matches(['[', ']']).parse::<IpAddr>() {
        return address.to_canonical().to_string();
    }
    let Some((host, rest)) = text.split_once(':') else { return text.to_lowercase() };
    let host = host.to_lowercase();
    // In `HOST:PATH`, the path loses its trailing slashes, unless it is the root. `HOST:` is the same as `HOST`.
    match rest.trim_end_matches('/') {
        "" if rest.is_empty() => host,
        "" => format!("{host}:/"),
        rest => format!("{host}:{rest}"),
    }
}

/// Returns the names by which a limit can select a client: its own, that of its host, and its address.
#[must_use]
pub fn selectors(name: &str, address: Option<IpAddr>) -> Vec<String> {
    let mut all = vec![canonical_client(name)];
    if let Some((host, _)) = name.split_once(':') {
        all.push(canonical_client(host));
    }
    if let Some(address) = address {
        all.push(address.to_canonical().to_string());
    }
    all.dedup();
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spellings_of_one_client_are_equal() {
        for (typed, canonical) in [
            (" WS7:/mnt/Data/ \r\n", "ws7:/mnt/Data"),
            ("\u{feff}Ws7", "ws7"),
            ("ws7:", "ws7"),
            ("ws7://", "ws7:/"),
            ("[2001:DB8:0::1]", "2001:db8::1"),
            ("::ffff:10.0.0.7", "10.0.0.7"),
        ] {
            assert_eq!(canonical_client(typed), canonical);
            assert_eq!(canonical_client(canonical), canonical);
        }
    }

    #[test]
    fn client_is_selected_by_name_host_and_address() {
        assert_eq!(selectors("WS7:/mnt ", Some([10, 0, 0, 7].into())), ["ws7:/mnt", "ws7", "10.0.0.7"]);
        assert_eq!(selectors("backup", None), ["backup"]);
    }
}
