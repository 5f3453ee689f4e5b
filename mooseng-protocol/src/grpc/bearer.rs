//! Bearer tokens, which authenticate gRPC callers as the admin role without revealing its key.
//!
//! ```text
//! mng1.EXPIRY.SCOPE.MAC
//!
//! EXPIRY  decimal seconds since the epoch; the token is valid until that second begins
//! SCOPE   `all`, or the name of the only method that the bearer may call
//! MAC     HMAC-SHA-256(admin key, "MNG1grpc" ‖ "mng1.EXPIRY.SCOPE"), in 64 hexadecimal digits
//! ```
//!
//! The label differs from those of the handshake, so neither proof can stand in for the other.

use crate::principal::{Keyring, PrincipalKey, Role};
use crate::sha256::Hmac;

const FORMAT: &str = "mng1";
const LABEL: &[u8; 8] = b"MNG1grpc";
const ALL_METHODS: &str = "all";

/// Why a caller was not admitted.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum BearerError {
    /// The call has no token.
    #[error(
        "the call has no token: send the header `authorization: Bearer TOKEN`, with the output of `mooseng grpc token`, or present an admin certificate"
    )]
    Missing,
    /// The daemon has no key with which to check tokens.
    #[error(
        "this daemon has no shared keys and accepts no token: present an admin certificate (`mooseng cert issue NAME --role admin --output FILE`)"
    )]
    NoKey,
    /// The text is not a token.
    #[error("the token is malformed: send the output of `mooseng grpc token`")]
    Malformed,
    /// No key of this cluster signed it.
    #[error("the token was not signed with this cluster's admin key: correct --key-file, or the address")]
    Forged,
    /// The key of another role signed it.
    #[error("the token was signed with the {0} key: pass the admin key with --key-file")]
    WrongRole(Role),
    /// It has expired.
    #[error(
        "the token expired {ago_s} s ago by this server's clock: get another with `mooseng grpc token`, or correct the clocks"
    )]
    Expired {
        /// The time since the expiry.
        ago_s: u64,
    },
    /// It is valid for another method.
    #[error("the token is valid only for the method {0}: get another with `mooseng grpc token`")]
    WrongMethod(String),
}

/// Signs a token for one method, or for all.
#[must_use]
pub fn issue(key: &PrincipalKey, expiry_unix_s: u64, method: Option<&str>) -> String {
    let claims = format!("{FORMAT}.{expiry_unix_s}.{}", method.unwrap_or(ALL_METHODS));
    let digits = hex_simd::encode_to_string(mac(key, &claims).finish(), hex_simd::AsciiCase::Lower);
    format!("{claims}.{digits}")
}

/// Checks that the value of an `authorization` header allows a call of `method`.
pub fn verify(
    keys: &Keyring,
    header: Option<&[u8]>,
    method: &str,
    now_unix_s: u64,
) -> Result<(), BearerError> {
    let token = Token::parse(header.ok_or(BearerError::Missing)?).ok_or(BearerError::Malformed)?;
    // The comparison takes constant time.
    let has_signed = |role: &Role| mac(keys.of(*role), token.claims).matches(&token.mac);
    match Role::ALL.into_iter().find(has_signed) {
        None => Err(BearerError::Forged),
        Some(role) if role != Role::Admin => Err(BearerError::WrongRole(role)),
        Some(_) if now_unix_s >= token.expiry_unix_s => {
            Err(BearerError::Expired { ago_s: now_unix_s - token.expiry_unix_s })
        }
        Some(_) if ![ALL_METHODS, method].contains(&token.scope) => {
            Err(BearerError::WrongMethod(token.scope.to_owned()))
        }
        Some(_) => Ok(()),
    }
}

struct Token<'a> {
    /// The signed text.
    claims: &'a str,
    expiry_unix_s: u64,
    scope: &'a str,
    mac: [u8; 32],
}

impl<'a> Token<'a> {
    fn parse(header: &'a [u8]) -> Option<Self> {
        let (scheme, token) = str::from_utf8(header).ok()?.split_once(' ')?;
        let (claims, digits) = token.trim().rsplit_once('.')?;
        let (expiry, scope) = claims.strip_prefix(FORMAT)?.strip_prefix('.')?.split_once('.')?;
        let mut mac = [0; 32];
        if !scheme.eq_ignore_ascii_case("bearer") || digits.len() != 2 * mac.len() {
            return None;
        }
        hex_simd::decode(digits.as_bytes(), hex_simd::Out::from_slice(&mut mac)).ok()?;
        Some(Self { claims, expiry_unix_s: expiry.parse().ok()?, scope, mac })
    }
}

fn mac(key: &PrincipalKey, claims: &str) -> Hmac {
    key.mac().chain_update(LABEL).chain_update(claims)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn keys() -> Keyring {
        Keyring::derive(&[7; 32])
    }

    fn check(token: &str, now_unix_s: u64) -> Result<(), BearerError> {
        verify(&keys(), Some(format!("Bearer {token}").as_bytes()), "Check", now_unix_s)
    }

    #[test]
    fn token_matches_golden_value() {
        let token = issue(&PrincipalKey::new(&[7; 32]), 1000, None);
        assert_eq!(token, "mng1.1000.all.1da77f02cf292f259e727a158d496c7201a6785cd751666af97ddb9b61b4ca1d");
    }

    #[test]
    fn token_is_valid_until_its_expiry_and_within_its_scope() {
        let token = |method| issue(keys().of(Role::Admin), 1000, method);
        assert_eq!(check(&token(None), 999), Ok(()));
        assert_eq!(check(&token(Some("Check")), 999), Ok(()));
        assert_eq!(check(&token(None), 1000), Err(BearerError::Expired { ago_s: 0 }));
        assert_eq!(check(&token(None), 1007), Err(BearerError::Expired { ago_s: 7 }));
        assert_eq!(check(&token(Some("Upgrade")), 999), Err(BearerError::WrongMethod("Upgrade".into())));
    }

    #[test]
    fn only_this_clusters_admin_key_signs() {
        for role in [Role::Client, Role::Master, Role::Chunkserver] {
            assert_eq!(check(&issue(keys().of(role), 1000, None), 0), Err(BearerError::WrongRole(role)));
        }
        let foreign = issue(Keyring::derive(&[8; 32]).of(Role::Admin), 1000, None);
        assert_eq!(check(&foreign, 0), Err(BearerError::Forged));
        assert_eq!(verify(&keys(), None, "Check", 0), Err(BearerError::Missing));
    }

    #[test]
    fn claims_cannot_be_changed() {
        let token = issue(keys().of(Role::Admin), 1000, Some("Upgrade"));
        for changed in [token.replace(".1000.", ".2000."), token.replace("Upgrade", "all")] {
            assert_eq!(check(&changed, 0), Err(BearerError::Forged));
        }
        for end in 0..token.len() {
            assert_eq!(check(&token[..end], 0), Err(BearerError::Malformed));
        }
    }

    proptest! {
        #[test]
        fn unsigned_text_is_refused(token in "(mng1\\.[0-9]{1,21}\\.all\\.)?([0-9a-f]{64}|[0-9é]{32,64}|.*)") {
            prop_assert!(matches!(check(&token, 0), Err(BearerError::Malformed | BearerError::Forged)));
        }
    }
}
