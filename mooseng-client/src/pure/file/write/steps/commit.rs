//! Commits acknowledged data: sends the masters the versions of its chunks, and the file's length and time. Pure.

use std::time::Duration;

use mooseng_types::{ChunkIndex, PATCH_RANGES_MAX};

use super::Progress;
use super::sync::{self, Need};
use crate::pure::chunk::{Commit, CommitChunk};
use crate::pure::file::write::gap;
use crate::pure::file::write::lease::WriteLease;
use crate::pure::file::{Action, CommitJob, File, LeaseKey, ReleaseJob};

/// Maximum number of patch and block ranges per commit. A single chunk may exceed it.
const COMMIT_RANGES_MAX: usize = 8 * PATCH_RANGES_MAX;

/// What becomes of the leases of the committed chunks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AfterCommit {
    KeepLeases,
    ReleaseLeases,
}

/// Commits written data; with `only`, just that of those chunks. Returns `Ready` if nothing is uncommitted.
pub(crate) fn next_step(
    file: &mut File,
    only: Option<&[ChunkIndex]>,
    after: AfterCommit,
    now: Duration,
) -> Progress {
    if file.changing {
        return Progress::Wait(None);
    }
    let in_scope = |index: &ChunkIndex| only.is_none_or(|only| only.contains(index));

    // An erasure-coded chunk has a single commit, which ends its lease.
    if after == AfterCommit::KeepLeases
        && let Some(run) = gap::first_encoded_run(file, in_scope)
    {
        // Committed first, the encoded chunks would extend the file over data that other clients cannot read yet.
        if !run.preceding.is_empty() {
            match next_step(file, Some(&run.preceding), AfterCommit::KeepLeases, now) {
                Progress::Ready => {}
                other => return other,
            }
        }
        return next_step(file, Some(&run.encoded), AfterCommit::ReleaseLeases, now);
    }

    let mut indexes: Vec<ChunkIndex> = file
        .leases
        .iter()
        .filter(|(index, lease)| in_scope(index) && lease.is_uncommitted())
        .map(|(index, _)| *index)
        .collect();
    for index in &indexes {
        match prepare_copies(file, *index, after, now) {
            Progress::Ready => {}
            other => return other,
        }
    }
    indexes.retain(|index| file.leases.get(index).is_some_and(WriteLease::is_uncommitted));

    let owes_length_and_time = only.is_none() && file.mtime.is_some() && file.acked_end > 0;
    if indexes.is_empty() && !owes_length_and_time {
        if file.buffer.is_empty() {
            file.mtime = None;
        }
        return Progress::Ready;
    }

    // A commit of only some chunks must not extend the file over the uncommitted bytes of the others.
    let end = if only.is_some() { acked_end_of(file, &indexes) } else { u64::MAX };
    let size_at_least = committable_size(file).min(end);
    Progress::Do(Action::Commit(begin_job(file, &indexes, size_at_least, after)))
}

/// Brings the copies of a chunk into a state that may be committed.
fn prepare_copies(file: &mut File, index: ChunkIndex, after: AfterCommit, now: Duration) -> Progress {
    let releases = after == AfterCommit::ReleaseLeases;
    let fsync_reaches_disk = file.options.durable;
    let lease = file.lease_of(index);
    if lease.must_quiesce(releases) && lease.requests_in_flight > 0 {
        return Progress::Wait(None);
    }
    let must_sync = lease.must_sync_first(fsync_reaches_disk, releases);
    let last_change = lease.confirmed;

    // Only a version that the copies have may be committed. Otherwise all of them would count as stale.
    match sync::next_step(file, index, Need::Version, now) {
        Progress::Ready if must_sync => sync::next_step(file, index, Need::Disks { up_to: last_change }, now),
        other => other,
    }
}

/// Returns the file length that committable data supports. Of a patch, only the synced ranges are committable.
fn committable_size(file: &File) -> u64 {
    if let Some(last_chunk) = file.acked_end.checked_sub(1).and_then(ChunkIndex::of_offset)
        && let Some(lease) = file.leases.get(&last_chunk)
        && let Some(synced_end) = lease.synced_end()
    {
        return file.acked_end.min(last_chunk.start() + synced_end);
    }
    file.acked_end
}

/// Starts the commit of as many of these chunks as fit into one request.
fn begin_job(file: &mut File, indexes: &[ChunkIndex], size_at_least: u64, after: AfterCommit) -> CommitJob {
    let release = after == AfterCommit::ReleaseLeases;
    let batch = &indexes[..batch_length(file, indexes)];
    let is_final = batch.len() == indexes.len();
    let mut job = CommitJob {
        commit: Commit { release, ..Commit::default() },
        leases: Vec::new(),
        blocks: Vec::new(),
        is_final,
        tail: None,
        is_tail_open: false,
    };
    for index in batch {
        let lease = file.lease_of(*index);
        if let (Some(grant), Some(version)) = (lease.grant.as_ref(), lease.adopted) {
            let written = lease.patch.as_ref().map(|patch| patch.synced().clone()).unwrap_or_default();
            let chunk = grant.chunk.chunk;
            job.commit.chunks.push(CommitChunk { index: *index, chunk, version, written });
            job.leases.push((LeaseKey { index: *index, number: lease.number }, lease.to_commit()));
            job.blocks.push(lease.blocks.report(lease.synced));
            lease.is_commit_outdated = false;
        }
    }

    // A partial commit extends the file only as far as its own chunks.
    let end = if is_final { u64::MAX } else { acked_end_of(file, batch) };
    job.commit.size_at_least = size_at_least.min(end);
    job.commit.mtime = file.mtime;
    file.changing = true;
    file.releasing = release;

    // Only a lease that was synced may open a tail. Before its first sync, a copy could regain what an earlier writer
    // has left beyond the end.
    let is_synced = |key: &LeaseKey| file.leases.get(&key.index).is_some_and(|lease| lease.synced > 0);
    let possible_tail = match job.leases.last() {
        Some((last, _)) if is_final && !release && is_synced(last) => Some(*last),
        _ => None,
    };
    job.tail = file.overwrites.committing(possible_tail);
    job
}

/// Returns how many chunks fit into one commit. The masters limit the size of a log entry, and patches can be large.
fn batch_length(file: &File, indexes: &[ChunkIndex]) -> usize {
    let mut ranges = 0;
    let mut fitting = 0;
    for index in indexes {
        if let Some(lease) = file.leases.get(index) {
            ranges +=
                lease.blocks.range_count() + lease.patch.as_ref().map_or(0, |patch| patch.synced().len());
        }
        if ranges > COMMIT_RANGES_MAX {
            break;
        }
        fitting += 1;
    }
    // A chunk that exceeds the limit by itself is committed alone.
    fitting.max(1).min(indexes.len()).min(file.commit_width)
}

/// Commits the first complete erasure-coded chunk if no earlier chunk is incomplete, so that the end of a file never
/// appears without its beginning. Returns `Ready` if there is none.
pub(crate) fn complete_encoded_chunk(file: &mut File, now: Duration) -> Progress {
    let Some((&index, lease)) = file.leases.iter().find(|(_, lease)| lease.is_uncommitted()) else {
        return Progress::Ready;
    };
    let is_complete = lease.code().is_some() && lease.pieces.are_all() && lease.requests_in_flight == 0;
    if !is_complete || gap::has_gap_before(file, index) {
        return Progress::Ready;
    }
    next_step(file, Some(&[index]), AfterCommit::ReleaseLeases, now)
}

/// Commits an erasure-coded chunk as it is and ends its lease, because an overwrite must go to full copies.
pub(crate) fn end_encoded(file: &mut File, index: ChunkIndex, now: Duration) -> Progress {
    match next_step(file, Some(&[index]), AfterCommit::ReleaseLeases, now) {
        Progress::Ready => match file.leases.get(&index) {
            Some(lease) if lease.requests_in_flight > 0 => Progress::Wait(None),
            // Nothing was written under it.
            Some(lease) => {
                let leases = vec![LeaseKey { index, number: lease.number }];
                file.changing = true;
                Progress::Do(Action::ReleaseLeases(ReleaseJob { leases, held: true }))
            }
            // The lease has ended, so the caller is to step again at once.
            None => Progress::Wait(Some(now)),
        },
        other => other,
    }
}

/// Returns the end of the acknowledged data in these chunks.
fn acked_end_of(file: &File, indexes: &[ChunkIndex]) -> u64 {
    indexes.iter().filter_map(|index| Some(file.leases.get(index)?.acked_end)).max().unwrap_or(0)
}
