//! Fuzzes log entries and the replies cached for retried requests. The encoding is canonical, so a decoded value must
//! encode to the same bytes.
#![no_main]

use std::fmt::Debug;

use libfuzzer_sys::fuzz_target;
use mooseng_meta::{Entry, Response};

fn check<T: Debug + PartialEq>(
    bytes: &[u8],
    decode: impl Fn(&[u8]) -> Option<T>,
    encode: impl Fn(&T) -> Vec<u8>,
) {
    let Some(value) = decode(bytes) else { return };
    let encoded = encode(&value);
    if encoded != bytes {
        // An error code from a later release decodes as an I/O error, at any depth, so the number may change once.
        assert!(format!("{value:?}").contains("(Io)"), "{value:?} encodes as {encoded:?}");
        assert_eq!(decode(&encoded), Some(value));
    }
}

fuzz_target!(|data: &[u8]| {
    let Some((selector, bytes)) = data.split_first() else { return };
    if selector & 1 == 0 {
        check(bytes, |it| Entry::decode_with_users(it).ok(), |(entry, users)| entry.encode_with_users(users));
    } else {
        check(bytes, |it| Response::decode(it).ok(), Response::encode);
    }
});
