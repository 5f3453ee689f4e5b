//! Network addresses as people write them: `host`, `host:port`, `10.0.0.1`, `fd00::1`, `[fd00::1]:port`, and `:port` or
//! `*:port` for all interfaces.
//!
//! Nothing here looks up a name. The canonical form, `host:port`, is what is stored, sent and compared.

// Addresses without sockets.
use core::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::fmt;

/// The default port of a master.
pub const MASTER_PORT: u16 = 9421;
/// The default port of a chunkserver.
pub const CHUNKSERVER_PORT: u16 = 9422;

/// The most addresses that a server has besides its first one and that on the storage network.
#[doc(hidden)]
pub const OTHER_ADDRESSES_MAX: usize = 4;

/// The limit of DNS on a name, and on each of its labels.
const NAME_MAX: usize = 253;
const LABEL_MAX: usize = 63;
/// More addresses than any list may have. It bounds the search for duplicates.
const LIST_MAX: usize = 256;

/// A host name or an IP address, and a port.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Address {
    /// Without brackets; an IPv6 address may end in `%` and the number of an interface.
    host: String,
    port: u16,
}

/// An invalid address.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{text:?} is not host or host:port: {problem}")]
pub struct AddressError {
    text: String,
    problem: &'static str,
}

impl AddressError {
    fn new(text: &str, problem: &'static str) -> Self {
        Self { text: text.chars().take(NAME_MAX).collect(), problem }
    }
}

impl Address {
    /// Parses an address, which has `default_port` unless it names a port.
    ///
    /// # Errors
    ///
    /// [`AddressError`] if the text is not an address.
    pub fn parse(text: &str, default_port: u16) -> Result<Self, AddressError> {
        let wrong = |problem| AddressError::new(text, problem);
        let (host, port) = split(text.trim()).map_err(wrong)?;
        let port = match port {
            None => default_port,
            Some(text) => match text.parse() {
                Ok(port) if text.bytes().all(|byte| byte.is_ascii_digit()) => port,
                _ => return Err(wrong("a port is a number up to 65535")),
            },
        };
        Ok(Self { host: canonical_host(host).map_err(wrong)?, port })
    }

    /// Returns the host name or the IP address, without brackets.
    #[must_use]
    pub fn host(&self) -> &str {
        &self.host
    }

    /// Returns the port.
    #[must_use]
    pub const fn port(&self) -> u16 {
        self.port
    }

    /// Returns the same host with another port.
    #[must_use]
    pub fn with_port(&self, port: u16) -> Self {
        Self { host: self.host.clone(), port }
    }

    /// Returns the socket address, or `None` for a host name.
    #[must_use]
    pub fn socket(&self) -> Option<SocketAddr> {
        self.to_string().parse().ok()
    }

    /// Returns the IP address, or `None` for a host name.
    #[must_use]
    pub fn ip(&self) -> Option<IpAddr> {
        self.socket().map(|socket| socket.ip())
    }

    /// Whether the address stands for all interfaces, so that others cannot connect to it.
    #[must_use]
    pub fn is_wildcard(&self) -> bool {
        self.ip().is_some_and(|ip| ip.is_unspecified())
    }

    /// Whether the address is `localhost` or on the loopback interface.
    #[must_use]
    pub fn is_loopback(&self) -> bool {
        self.host == "localhost" || self.ip().is_some_and(|ip| ip.to_canonical().is_loopback())
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { host, port } = self;
        if host.contains(':') { write!(f, "[{host}]:{port}") } else { write!(f, "{host}:{port}") }
    }
}

/// Parses the addresses of servers to connect to, and returns their canonical forms without duplicates. An item may hold
/// several, separated by commas, semicolons or spaces.
///
/// # Errors
///
/// [`AddressError`] for the first address that is invalid.
pub fn parse_list(items: &[impl AsRef<str>], default_port: u16) -> Result<Vec<String>, AddressError> {
    let is_separator = |c: char| c == ',' || c == ';' || c.is_whitespace();
    let words = items.iter().flat_map(|item| item.as_ref().split(is_separator));
    let mut list = Vec::new();
    for word in words.filter(|word| !word.is_empty()) {
        let address = server(word, default_port)?;
        if list.len() == LIST_MAX {
            return Err(AddressError::new(word, "the list is too long"));
        }
        if !list.contains(&address) {
            list.push(address);
        }
    }
    Ok(list)
}

/// Parses the address of a master to connect to, and returns its canonical form.
///
/// # Errors
///
/// [`AddressError`] if the text is not such an address.
pub fn master(text: &str) -> Result<String, AddressError> {
    server(text, MASTER_PORT)
}

fn server(text: &str, default_port: u16) -> Result<String, AddressError> {
    let address = Address::parse(text, default_port)?;
    // `::1` begins with a colon too, but is no wildcard.
    if text.trim_start().starts_with('*') || (text.trim_start().starts_with(':') && address.is_wildcard()) {
        return Err(AddressError::new(text, "the host is missing"));
    }
    if address.port == 0 {
        return Err(AddressError::new(text, "no server listens on port 0"));
    }
    Ok(address.to_string())
}

/// Splits the host from the port, if there is one.
fn split(text: &str) -> Result<(&str, Option<&str>), &'static str> {
    if text.is_empty() {
        return Err("it is empty");
    }
    if text.contains("://") {
        return Err("leave out the scheme, up to ://");
    }
    if text.contains(',') {
        return Err("give only one address");
    }
    if let Some(rest) = text.strip_prefix('[') {
        return match rest.split_once(']').filter(|(host, _)| host.contains(':')) {
            Some((host, "")) => Ok((host, None)),
            Some((host, port)) if port.starts_with(':') => Ok((host, port.get(1..))),
            _ => Err("write an IPv6 address as in [fd00::1]:9421"),
        };
    }
    // With more than one colon, the text is an IPv6 address without a port.
    Ok(match text.split_once(':') {
        Some((host, port)) if !port.contains(':') => (host, Some(port)),
        _ => (text, None),
    })
}

fn canonical_host(host: &str) -> Result<String, &'static str> {
    if host.is_empty() || host == "*" {
        return Ok("0.0.0.0".into());
    }
    if host.contains(':') {
        const WRONG: &str = "write an IPv6 address as in [fd00::1]:9421";
        return match host.split_once('%') {
            None => host.parse::<Ipv6Addr>().map(|ip| ip.to_string()).map_err(|_| WRONG),
            Some((ip, scope)) => match (ip.parse::<Ipv6Addr>(), scope.parse::<u32>()) {
                (Ok(ip), Ok(scope)) => Ok(format!("{ip}%{scope}")),
                _ => Err(WRONG),
            },
        };
    }
    // The resolver would read `010.0.0.1` as octal, and `9421` as 0.0.36.205.
    if host.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.') {
        return host.parse::<IpAddr>().map(|ip| ip.to_string()).map_err(|_| {
            if host.contains('.') {
                "an IPv4 address is four numbers up to 255, without leading zeros"
            } else {
                "put the host before the port, as in 10.0.0.1:9421"
            }
        });
    }
    let is_label = |label: &str| {
        (1..=LABEL_MAX).contains(&label.len())
            && !label.starts_with('-')
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'))
    };
    if host.len() > NAME_MAX || !host.strip_suffix('.').unwrap_or(host).split('.').all(is_label) {
        return Err("a host name has letters, digits, - and _, with dots between its parts");
    }
    Ok(host.to_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn parse(text: &str) -> Result<Address, AddressError> {
        Address::parse(text, MASTER_PORT)
    }

    #[test]
    fn common_spellings_have_one_canonical_form() {
        for (text, canonical) in [
            ("10.0.0.1", "10.0.0.1:9421"),
            (" 10.0.0.1:80 ", "10.0.0.1:80"),
            ("Moose-1.Example", "moose-1.example:9421"),
            ("localhost:0", "localhost:0"),
            ("::1", "[::1]:9421"),
            ("[FD00:0::1]", "[fd00::1]:9421"),
            ("[fe80::1%2]:7", "[fe80::1%2]:7"),
            (":80", "0.0.0.0:80"),
            ("*", "0.0.0.0:9421"),
        ] {
            assert_eq!(parse(text).unwrap().to_string(), canonical);
        }
        let kinds = |text| {
            parse(text)
                .map(|address| (address.ip().is_some(), address.is_loopback(), address.is_wildcard()))
                .unwrap()
        };
        assert_eq!(kinds("LOCALHOST"), (false, true, false));
        assert_eq!(kinds("::1"), (true, true, false));
        assert_eq!(kinds("[::]:1"), (true, false, true));
    }

    #[test]
    fn errors_name_the_cause() {
        for (text, cause) in [
            ("", "empty"),
            ("9421", "host before the port"),
            ("10.0.0.300", "four numbers"),
            ("010.0.0.1:1", "leading zeros"),
            ("a:65536", "up to 65535"),
            ("a:", "a port is a number"),
            ("a:+1", "a port is a number"),
            ("http://a:1", "scheme"),
            ("a:1,b:1", "only one"),
            ("a b", "host name"),
            ("a..b", "host name"),
            ("[a]:1", "IPv6"),
            ("a:1:2", "IPv6"),
        ] {
            let error = parse(text).unwrap_err().to_string();
            assert!(error.contains(cause), "{text}: {error}");
        }
    }

    #[test]
    fn list_items_are_split_and_deduplicated() {
        let list = parse_list(&["a:1, B", "b:9421;::1 c,"], MASTER_PORT).unwrap();
        assert_eq!(list, ["a:1", "b:9421", "[::1]:9421", "c:9421"]);
        for wrong in ["a:0", "a :1", "*"] {
            assert!(parse_list(&[wrong], MASTER_PORT).is_err(), "{wrong}");
        }
    }

    proptest! {
        #[test]
        fn canonical_form_parses_to_itself(text in "[0-9aF.:*%\\[\\] é-]{0,12}") {
            if let Ok(address) = parse(&text) {
                prop_assert_eq!(Address::parse(&address.to_string(), 1), Ok(address));
            }
        }
    }
}
