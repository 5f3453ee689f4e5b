//! A directory entry's name, checked once.

use std::fmt;

use smallvec::SmallVec;

use crate::{FsError, NAME_MAX};

/// A name of up to so many bytes needs no allocation.
const INLINE: usize = 24;

/// 1 to 255 bytes without `/` and NUL, and neither `.` nor `..`. Any other bytes are allowed: POSIX names are bytes.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FileName(SmallVec<u8, INLINE>);

impl FileName {
    /// Validates `bytes`. Fails with `ENAMETOOLONG` if the name is too long and with `EINVAL` if it is otherwise
    /// invalid.
    pub fn parse(bytes: &[u8]) -> Result<Self, FsError> {
        if bytes.len() > NAME_MAX {
            return Err(FsError::NameTooLong);
        }
        if bytes.is_empty() || bytes == b"." || bytes == b".." || bytes.iter().any(|&b| b == b'/' || b == 0) {
            return Err(FsError::Invalid);
        }
        Ok(Self(SmallVec::from(bytes)))
    }

    /// The name's bytes, on the heap.
    #[must_use]
    pub fn into_bytes(self) -> Box<[u8]> {
        self.0.into_boxed_slice()
    }

    /// The name's bytes.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for FileName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&String::from_utf8_lossy(&self.0), f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_names_are_rejected() {
        for bad in [&b""[..], b".", b"..", b"a/b", b"a\0b"] {
            assert_eq!(FileName::parse(bad), Err(FsError::Invalid), "{bad:?}");
        }
        assert_eq!(FileName::parse(&[b'x'; 256]), Err(FsError::NameTooLong));
        for good in [&b"a"[..], b"...", b"\xff\xfe", &[b'x'; 255]] {
            assert_eq!(FileName::parse(good).unwrap().as_bytes(), good);
        }
    }
}
