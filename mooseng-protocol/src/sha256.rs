//! SHA-256 and HMAC-SHA-256, computed by `ring`, with results as arrays.

use ring::{digest, hmac};
use subtle::ConstantTimeEq as _;

const SIZE: usize = digest::SHA256_OUTPUT_LEN;

/// Returns the SHA-256 of `bytes`.
pub(crate) fn digest(bytes: &[u8]) -> [u8; SIZE] {
    to_array(digest::digest(&digest::SHA256, bytes).as_ref())
}

/// Returns the SHA-256 of the concatenation of `parts`.
pub(crate) fn digest_all(parts: &[&[u8]]) -> [u8; SIZE] {
    let mut context = digest::Context::new(&digest::SHA256);
    for part in parts {
        context.update(part);
    }
    to_array(context.finish().as_ref())
}

fn to_array(output: &[u8]) -> [u8; SIZE] {
    let mut array = [0; SIZE];
    array.copy_from_slice(output);
    array
}

/// An HMAC-SHA-256 that is being computed.
pub(crate) struct Hmac(hmac::Context);

impl Hmac {
    pub(crate) fn new(key: &[u8]) -> Self {
        Self(hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, key)))
    }

    /// Appends `bytes` to the message.
    pub(crate) fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    /// Like [`Self::update`], for use in an expression.
    pub(crate) fn chain_update(mut self, bytes: impl AsRef<[u8]>) -> Self {
        self.update(bytes.as_ref());
        self
    }

    pub(crate) fn finish(self) -> [u8; SIZE] {
        to_array(self.0.sign().as_ref())
    }

    /// Whether `tag` is the whole MAC. The comparison takes constant time.
    #[must_use]
    pub(crate) fn matches(self, tag: &[u8]) -> bool {
        self.finish()[..].ct_eq(tag).into()
    }

    /// Whether the MAC starts with `tag`, which must not be empty. The comparison takes constant time.
    #[must_use]
    pub(crate) fn starts_with(self, tag: &[u8]) -> bool {
        !tag.is_empty() && self.finish().get(..tag.len()).is_some_and(|start| start.ct_eq(tag).into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_right_tag_is_accepted() {
        // Test case 2 of RFC 4231.
        let mac = || Hmac::new(b"Jefe").chain_update("what do ya want ").chain_update("for nothing?");
        let tag = hex_simd::decode_to_vec("5bdcc146bf60754e6a042426089575c75a003f089d2739839dec58b964ec3843")
            .unwrap();
        let longer = [&tag[..], &[0]].concat();
        assert!(mac().matches(&tag));
        assert!(mac().starts_with(&tag[..16]));
        for wrong in [&[][..], &tag[1..], &[0; SIZE], &longer] {
            assert!(!mac().matches(wrong));
            assert!(!mac().starts_with(wrong));
        }
        assert!(!mac().matches(&tag[..16]));
    }
}
