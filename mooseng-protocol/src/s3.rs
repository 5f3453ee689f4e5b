//! What masters, S3 gateways and the command line agree on (docs/design/s3.md).

use hmac::Mac as _;

use crate::principal::{finish, hmac};

/// Stands for the whole file system in place of an export's name.
pub const WHOLE: &str = "/";
/// The most names in a `DescribeNamesRequest`.
pub const NAMES_MAX: usize = 256;
/// The longest value in its reply.
pub const VALUE_MAX: usize = 8 << 10;

/// Returns a key's id as clients state it.
#[must_use]
pub fn access_key(id: u64) -> String {
    format!("MNG{id:017X}")
}

/// Derives a key's secret.
#[must_use]
pub fn secret(cluster_key: &[u8; 32], id: u64, created_ns: i64) -> String {
    let mac = hmac(cluster_key).chain_update(b"MooseNG S3 key 1").chain_update(id.to_be_bytes());
    let digest = finish(mac.chain_update(created_ns.to_be_bytes()));
    hex_simd::encode_to_string(&digest[..20], hex_simd::AsciiCase::Lower)
}
