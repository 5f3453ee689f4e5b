//! Moves packed copies into the quarantine many at once, as a *bundle*: one file that holds them all.

use std::sync::Arc;

use parking_lot::MutexGuard;

use super::{Chunk, Phase, State};
use crate::store::disk::ChunkDisk;
use crate::store::error::StoreError;
use crate::store::pack::NewCopy;
use crate::store::quarantine::bundles::COPIES_MAX;

/// A bundle is complete once it has this much data.
const BUNDLE_BYTES: usize = 8 << 20;

/// A copy with its lock held.
pub(in crate::store) type Locked<'a> = (&'a Arc<Chunk>, MutexGuard<'a, State>);

/// Quarantines the packed ones among copies of `disk`, which are sorted by id. Those that are not gone afterwards must
/// be quarantined one at a time, which also handles their errors. Reports nothing.
///
/// Readers need not finish first: they keep the container open, and its bytes do not change.
pub(in crate::store) fn bundle(disk: &ChunkDisk, copies: &mut [Locked<'_>], until_unix_s: u64) {
    let is_packed = |(_, state): &&mut Locked<'_>| state.packed && state.phase == Phase::Present;
    let mut left = copies.iter_mut().filter(is_packed).peekable();
    while left.peek().is_some() && disk.packs.may_bundle() && !disk.failed() {
        let mut members = Vec::new();
        let mut contents = Vec::new();
        let mut bytes = 0;
        while bytes < BUNDLE_BYTES
            && members.len() < COPIES_MAX
            && let Some(copy) = left.next()
        {
            // An unreadable copy is left out, and stays present.
            let (chunk, _) = &*copy;
            if let Ok(content) = chunk.unpacker().read_record() {
                bytes += content.data.len();
                contents.push(content);
                members.push(copy);
            }
        }
        if let Err(error) = move_in(disk, &mut members, &contents, until_unix_s) {
            return tracing::debug!(%error, "failed to quarantine packed copies together; moving each on its own");
        }
    }
}

/// Writes one bundle, and then deletes the records of its members from their containers.
fn move_in(
    disk: &ChunkDisk,
    members: &mut [&mut Locked<'_>],
    contents: &[NewCopy],
    until_unix_s: u64,
) -> Result<(), StoreError> {
    let Some(first) = members.first().map(|(chunk, _)| chunk.id()) else { return Ok(()) };
    let bytes = contents.iter().map(|copy| copy.data.len() as u64).sum();
    if !disk.has_space_to_unpack(bytes) {
        return Err(disk.space().refusal(first));
    }
    disk.change_packs(first, |_| disk.quarantine.bundles.add(until_unix_s, contents))?;
    disk.space().consume(bytes);
    let ids: Vec<_> = contents.iter().map(|copy| copy.chunk).collect();
    let deleted = disk.change_packs(first, |packs| packs.delete(&ids));
    // Even a failed deletion may have removed some records, whose copies then count as gone. If such a record returns
    // at the next start, its copy is merely surplus again.
    let packs = disk.usable_packs();
    for (chunk, state) in members.iter_mut().map(|member| &mut **member) {
        if deleted.is_ok() || packs.as_ref().is_some_and(|packs| packs.get(chunk.id().chunk()).is_none()) {
            state.phase = Phase::Gone;
            state.packed = false;
            chunk.unpublish();
            disk.uncount_copy();
        }
    }
    deleted
}
