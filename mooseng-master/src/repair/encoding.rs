//! The encoding of shards that a lost history has made, as their servers describe it.

use mooseng_types::Code;

/// What the shards of one version have said of their encoding.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Encoding {
    /// A bit for each shard index that has answered.
    pub(super) answered: u64,
    pub(super) code: Option<Code>,
    /// The length of the copy that was encoded; 0 if no shard knows it.
    pub(super) chunk_length: u32,
}

impl Encoding {
    /// Adds the answer of one shard.
    pub(crate) fn add(&mut self, index: u8, code: Option<Code>, chunk_length: u32) {
        self.answered |= 1 << index;
        self.code = self.code.or(code);
        self.chunk_length = self.chunk_length.max(chunk_length);
    }
}
