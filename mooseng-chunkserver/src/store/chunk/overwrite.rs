//! Updates the checksum of a block of which a write replaces only a part.
//!
//! A CRC is linear, so the new checksum follows from the old one and the old and new bytes of the range. It never
//! depends on the rest of the block, and so cannot hide damage there: a block that did not match before the write does
//! not match after it. The whole block is verified only to find such damage early, at most once per [`VERIFIED_FOR`].

use std::sync::LazyLock;
use std::time::Duration;

use mooseng_protocol::checksum;
use mooseng_types::{BLOCK_SIZE, BLOCKS_PER_CHUNK};

use super::{Chunk, OpenCopy};
use crate::store::error::StoreError;

/// How long a verification counts while the copy stays dirty. The scrubber cannot verify a copy that keeps changing.
const VERIFIED_FOR: Duration = Duration::from_secs(60);

static ZEROS: [u8; BLOCK_SIZE as usize] = [0; BLOCK_SIZE as usize];
/// The checksum of a block of zeros with the seed 0.
static ZERO_BLOCK: LazyLock<u32> = LazyLock::new(|| crc32c::crc32c(&ZEROS));
/// For each bit of the seed, the bits of `ZERO_BLOCK` that it flips.
static ZERO_BLOCK_BY_BIT: LazyLock<[u32; 32]> =
    LazyLock::new(|| std::array::from_fn(|bit| shifted(1 << bit, ZEROS.len())));

/// The blocks of a dirty copy that an overwrite has recently verified.
#[derive(Debug, Default)]
pub(in crate::store) struct VerifiedBlocks {
    /// One bit per block; empty until the first overwrite.
    bits: Vec<u64>,
    since: Duration,
}

impl VerifiedBlocks {
    fn contains(&self, index: u32, now: Duration) -> bool {
        let word = self.bits.get(index as usize / 64).copied().unwrap_or(0);
        self.is_recent(now) && word >> (index % 64) & 1 == 1
    }

    fn insert(&mut self, index: u32, now: Duration) {
        if self.bits.is_empty() || !self.is_recent(now) {
            *self = Self { bits: vec![0; (BLOCKS_PER_CHUNK as usize).div_ceil(64)], since: now };
        }
        if let Some(word) = self.bits.get_mut(index as usize / 64) {
            *word |= 1 << (index % 64);
        }
    }

    fn is_recent(&self, now: Duration) -> bool {
        now.saturating_sub(self.since) < VERIFIED_FOR
    }
}

/// The part of a write that falls into one block.
#[derive(Clone, Copy)]
pub(super) struct Section<'a> {
    /// The block.
    pub(super) index: u32,
    /// The offset in the block.
    pub(super) from: usize,
    pub(super) bytes: &'a [u8],
    /// The verified checksum of `bytes`.
    pub(super) crc: u32,
}

/// Returns the checksum of a block after `section` is written. `old_crc` is its checksum now, including the zeros of
/// any hole between the copy's end and the section.
pub(super) fn merged_checksum(
    chunk: &Chunk,
    copy: &mut OpenCopy,
    now: Duration,
    old_crc: u32,
    section: Section<'_>,
) -> Result<u32, StoreError> {
    let Section { index, from, bytes, crc } = section;
    let block_start = u64::from(index) * BLOCK_SIZE;
    let old_length = copy.length.saturating_sub(block_start).min(BLOCK_SIZE) as usize;
    // The section replaces all data of the block.
    if from == 0 && bytes.len() >= old_length {
        return Ok(crc);
    }
    // The section only appends.
    if from >= old_length {
        return Ok(crc32c::crc32c_append(old_crc, bytes));
    }
    let (replacing, appended) = bytes.split_at(bytes.len().min(old_length - from));
    let to = from + replacing.len();
    let is_verified = copy.verified.contains(index, now);
    let wanted = if is_verified { from..to } else { 0..old_length };
    let mut old = vec![0; wanted.len()];
    copy.data.read_exact_at(&mut old, block_start + wanted.start as u64).map_err(chunk.io())?;
    let of = |bytes| checksum::of_section(chunk.id(), index, bytes);
    if !is_verified {
        if of(&old) != old_crc {
            let why = format!("block {index} does not match its checksum");
            return Err(StoreError::Broken { part: chunk.id(), why });
        }
        copy.verified.insert(index, now);
    }
    let replaced = &old[from - wanted.start..to - wanted.start];
    // `replaced` and `replacing` have the same length, so the XOR of their checksums is the change at the end of the
    // range. Shifted over the rest of the old block, it is the change of the block's checksum.
    let difference = of(replaced) ^ if appended.is_empty() { crc } else { of(replacing) };
    Ok(crc32c::crc32c_append(old_crc ^ shifted(difference, old_length - to), appended))
}

/// Returns the difference between two checksums after the same `length` bytes, at most a block, are appended to both.
fn shifted(difference: u32, length: usize) -> u32 {
    // The negations cancel those with which CRC-32C begins and ends.
    !crc32c::crc32c_append(!difference, &ZEROS[..length])
}

/// Returns the checksum `crc` after `length` zeros, at most a block. Writes that arrive out of order leave many whole
/// blocks of zeros, so those are computed from a table instead of a pass over their bytes.
pub(super) fn append_zeros(crc: u32, length: usize) -> u32 {
    if length < ZEROS.len() {
        return crc32c::crc32c_append(crc, &ZEROS[..length]);
    }
    let mut result = *ZERO_BLOCK;
    for (bit, difference) in ZERO_BLOCK_BY_BIT.iter().enumerate() {
        if crc >> bit & 1 == 1 {
            result ^= difference;
        }
    }
    result
}
