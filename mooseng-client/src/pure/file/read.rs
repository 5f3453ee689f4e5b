//! Read planning: the locally available data, and the location of the rest. Pure.

pub(crate) mod ahead;
pub(crate) mod gather;
pub(crate) mod group;
pub(crate) mod hedge;
pub(crate) mod range;
pub(crate) mod request;

use std::time::Duration;

use bytes::Bytes;
use mooseng_types::geometry::{CHUNK_SIZE, ChunkExtent, chunk_extents};
use mooseng_types::{ChunkIndex, Code, ServerId};

use super::content::Location;
use super::erasure::patch;
use super::write::buffer::{self, Piece};
use super::write::lease::Phase;
use super::write::steps::{Need, Progress};
use super::{Action, File, LocateJob};
use crate::pure::chunk::{ChunkRef, Located, Placement};

/// Chunks that are located with one request: 1 GiB of the file.
const LOCATE_WINDOW: u32 = 16;

/// Where the bytes of one chunk are.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Source {
    /// The chunk's identity and token.
    pub chunk: ChunkRef,
    /// The servers that have the chunk, in read order.
    pub servers: Vec<Placement>,
    /// The number of leading servers that are nearer than the rest; 0 if none is.
    pub nearest: usize,
    /// Beyond this length the chunk reads as zero, whatever a copy holds.
    pub valid_length: u64,
    /// This client has unsynced writes, so a copy that may have lost them must not be read.
    pub intact: bool,
    /// The copies may differ, so the order must be kept.
    pub in_order: bool,
    /// The erasure code, with servers in shard order; `None` for full copies.
    pub code: Option<Code>,
}

impl Source {
    /// Builds the source from a location that the masters reported.
    pub(crate) fn of(located: &Located) -> Self {
        Self {
            chunk: located.chunk.clone(),
            servers: located.servers.clone(),
            nearest: located.nearest,
            valid_length: located.valid_length,
            intact: false,
            in_order: located.differs,
            code: located.code,
        }
    }

    /// Whether a replica of this version has the bytes to read. A newer copy of a chunk does. A shard of another
    /// version belongs to another layout: the same index then holds different blocks, under checksums that are valid
    /// all the same.
    #[must_use]
    pub fn accepts(&self, version: u32) -> bool {
        match self.code {
            Some(_) => version == self.chunk.version.raw(),
            None => version >= self.chunk.version.raw(),
        }
    }
}

/// One segment of a read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Span {
    /// Zeros.
    Zeros(u64),
    /// These bytes.
    Here(Bytes),
    /// Bytes of a chunk.
    Copies(ChunkExtent, Source),
}

/// A read plan: consecutive spans, overlaid with dirty pieces.
#[derive(Debug)]
pub struct Plan {
    /// The start offset.
    pub offset: u64,
    /// The length in bytes.
    pub length: u64,
    /// Empty if the pieces cover everything.
    pub base: Vec<Span>,
    /// Written data that is not yet acknowledged.
    pub over: Vec<Piece>,
}

impl Plan {
    /// Returns the single source of the whole range; `None` if there are several, or no server is needed.
    #[must_use]
    pub fn only_source(&self) -> Option<&Source> {
        match &self.base[..] {
            [Span::Copies(_, source)] if self.over.is_empty() => Some(source),
            _ => None,
        }
    }

    /// The source of the stored bytes, if one source has all `length` of them. Dirty data over them makes no difference.
    #[must_use]
    pub fn source_of(&self, length: u64) -> Option<&Source> {
        match &self.base[..] {
            [Span::Copies(_, source)] if self.length == length => Some(source),
            _ => None,
        }
    }

    /// Overlays the pieces on the base data.
    #[must_use]
    pub fn finish(&self, base: Bytes) -> Bytes {
        if self.over.is_empty() {
            return base;
        }
        let mut bytes = base.to_vec();
        bytes.resize(self.length as usize, 0);
        buffer::apply(&self.over, self.offset, &mut bytes);
        bytes.into()
    }
}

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
            // The locations may have the new length already, and the read would give zeros up to the old one.
            return ReadStep::Wait(None);
        }
        let length = length.min(self.size.saturating_sub(offset));
        let mut over = self.buffer.overlay(offset, length);
        over.extend(self.cut_off_in(offset..offset + length));
        let mut plan = Plan { offset, length, base: Vec::new(), over };
        if length == 0 || buffer::covers(&plan.over, offset, length) {
            return ReadStep::Ready(plan);
        }
        for extent in chunk_extents(offset, length) {
            match self.spans(extent, now) {
                Ok(spans) => plan.base.extend(spans),
                Err(Progress::Do(action)) => return ReadStep::Do(action),
                Err(Progress::Wait(until)) => return ReadStep::Wait(until),
                Err(Progress::Ready) => return ReadStep::Wait(Some(now)),
            }
        }
        ReadStep::Ready(plan)
    }

    #[expect(clippy::result_large_err, reason = "the next step is no error, and a box would allocate")]
    fn spans(&mut self, extent: ChunkExtent, now: Duration) -> Result<Vec<Span>, Progress> {
        if let Some(source) = self.leased(extent.index, now)? {
            let Some(patch) = self.leases.get_mut(&extent.index).and_then(|lease| lease.patch.as_mut())
            else {
                return Ok(vec![Span::Copies(extent, source)]);
            };
            if patch.may_have_moved() {
                let Some(place) = self.content.located(extent.index) else {
                    return Err(Progress::Do(Action::Locate(self.locate_job(extent.index))));
                };
                patch.located(place);
            }
            return Ok(patch.spans(extent, &source));
        }
        if let Some(content) = self.inline().filter(|_| extent.index.raw() == 0) {
            return Ok(vec![Span::Here(cut(content, extent.offset, extent.length))]);
        }
        match self.content.located(extent.index) {
            Some(Location::Copies(located)) => Ok(patch::located_spans(extent, located)),
            Some(Location::Inline(content)) => {
                Ok(vec![Span::Here(cut(content, extent.offset, extent.length))])
            }
            Some(Location::Hole) => Ok(vec![Span::Zeros(extent.length)]),
            None => Err(Progress::Do(Action::Locate(self.locate_job(extent.index)))),
        }
    }

    pub(crate) fn locate_job(&self, index: ChunkIndex) -> LocateJob {
        let first = ChunkIndex::from_raw(index.raw() - index.raw() % LOCATE_WINDOW);
        LocateJob { first, count: LOCATE_WINDOW, request_stamp: self.content.location_generation() }
    }

    /// Returns the copies of a chunk that this client is writing. While its chain is being repaired, it is unknown
    /// which of them have the written data.
    #[expect(clippy::result_large_err, reason = "the next step is no error, and a box would allocate")]
    fn leased(&mut self, index: ChunkIndex, now: Duration) -> Result<Option<Source>, Progress> {
        let Some(lease) = self.leases.get(&index) else { return Ok(None) };
        let written = lease.is_uncommitted() || lease.is_unsynced();
        if lease.adopted.is_none() && !written {
            return Ok(None);
        }
        if !lease.is_adopted() {
            return match lease.phase {
                Phase::Granting | Phase::Preparing { running: true } => Err(Progress::Wait(None)),
                _ => match self.sync_step(index, Need::Version, now) {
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
fn cut(content: &Bytes, offset: u64, length: u64) -> Bytes {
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
