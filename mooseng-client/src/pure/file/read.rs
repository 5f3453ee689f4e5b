//! Read planning: the locally available data, and the location of the rest. Pure.

pub(crate) mod ahead;
pub(crate) mod gather;
pub(crate) mod group;
pub(crate) mod hedge;
pub(crate) mod range;
pub(crate) mod request;
pub(crate) mod stripe;

use std::time::Duration;

use bytes::Bytes;
use mooseng_types::geometry::{CHUNK_SIZE, ChunkExtent, chunk_extents};
use mooseng_types::{ChunkIndex, ServerId};

use super::content::Location;
use super::erasure::patch;
use super::plan::{Plan, Source, Span};
use super::write::lease::Phase;
use super::write::steps::Progress;
use super::write::steps::sync::{self, Need};
use super::{Action, File, LocateJob, piece};

/// The reader's next step.
#[derive(Debug)]
pub enum ReadStep {
    /// Execute this plan.
    Ready(Plan),
    /// Perform this action first and report the result to the file.
    Do(Action),
    /// Poll again when the file changes, or at this time at the latest.
    Wait(Option<Duration>),
}

impl File {
    /// Plans a read of up to `length` bytes at `offset`; it is shorter only at the end of the file.
    pub fn read(&mut self, offset: u64, length: u64, now: Duration) -> ReadStep {
        if self.resizing && self.deferred_reply.is_some() {
            // A reply of the masters has arrived during a truncation. The chunk locations may then have the new length
            // while `size` has the old one, and the read would return zeros between the two.
            return ReadStep::Wait(None);
        }
        let length = length.min(self.size.saturating_sub(offset));

        // Without the dirty data, a program would not read its own writes.
        let mut over = self.buffer.overlay(offset, length);
        // Dirty data that a truncation in progress has discarded stays readable until the length has changed.
        over.extend(piece::parts_within(&self.cut_off, offset..offset + length));
        let mut plan = Plan { offset, length, base: Vec::new(), over };
        if length == 0 || piece::covers(&plan.over, offset, length) {
            return ReadStep::Ready(plan);
        }

        for extent in chunk_extents(offset, length) {
            match spans(self, extent, now) {
                Ok(spans) => plan.base.extend(spans),
                Err(Progress::Do(action)) => return ReadStep::Do(action),
                Err(Progress::Wait(until)) => return ReadStep::Wait(until),
                Err(Progress::Ready) => return ReadStep::Wait(Some(now)),
            }
        }
        ReadStep::Ready(plan)
    }

    /// Handles a failed read by invalidating the chunk's location. Under a lease the chain is repaired instead, without
    /// the `lost` server if its copy is unusable.
    pub fn unreadable(&mut self, index: ChunkIndex, source: &Source, lost: Option<ServerId>, now: Duration) {
        self.content.invalidate_location(index);
        let Some(lease) = self.leases.get_mut(&index) else { return };
        if let Some(patch) = &mut lease.patch {
            patch.unreadable(source);
        }
        if let (Some(grant), Some(server)) = (lease.grant.clone(), lost)
            && grant.chunk == source.chunk
        {
            let cause = mooseng_types::ChunkCause::Interrupted;
            lease.failed(&grant, crate::pure::chunk::Fault { server: Some(server), cause }, now);
        }
    }
}

/// Returns a range of inline content, padded with zeros.
fn inline_range(content: &Bytes, offset: u64, length: u64) -> Bytes {
    let have = content.len() as u64;
    let from = offset.min(have) as usize;
    let to = (offset + length).min(have) as usize;
    let slice = content.slice(from..to);
    if slice.len() as u64 == length {
        return slice;
    }
    let mut out = slice.to_vec();
    out.resize(length as usize, 0);
    out.into()
}

/// Returns where the stored bytes of a range in one chunk are, or the step that finds that out.
#[expect(clippy::result_large_err, reason = "the next step is no error, and a box would allocate")]
fn spans(file: &mut File, extent: ChunkExtent, now: Duration) -> Result<Vec<Span>, Progress> {
    // The masters know only committed data, so a chunk that this client is writing is read from its chain.
    if let Some(source) = source_under_lease(file, extent.index, now)? {
        let Some(patch) = file.leases.get_mut(&extent.index).and_then(|lease| lease.patch.as_mut()) else {
            return Ok(vec![Span::Copies(extent, source)]);
        };
        if patch.may_have_moved() {
            let Some(place) = file.content.located(extent.index) else {
                return Err(Progress::Do(Action::Locate(LocateJob::around(file, extent.index))));
            };
            patch.located(place);
        }
        return Ok(patch.spans(extent, &source));
    }

    if extent.index.raw() == 0
        && let Some(content) = file.inline()
    {
        return Ok(vec![Span::Here(inline_range(content, extent.offset, extent.length))]);
    }
    match file.content.located(extent.index) {
        Some(Location::Copies(located)) => Ok(patch::located_spans(extent, located)),
        Some(Location::Inline(content)) => {
            Ok(vec![Span::Here(inline_range(content, extent.offset, extent.length))])
        }
        Some(Location::Hole) => Ok(vec![Span::Zeros(extent.length)]),
        None => Err(Progress::Do(Action::Locate(LocateJob::around(file, extent.index)))),
    }
}

/// Returns the copies of a chunk that this client is writing, or `None` if the masters' location of the chunk applies.
/// While the chain is being repaired, it is unknown which copies have the written data, so the `Err` is the step that
/// the reader must take first.
#[expect(clippy::result_large_err, reason = "the next step is no error, and a box would allocate")]
fn source_under_lease(file: &mut File, index: ChunkIndex, now: Duration) -> Result<Option<Source>, Progress> {
    let Some(lease) = file.leases.get(&index) else { return Ok(None) };
    let written = lease.is_uncommitted() || lease.is_unsynced();
    if lease.adopted.is_none() && !written {
        return Ok(None);
    }
    if !lease.is_adopted() {
        return match lease.phase {
            Phase::Granting | Phase::Preparing { running: true } => Err(Progress::Wait(None)),
            _ => match sync::next_step(file, index, Need::Version, now) {
                // The lease was abandoned meanwhile.
                Progress::Ready => Err(Progress::Wait(Some(now))),
                other => Err(other),
            },
        };
    }
    let intact = lease.is_unsynced();
    Ok(lease.grant.as_ref().map(|grant| Source {
        chunk: grant.chunk.clone(),
        servers: grant.servers.clone(),
        nearest: 0,
        valid_length: CHUNK_SIZE,
        intact,
        in_order: false,
        code: grant.code(),
    }))
}
