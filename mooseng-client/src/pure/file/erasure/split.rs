//! Splits a piece of an erasure-coded chunk into the blocks for each server. Pure.
//!
//! A *row* has one block for each data shard, and the parity is computed row by row.

use std::ops::DerefMut;

use mooseng_erasure::ErasureCoder;
use mooseng_types::{BLOCK_SIZE, Code};

const BLOCK: usize = BLOCK_SIZE as usize;

/// A row-aligned piece and its parity.
#[derive(Debug)]
pub struct Split<'a, M = Vec<u8>> {
    code: Code,
    data: &'a [u8],
    /// The concatenated blocks of each parity shard.
    parity: Vec<M>,
}

impl<'a> Split<'a> {
    /// Computes the parity.
    #[must_use]
    pub fn new(code: Code, data: &'a [u8]) -> Self {
        Self::with_memory(code, data, |length| vec![0; length])
    }
}

impl<'a, M: DerefMut<Target = [u8]>> Split<'a, M> {
    /// Computes the parity into buffers from `memory`, which may hold any content. No buffer is longer than `data`.
    pub(crate) fn with_memory(code: Code, data: &'a [u8], memory: impl Fn(usize) -> M) -> Self {
        let length = |index| usize::try_from(code.shard_length(index, data.len() as u64)).unwrap_or(0);
        let parity = (code.data() + 1..=code.shards()).map(|index| memory(length(index)));
        let mut this = Self { code, data, parity: parity.collect() };
        // A piece has few rows, and all but the last are full.
        if let Ok(coder) = ErasureCoder::shared(code.data().into(), code.parity().into()) {
            for (at, row) in data.chunks(usize::from(code.data()) * BLOCK).enumerate() {
                let length = row.len().min(BLOCK);
                let parity_blocks = this.parity.iter_mut().map(|shard| &mut shard[at * BLOCK..][..length]);
                let mut parity_blocks: Vec<&mut [u8]> = parity_blocks.collect();
                // The coder needs blocks of equal length, so the short and missing blocks of the last row are padded
                // with zeros.
                let padded: Vec<Vec<u8>> = (0..usize::from(code.data()))
                    .map(|shard| row.get(shard * BLOCK..).unwrap_or_default())
                    .filter(|rest| rest.len() < length)
                    .map(|rest| [rest, &vec![0; length - rest.len()]].concat())
                    .collect();
                let whole = row.chunks_exact(length);
                let blocks: Vec<&[u8]> = whole.chain(padded.iter().map(Vec::as_slice)).collect();
                let coded = coder.encode(&blocks, &mut parity_blocks);
                debug_assert!(coded.is_ok(), "{coded:?}");
            }
        }
        this
    }

    /// Returns the blocks of the shard at this zero-based index; the last may be short.
    #[must_use]
    pub fn shard(&self, position: usize) -> Vec<&[u8]> {
        let data_shards = usize::from(self.code.data());
        match position.checked_sub(data_shards) {
            Some(parity_index) => match self.parity.get(parity_index) {
                Some(shard) => shard.chunks(BLOCK).collect(),
                None => Vec::new(),
            },
            None => self.data.chunks(BLOCK).skip(position).step_by(data_shards).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn shards_have_right_length_and_any_k_rebuild_piece(
            (data, parity) in prop_oneof![Just((4u8, 2u8)), Just((2, 1)), Just((8, 3)), Just((1, 1))],
            length in 0..(1usize << 20),
            lost in any::<prop::sample::Index>(),
        ) {
            let code = Code::new(data, parity).unwrap();
            let bytes: Vec<u8> = (0..length as u32).map(|at| (at.wrapping_mul(2_654_435_761) >> 23) as u8).collect();
            let split = Split::with_memory(code, &bytes, |length| vec![0xa5; length]);
            let rows = length.div_ceil(usize::from(data) * BLOCK);
            let shards: Vec<Vec<u8>> = (0..usize::from(code.shards())).map(|position| {
                let mut shard = split.shard(position).concat();
                let index = u8::try_from(position + 1).unwrap();
                assert_eq!(shard.len() as u64, code.shard_length(index, length as u64));
                shard.resize(rows * BLOCK, 0);
                shard
            }).collect();
            let lost = lost.index(usize::from(data));
            let coder = ErasureCoder::new(data.into(), parity.into()).unwrap();
            let there: Vec<(usize, &[u8])> =
                shards.iter().enumerate().filter(|(at, _)| *at != lost).map(|(at, shard)| (at, shard.as_slice())).collect();
            let mut parity_blocks = vec![0; rows * BLOCK];
            coder.rebuild(&there, &mut [(lost, &mut parity_blocks)]).unwrap();
            prop_assert!(parity_blocks == shards[lost]);
        }
    }
}
