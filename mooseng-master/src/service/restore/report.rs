//! The restore report: pages of the files that are missing or changed, and a sample of the data of no file.

use std::time::Duration;

use mooseng_meta::{MetaState, ServerMode};
use mooseng_protocol::pb;
use mooseng_protocol::schema::{RestoreReportReply, RestoreReportRequest};
use mooseng_protocol::status::CallError;
use mooseng_types::{CHUNK_SIZE, ChunkId, InodeId};

use crate::group::Group;
use crate::registry::Registry;
use crate::repair::{Availability, Condition, Ledger};
use crate::service::action::{Action, respond};
use crate::service::decoding::at_most;
use crate::service::overview::{Overview, led};

/// The entries of one page. Each may cost a few rows that are not cached.
const PAGE_MAX: usize = 500;
/// The length of a cursor among the holders of a chunk.
const CURSOR_MAX: usize = 64;
/// The chunks of no file that are sampled at most. The chunkservers open each of their copies.
const SAMPLE_MAX: u64 = 2000;
/// The most chunks of no file that one page steps over while it takes its sample.
const SKIPPED_MAX: usize = 100_000;

/// Replies with the state of the search, and one page.
pub(crate) fn page(
    view: Overview<'_>,
    group: &Group,
    now: Duration,
    request: &RestoreReportRequest,
) -> Result<Action, CallError> {
    let ledger = &led(view, group, now)?.ledger;
    let registry = &view.cluster.registry;
    let state = group.state();
    if view.timelines.awaits_timeline(group, now) {
        return Err(crate::service::timelines::just_started());
    }
    at_most(request.after_holder.len(), CURSOR_MAX, "after_holder")?;
    let page = match request.list() {
        pb::RestoreList::None => RestoreReportReply::default(),
        pb::RestoreList::Missing => {
            missing(state, ledger, ChunkId::from_raw(request.after), &request.after_holder)
        }
        pb::RestoreList::Changed => changed(state, InodeId::from_raw(request.after)),
        pb::RestoreList::Unknown => unknown(registry, ledger, ChunkId::from_raw(request.after)),
    };
    // A server is absent until it is up and has reported all its copies.
    let absent = || registry.iter().filter(|(id, _)| ledger.availabilities.of(*id) != Availability::Serving);
    let awaits_server = absent().any(|(id, server)| {
        let is_still_reporting = server.is_up(now);
        let is_in_maintenance = matches!(server.mode, ServerMode::Maintenance { .. });
        let may_return_soon = !is_in_maintenance && ledger.availabilities.of(id) != Availability::Gone;
        is_still_reporting || may_return_soon
    });
    respond(&RestoreReportReply {
        was_restored: state.timelines().was_restored(),
        is_searching: awaits_server
            || !ledger.has_reports
            || !ledger.is_complete()
            || !ledger.sought.is_empty(),
        absent_servers: absent().map(|(_, server)| server.name.clone()).collect(),
        unknown_chunks: ledger.unknown(),
        ..page
    })
}

/// Lists the files of the missing chunks after `after`. With a `cursor`, it begins among the holders of that chunk.
fn missing(state: &MetaState, ledger: &Ledger, after: ChunkId, cursor: &[u8]) -> RestoreReportReply {
    let unfinished = (!cursor.is_empty()).then_some((after, cursor));
    let later = ledger.by_condition(Condition::Missing, Some(after)).map(|chunk| (chunk, &[][..]));
    let mut page = RestoreReportReply::default();
    for (chunk, cursor) in unfinished.into_iter().chain(later) {
        let Some(row) = state.chunk(chunk) else { continue };
        // The client remembers only the files marked `may_repeat`, to drop their duplicates. A file can appear again if
        // it has several chunks or shares one, if it has a patch and the chunk below that patch, or if it is among the
        // changed files.
        let may_repeat = row.is_shared()
            || state.namespace().attributes(row.inode).is_ok_and(|file| file.size > CHUNK_SIZE)
            || row.below.is_some()
            || state.chunk_table().patch_over(chunk, &row).is_some()
            || state.timelines().is_changed_file(row.inode);
        let (files, next_holder) = state.shared_chunks().holders_of(chunk, cursor, PAGE_MAX);
        let may_repeat = may_repeat || files.len() > 1;
        page.files.extend(files.into_iter().map(|inode| pb::RestoredFile { inode: inode.raw(), may_repeat }));
        if page.files.len() >= PAGE_MAX || !next_holder.is_empty() {
            page.next = chunk.raw();
            page.next_holder = next_holder.into();
            break;
        }
    }
    page
}

/// Lists the files after `after` whose changes the latest restore has lost from the metadata.
fn changed(state: &MetaState, after: InodeId) -> RestoreReportReply {
    let mut page = RestoreReportReply::default();
    let mut scanned = 0;
    for (inode, is_latest) in state.timelines().changed_files(after, PAGE_MAX) {
        scanned += 1;
        if is_latest {
            let files = std::iter::once(inode).chain(state.shared_chunks().dependent_versions(inode));
            page.files.extend(files.map(|inode| pb::RestoredFile { inode: inode.raw(), may_repeat: false }));
        }
        if page.files.len() >= PAGE_MAX || scanned >= PAGE_MAX {
            page.next = inode.raw();
            break;
        }
    }
    page
}

/// Samples the chunks after `after` that belong to no file, at even intervals. A `next` of 0 ends the list.
fn unknown(registry: &Registry, ledger: &Ledger, after: ChunkId) -> RestoreReportReply {
    let stride =
        usize::try_from(ledger.unknown().div_ceil(SAMPLE_MAX)).unwrap_or(usize::MAX).clamp(1, SKIPPED_MAX);
    let limit = PAGE_MAX.min(SKIPPED_MAX / stride);
    let chunks: Vec<_> = ledger.unknown_after(after).skip(stride - 1).step_by(stride).take(limit).collect();
    let copies = |&chunk: &ChunkId| {
        registry.replicas(chunk).into_iter().filter_map(move |(id, index, _)| {
            let server = registry.get(id)?;
            if ledger.availabilities.of(id) != Availability::Serving {
                return None;
            }
            let copy = Some(pb::PartRef { chunk: chunk.raw(), index: index.into() });
            Some(pb::SampledCopy { address: server.address.clone(), copy })
        })
    };
    RestoreReportReply {
        sampled_chunks: chunks.len() as u64,
        sample: chunks.iter().flat_map(copies).collect(),
        // Only a full page has a successor.
        next: chunks.get(limit - 1).map_or(0, |last| last.raw()),
        ..Default::default()
    }
}
