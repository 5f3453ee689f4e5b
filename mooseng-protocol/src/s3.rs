//! What masters, S3 gateways and the command line agree on (docs/design/s3.md).

use crate::sha256::Hmac;

/// Stands for the whole file system in place of an export's name.
pub const WHOLE: &str = "/";
/// The most names in a `DescribeNamesRequest`.
pub const NAMES_MAX: usize = 256;
/// The longest value of an extended attribute in the reply to a `DescribeNamesRequest`.
pub const VALUE_MAX: usize = 8 << 10;
/// Stands in that reply for a value longer than `VALUE_MAX`.
pub const LONG_VALUE: &[u8] = &[0];
/// A join token with this value in place of an export's id allows an S3 gateway.
pub const GATEWAY_TOKEN: u32 = u32::MAX;
/// Separates the host from the address in the name of a gateway's session.
const SESSION_MARK: &str = ":s3-";

/// Returns the name of the session of the gateway that listens on an address.
#[must_use]
pub fn session_name(host: &str, listen: &str) -> String {
    format!("{host}{SESSION_MARK}{listen}")
}

/// Whether a session belongs to a gateway, which acknowledges only durable changes.
#[must_use]
pub fn is_gateway_session(name: &str) -> bool {
    let has_port = name.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    name.contains(SESSION_MARK) && !name.contains(['/', ' ']) && has_port
}

fn gateway_mac(cluster_key: &[u8; 32]) -> Hmac {
    Hmac::new(cluster_key).chain_update(b"MooseNG S3 gateway 1")
}

/// Derives the key with which a client proves that it is a gateway.
#[must_use]
pub fn gateway_key(cluster_key: &[u8; 32]) -> [u8; 32] {
    gateway_mac(cluster_key).finish()
}

/// Whether `bytes` are the key that `gateway_key` derives. The comparison takes constant time.
#[must_use]
pub fn is_gateway_key(cluster_key: &[u8; 32], bytes: &[u8]) -> bool {
    gateway_mac(cluster_key).matches(bytes)
}

/// Returns a key's id as clients state it.
#[must_use]
pub fn access_key(id: u64) -> String {
    format!("MNG{id:017X}")
}

/// Derives a key's secret.
#[must_use]
pub fn secret(cluster_key: &[u8; 32], id: u64, created_ns: i64) -> String {
    let mac = Hmac::new(cluster_key).chain_update(b"MooseNG S3 key 1").chain_update(id.to_be_bytes());
    let digest = mac.chain_update(created_ns.to_be_bytes()).finish();
    hex_simd::encode_to_string(&digest[..20], hex_simd::AsciiCase::Lower)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_gateway_has_its_kind_of_name() {
        for listen in ["127.0.0.1:9400", "[::]:443", "s3.example:1"] {
            assert!(is_gateway_session(&session_name("host", listen)), "{listen}");
        }
        for name in ["host:/mnt/x:s3-a:1", "host:s3-backup", "s3-host:9400", ""] {
            assert!(!is_gateway_session(name), "{name}");
        }
    }

    #[test]
    fn gateway_key_belongs_to_one_cluster() {
        let key = gateway_key(&[1; 32]);
        assert!(is_gateway_key(&[1; 32], &key));
        assert!(!is_gateway_key(&[2; 32], &key) && !is_gateway_key(&[1; 32], &[]));
    }
}
