//! The parameters of a request; pure.

use axum::http::Uri;

#[derive(Clone, Copy, Debug)]
pub(super) struct Query<'a>(pub(super) &'a str);

impl<'a> Query<'a> {
    pub(super) fn of(uri: &'a Uri) -> Self {
        Self(uri.query().unwrap_or_default())
    }

    fn get(self, name: &str) -> Option<&'a str> {
        self.0.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))
    }

    /// Returns `None` if the value is not a number.
    pub(super) fn number(self, name: &str, default: u64) -> Option<u64> {
        self.get(name).map_or(Some(default), |value| value.parse().ok())
    }

    /// Decodes a value as browsers do. A missing one is empty.
    pub(super) fn bytes(self, name: &str) -> Vec<u8> {
        let mut rest = self.get(name).unwrap_or_default().as_bytes();
        let mut bytes = Vec::new();
        let digit = |letter: &u8| char::from(*letter).to_digit(16).and_then(|digit| u8::try_from(digit).ok());
        while let Some(&first) = rest.first() {
            let (byte, length) = match (first, rest.get(1).and_then(digit), rest.get(2).and_then(digit)) {
                (b'%', Some(high), Some(low)) => (16 * high + low, 3),
                (b'+', ..) => (b' ', 1),
                _ => (first, 1),
            };
            bytes.push(byte);
            rest = &rest[length..];
        }
        bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_decoded_and_checked() {
        let query = Query("paths=x&path=%2Fa+b%2b%fF%zz%4&after=7&cookie=-1");
        assert_eq!(query.bytes("path"), b"/a b+\xff%zz%4");
        assert_eq!(["after", "cookie", "other"].map(|name| query.number(name, 1)), [Some(7), None, Some(1)]);
    }
}
