//! *Good copies of an unleased chunk are identical*, so a reader may use any of them. *The parity of an erasure-coded
//! chunk matches its data*. Both are checked on the disks.

use std::collections::{BTreeMap, BTreeSet};

use mooseng_chunkserver::sidecar::Header;
use mooseng_erasure::ErasureCoder;
use mooseng_meta::{ChunkRow, MetaState};
use mooseng_types::{BLOCK_SIZE, ChunkId, Code, ReplicaId, ServerId};

use crate::disk::SparseData;

/// Each server's clean copies, with their content.
pub(crate) type Contents = BTreeMap<ServerId, Vec<(Header, SparseData)>>;

/// Returns the violations among the copies listed in the rows.
pub(crate) fn replicas_agree(state: &MetaState, contents: &Contents) -> Vec<String> {
    let mut problems = Vec::new();

    for (chunk, row) in state.chunk_table().chunks(ChunkId::from_raw(0), usize::MAX) {
        // A writer may have reached only some copies; readers then all use the same one.
        if row.lease.is_some() || row.committed != row.granted || row.differs {
            continue;
        }
        if let Some(code) = row.layout.code() {
            if !parity_matches(code, &committed_shards(chunk, &row, contents)) {
                problems.push(format!("parity_matches: the shards of {chunk} are inconsistent: {row:?}"));
            }
            continue;
        }
        let copy = |server: &ServerId| {
            let copies = contents.get(server)?;
            let is_good = |(header, _): &&(Header, SparseData)| {
                header.part == ReplicaId::full_copy(chunk)
                    && header.version >= row.committed
                    && !header.in_doubt
            };
            copies.iter().find(is_good).map(|(_, bytes)| (*server, bytes))
        };
        let copies: Vec<_> = row.layout.copies().unwrap_or_default().iter().filter_map(copy).collect();
        if let [(first, bytes), others @ ..] = &copies[..]
            && let Some((other, _)) = others.iter().find(|(_, others)| differ(others, bytes))
        {
            problems
                .push(format!("replicas_agree: {first} and {other} hold different data of {chunk}: {row:?}"));
        }
    }
    problems
}

/// Whether two copies differ in any byte.
fn differ(one: &SparseData, other: &SparseData) -> bool {
    let mut ranges = one.iter().chain(other.iter());
    ranges.any(|(from, bytes)| block(one, *from, bytes.len()) != block(other, *from, bytes.len()))
}

/// Returns a row's shards that are on disk at the committed version, with their stripe positions.
pub(super) fn committed_shards<'a>(
    chunk: ChunkId,
    row: &ChunkRow,
    contents: &'a Contents,
) -> Vec<(usize, &'a SparseData)> {
    let held = |(place, (server, part)): (usize, (ServerId, ReplicaId))| {
        let is_it =
            |(header, _): &&(Header, SparseData)| header.part == part && header.version == row.committed;
        contents.get(&server)?.iter().find(is_it).map(|(_, bytes)| (place, bytes))
    };
    row.layout.replicas(chunk).enumerate().filter_map(held).collect()
}

/// Whether the first k shards reproduce all others, checked wherever any shard is non-zero.
pub(super) fn parity_matches(code: Code, parts: &[(usize, &SparseData)]) -> bool {
    let length = BLOCK_SIZE as usize;
    let rows = parts
        .iter()
        .flat_map(|(_, held)| held.iter())
        .flat_map(|(from, bytes)| from / length..(from + bytes.len()).div_ceil(length));
    let rows: BTreeSet<usize> = rows.collect();
    let Ok(coder) = ErasureCoder::shared(code.data().into(), code.parity().into()) else { return false };
    rows.into_iter().all(|row| {
        let blocks: Vec<_> =
            parts.iter().map(|(place, held)| (*place, block(held, row * length, length))).collect();
        let there: Vec<_> = blocks.iter().map(|(place, block)| (*place, block.as_slice())).collect();
        there.iter().skip(code.data().into()).all(|(place, block)| {
            let mut made = vec![0; length];
            coder.rebuild(&there, &mut [(*place, &mut made)]).is_ok() && made == *block
        })
    })
}

/// Returns `length` bytes of a shard, starting at `from`.
fn block(held: &SparseData, from: usize, length: usize) -> Vec<u8> {
    let mut block = vec![0; length];
    for (at, bytes) in held {
        let (begin, end) = ((*at).max(from), (at + bytes.len()).min(from + length));
        if begin < end {
            block[begin - from..end - from].copy_from_slice(&bytes[begin - at..end - at]);
        }
    }
    block
}
