//! Fuzzes chunk tokens and the bearer tokens of gRPC. No token made without the key is accepted; a validly
//! signed chunk token must round-trip.
#![no_main]

use libfuzzer_sys::fuzz_target;
use mooseng_protocol::grpc::bearer::{self, BearerError};
use mooseng_protocol::principal::Keyring;
use mooseng_protocol::token::{TOKEN_SIZE, TokenError, TokenKey};
use ring::hmac;

const SECRET: [u8; 32] = [7; 32];
const SIGNED: usize = 40;

/// Signs arbitrary bytes, as a holder of the key could.
fn signed(bytes: &[u8; SIGNED]) -> [u8; TOKEN_SIZE] {
    let mut out = [0; TOKEN_SIZE];
    out[..SIGNED].copy_from_slice(bytes);
    let mac = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &SECRET), bytes);
    out[SIGNED..].copy_from_slice(&mac.as_ref()[..TOKEN_SIZE - SIGNED]);
    out
}

fuzz_target!(|data: &[u8]| {
    let header = [b"Bearer mng1.", data].concat();
    let admitted = bearer::verify(&Keyring::derive(&SECRET), Some(&header), "Check", 0);
    assert!(matches!(admitted, Err(BearerError::Malformed | BearerError::Forged)), "{admitted:?}");
    let key = TokenKey::new(&SECRET);
    let Some((now, bytes)) = data.split_first_chunk::<8>() else { return };
    let now = u64::from_le_bytes(*now);
    // The seeds are signed with another key, so a token is never guessed.
    match key.verify(bytes, now) {
        Err(TokenError::Malformed) => assert_ne!(bytes.len(), TOKEN_SIZE),
        Err(error) => assert_eq!(error, TokenError::Forged),
        Ok(token) => panic!("accepted {token:?} without a signature"),
    }
    let Some(content) = bytes.first_chunk::<SIGNED>() else { return };
    let bytes = signed(content);
    match key.verify(&bytes, now) {
        Ok(token) => {
            assert!(token.expiry_unix_s >= now);
            assert_eq!(key.verify(&key.sign(&token), now), Ok(token));
            let other = TokenKey::new(&[8; 32]);
            assert_eq!(other.verify(&bytes, now), Err(TokenError::Forged));
        }
        Err(TokenError::Forged) => {
            assert_eq!(content[3], 1, "it names the token key, but has the cluster key's signature")
        }
        Err(TokenError::Malformed) => {
            let known = matches!(content[..4], [1, _, 0, 0] | [2, _, 1..=48, 0]);
            assert!(!known, "only the format or the shard index may be invalid");
        }
        Err(error) => {
            assert_eq!(error, TokenError::Expired);
            assert!(key.verify(&bytes, 0).is_ok(), "only the time was wrong");
        }
    }
});
