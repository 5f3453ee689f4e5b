//! The content of a file as read from its copies.

use super::Oracle;

/// What a file held when it was read.
#[derive(Clone, Debug)]
pub(crate) struct Content {
    pub(crate) size: u64,
    pub(crate) links: u32,
    /// The bytes of each copy. Inline data or a hole is a single entry without a server name.
    pub(crate) copies: Vec<(String, Vec<u8>)>,
    /// Expected copies that are missing although their server replies.
    pub(crate) missing: Vec<String>,
}

impl Content {
    /// Tolerates copies that a server with bit rot reports as missing, and copies of a lost disk until they are
    /// re-replicated.
    pub(crate) fn excuse(mut self, oracle: &Oracle) -> Self {
        let damaged = oracle.damaged.as_ref();
        self.missing.retain(|missing| damaged.is_none_or(|server| !missing.starts_with(server.as_str())));
        self.missing.retain(|_| !oracle.copies_may_be_missing);
        self
    }
}
