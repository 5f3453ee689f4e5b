//! Encodes shards from a full copy, and rebuilds shards or chunk data from shards. Does no I/O.
//!
//! A *row* is a run of consecutive blocks of a chunk, one for each data shard. Each parity shard has one block for each
//! row. Shard indexes start at 1, with the data shards first; the coder counts from 0.

use std::collections::BTreeMap;

use mooseng_erasure::ErasureCoder;
use mooseng_types::{BLOCK_SIZE, CHUNK_SIZE, Code};

const BLOCK: usize = BLOCK_SIZE as usize;

/// Returns the coder for a code. Every [`Code`] is supported.
fn coder(code: Code) -> Option<&'static ErasureCoder> {
    ErasureCoder::shared(code.data().into(), code.parity().into()).ok()
}

/// Computes a parity shard's block for one row. `row` holds the data blocks in order, zero-padded past the end of the
/// chunk.
pub(crate) fn parity_block(code: Code, index: u8, row: &[u8], block: &mut [u8]) -> Option<()> {
    let data: Vec<(usize, &[u8])> =
        row.chunks(BLOCK).map(|data| &data[..block.len().min(data.len())]).enumerate().collect();
    coder(code)?.rebuild(&data, &mut [(usize::from(index) - 1, block)]).ok()
}

/// The same range from as many shards as the code has data shards, enough to rebuild any other shard or the chunk data.
#[derive(Debug)]
pub(crate) struct ShardPieces {
    code: Code,
    /// The pieces with their 1-based shard indexes.
    pieces: Vec<(u8, Vec<u8>)>,
}

impl ShardPieces {
    pub(crate) fn new(code: Code) -> Self {
        Self { code, pieces: Vec::new() }
    }

    pub(crate) fn code(&self) -> Code {
        self.code
    }

    /// Returns the number of pieces gathered.
    pub(crate) fn len(&self) -> usize {
        self.pieces.len()
    }

    /// Adds a shard's bytes for the range. Bytes past its end count as zeros.
    pub(crate) fn add(&mut self, index: u8, piece: &[u8]) {
        self.pieces.push((index, piece.to_vec()));
    }

    /// Whether enough pieces have been gathered.
    pub(crate) fn is_complete(&self) -> bool {
        self.pieces.len() >= usize::from(self.code.data())
    }

    /// Returns the range of each wanted shard, in order, or `None` if the pieces are inconsistent. Resets the
    /// collection.
    pub(crate) fn rebuild_shards(&mut self, wanted: &[u8]) -> Option<Vec<Vec<u8>>> {
        let mut pieces = std::mem::take(&mut self.pieces);
        let length = pieces.iter().map(|(_, piece)| piece.len()).max()?;
        for (_, piece) in &mut pieces {
            piece.resize(length, 0);
        }
        let is_lost = |index: &&u8| pieces.iter().all(|(other, _)| other != *index);
        let mut lost: Vec<(u8, Vec<u8>)> =
            wanted.iter().filter(is_lost).map(|index| (*index, vec![0; length])).collect();
        if !lost.is_empty() && length > 0 {
            // Index 0 wraps to a value that the coder rejects.
            let position = |index: u8| usize::from(index.wrapping_sub(1));
            let present: Vec<_> =
                pieces.iter().map(|(index, piece)| (position(*index), piece.as_slice())).collect();
            let mut outputs: Vec<_> =
                lost.iter_mut().map(|(index, piece)| (position(*index), piece.as_mut_slice())).collect();
            coder(self.code)?.rebuild(&present, &mut outputs).ok()?;
        }
        let mut all: BTreeMap<u8, Vec<u8>> = pieces.into_iter().chain(lost).collect();
        wanted.iter().map(|index| all.remove(index)).collect()
    }

    /// Like [`Self::rebuild_shards`], but returns the chunk data of these rows.
    pub(crate) fn decode_chunk(&mut self) -> Option<Vec<u8>> {
        let data = self.rebuild_shards(&Vec::from_iter(1..=self.code.data()))?;
        Some(join(&data, data.first()?.len()))
    }
}

/// Interleaves the blocks of the data shards, which have `length` bytes each, into chunk order.
fn join(shards: &[Vec<u8>], length: usize) -> Vec<u8> {
    let mut chunk = Vec::with_capacity(shards.len() * length.next_multiple_of(BLOCK));
    for from in (0..length).step_by(BLOCK) {
        for shard in shards {
            let block = &shard[from..length.min(from + BLOCK)];
            chunk.extend_from_slice(block);
            // This pads only the last row, whose blocks may be short.
            chunk.resize(chunk.len().next_multiple_of(BLOCK), 0);
        }
    }
    // The padding of the very last block is removed again.
    let short_block_length = length % BLOCK;
    if short_block_length != 0 {
        chunk.truncate(chunk.len() - BLOCK + short_block_length);
    }
    chunk
}

/// Returns the number of rows to request at once to produce `bytes` bytes.
pub(crate) fn rows_per_request(code: Code, bytes: u64) -> u64 {
    (bytes / code.row_bytes()).max(1)
}

/// Trims `data`, which starts at `offset`, to the chunk size; the last row may extend past it.
pub(crate) fn trim_to_chunk(offset: u64, data: &[u8]) -> &[u8] {
    let limit = usize::try_from(CHUNK_SIZE.saturating_sub(offset)).unwrap_or(usize::MAX);
    &data[..data.len().min(limit)]
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Encodes bytes into shards block by block, as the format specifies.
    fn shards(code: Code, bytes: &[u8]) -> Vec<Vec<u8>> {
        let mut shards = vec![Vec::new(); code.shards().into()];
        for row in bytes.chunks(code.row_bytes() as usize) {
            let mut padded = row.to_vec();
            padded.resize(code.row_bytes() as usize, 0);
            for (shard, block) in shards.iter_mut().zip(row.chunks(BLOCK)) {
                shard.extend_from_slice(block);
            }
            for index in code.data() + 1..=code.shards() {
                let mut block = vec![0; row.len().min(BLOCK)];
                parity_block(code, index, &padded, &mut block).unwrap();
                shards[usize::from(index) - 1].extend_from_slice(&block);
            }
        }
        shards
    }

    proptest! {
            #![proptest_config(ProptestConfig::with_cases(64))]

            #[test]
            fn any_k_shards_rebuild_every_shard_and_chunk(
                (data, parity) in (1..6u8, 1..4u8), length in 1..900_000usize, seed: u64,
            ) {
                let code = Code::new(data, parity).unwrap();
                let bytes: Vec<u8> = (0..length as u64).map(|at| (at.wrapping_mul(seed | 1) >> 13) as u8).collect();
                let shards = shards(code, &bytes);
                for (index, shard) in (1..).zip(&shards) {
                    prop_assert_eq!(shard.len() as u64, code.shard_length(index, length as u64));
                }
                let mut order: Vec<u8> = (1..=code.shards()).collect();
                let turn = seed as usize % order.len();
                order.rotate_left(turn);
                for index in 0..=code.shards() {
                    let mut gathered = ShardPieces::new(code);
                    for index in order.iter().take(data.into()) {
                        prop_assert!(!gathered.is_complete());
                        gathered.add(*index, &shards[usize::from(*index) - 1]);
                    }
                    prop_assert!(gathered.is_complete());
                    let rebuilt = match index {
    0 => gathered.decode_chunk().unwrap(),
    _ => gathered.rebuild_shards(&[index % code.shards() + 1, index]).unwrap().remove(1),
    };
                    let wanted = if index == 0 { &bytes } else { &shards[usize::from(index) - 1] };
                    prop_assert!(rebuilt.len() >= wanted.len());
                    prop_assert_eq!(&rebuilt[..wanted.len()], &wanted[..]);
                    prop_assert!(rebuilt[wanted.len()..].iter().all(|byte| *byte == 0));
                }
            }
        }
}
