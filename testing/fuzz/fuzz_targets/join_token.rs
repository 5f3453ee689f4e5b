//! Fuzzes join tokens and the offers made with them. A parsed token must round-trip, and no offer passes without one.
#![no_main]

use libfuzzer_sys::fuzz_target;
use mooseng_protocol::join::{Issuer, JoinToken, Roles};
use mooseng_protocol::pb;
use mooseng_protocol::token::TokenKey;

fuzz_target!(|data: &[u8]| {
    let text = String::from_utf8_lossy(data).into_owned();
    // With a valid checksum, the input stands for the addresses.
    let valid = JoinToken::with_secret(&[1; 16], 7, Roles::ALL, vec![text.clone()]).expect("16 bytes");
    for token in [text, valid.text()].iter().filter_map(|text| JoinToken::parse(text).ok()) {
        assert!(!token.masters.is_empty());
        for written in [token.text(), token.text().to_ascii_uppercase().replace('-', "-\n")] {
            assert_eq!(JoinToken::parse(&written).map(|again| again.text()), Ok(token.text()));
        }
    }
    let request = pb::JoinClusterRequest { offer: data.to_vec().into(), ..Default::default() };
    assert!(Issuer::new(&TokenKey::new(&[7; 32]), false).verify(&request).is_err());
});
