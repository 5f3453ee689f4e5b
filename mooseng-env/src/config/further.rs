//! The keys that give a master or a chunkserver further addresses.
//!
//! They have a type of their own, because the daemons' released configuration types cannot gain fields.

use std::path::Path;

use mooseng_types::address::{self, Address, OTHER_ADDRESSES_MAX};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::lenient::Keys;
use super::{ConfigError, keys, load, parse_keys};

/// A server's addresses besides the first, each as `HOST:PORT`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
#[non_exhaustive]
pub struct FurtherAddresses {
    /// The address that other servers prefer; empty for none.
    pub storage_address: String,
    /// Addresses for the nodes that cannot reach the first.
    pub other_addresses: Vec<String>,
}

impl FurtherAddresses {
    /// Reads and checks these keys in the configuration of a server that listens on `listen`.
    pub fn parse(text: &str, listen: &str) -> Result<Self, ConfigError> {
        let written: Self = parse_keys(text, &[], Keys::Only(keys::<Self>()))?;
        let listen =
            Address::parse(listen, 0).map_err(|error| ConfigError::value("listen", error.to_string()))?;
        let storage = canonical("storage_address", &[written.storage_address], &listen)?;
        let other_addresses = canonical("other_addresses", &written.other_addresses, &listen)?;
        if storage.len() > 1 {
            return Err(ConfigError::value("storage_address", "give one address"));
        }
        if other_addresses.len() > OTHER_ADDRESSES_MAX {
            return Err(ConfigError::value("other_addresses", format!("give at most {OTHER_ADDRESSES_MAX}")));
        }
        let storage_address = storage.into_iter().next().unwrap_or_default();
        if let Ok(storage) = Address::parse(&storage_address, 0) {
            check_listener(&listen, &storage)?;
        }
        Ok(Self { storage_address, other_addresses })
    }

    /// As [`FurtherAddresses::parse`], from a file.
    pub fn read(path: &Path, listen: &str) -> Result<Self, ConfigError> {
        load(path, |text| Self::parse(text, listen))
    }

    /// Parses the other keys of a server's configuration.
    pub fn parse_rest<T: DeserializeOwned>(text: &str) -> Result<T, ConfigError> {
        parse_keys(text, &[], Keys::Except(keys::<Self>()))
    }
}

fn canonical(key: &'static str, written: &[String], listen: &Address) -> Result<Vec<String>, ConfigError> {
    let list = address::parse_list(written, listen.port())
        .map_err(|error| ConfigError::value(key, error.to_string()))?;
    for text in &list {
        if Address::parse(text, 0).is_ok_and(|address| address.is_wildcard()) {
            return Err(ConfigError::value(
                key,
                format!("others cannot connect to {text}: give this machine's address"),
            ));
        }
    }
    Ok(list)
}

/// Refuses a storage address on which the server would accept no connection.
fn check_listener(listen: &Address, storage: &Address) -> Result<(), ConfigError> {
    let needs_ipv6 = storage.ip().is_some_and(|ip| ip.is_ipv6());
    let has_ipv6 = listen.ip().is_some_and(|ip| ip.is_ipv6());
    // `[::]` accepts both IPv4 and IPv6, and an IPv4 wildcard only IPv4.
    if listen.host() == storage.host() || (listen.is_wildcard() && (has_ipv6 || !needs_ipv6)) {
        return Ok(());
    }
    let wildcard = if needs_ipv6 || has_ipv6 { "[::]" } else { "*" };
    let problem =
        format!("the server does not listen on {storage}: set listen = \"{wildcard}:{}\"", listen.port());
    Err(ConfigError::value("storage_address", problem))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, PartialEq, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Rest {
        name: String,
    }

    #[test]
    fn keys_are_taken_as_typed_and_leave_the_others_strict() {
        let text = "name = 'a'\r\nStorage-Address = ' Fast '\r\n\r\nother_addresses = 'fd00::1, out:7'\r\n";
        let further = FurtherAddresses::parse(text, "0.0.0.0:9").unwrap();
        assert_eq!(further.storage_address, "fast:9");
        assert_eq!(further.other_addresses, ["[fd00::1]:9", "out:7"]);
        assert_eq!(FurtherAddresses::parse_rest(text), Ok(Rest { name: "a".into() }));
        assert!(FurtherAddresses::parse_rest::<Rest>("name = 'a'\nstorage_adress = 'b'").is_err());
        assert_eq!(FurtherAddresses::parse("", "127.0.0.1:0"), Ok(FurtherAddresses::default()));
    }

    #[test]
    fn unusable_address_is_refused_with_a_remedy() {
        for (text, listen, expected) in [
            ("storage_address = '10.1.0.1'", "10.0.0.1:9", "set listen = \"*:9\""),
            ("storage_address = 'fd00::1'", "0.0.0.0:9", "set listen = \"[::]:9\""),
            ("storage_address = 'a,b'", "0.0.0.0:9", "give one address"),
            ("storage_address = '0.0.0.0'", "0.0.0.0:9", "others cannot connect"),
            ("other_addresses = 'a b c d e'", "0.0.0.0:9", "other_addresses: give at most 4"),
        ] {
            let error = FurtherAddresses::parse(text, listen).unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
