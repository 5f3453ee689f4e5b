//! Parks requests that wait for another session's lease. The leader checks its state before proposing, recalls the
//! lease, and proposes the request once the lease is gone. So no refusal enters the log, and no client polls for the
//! lease.

use std::time::Duration;

use mooseng_meta::{ChunkRow, Command, ContentCommand, LeaseConflict, MetaState};
use mooseng_types::validate::{Validate, Violation};
use mooseng_types::{ChunkId, FormatVersion, invariant};

use super::cut::Cutter;
use super::recalls::NO_SESSION;
use super::shortages::Shortages;
use super::tree_cuts::TreeCuts;
use crate::group::{Proposal, Ticket};
use crate::invariants::sample;
use crate::repair::Quiescer;

/// The longest time a request is parked, further limited to half of its sender's deadline. It is then refused, and the
/// sender retries.
pub(crate) const PARK_MAX: Duration = Duration::from_secs(1);
/// The maximum number of parked requests. Further ones are refused immediately.
pub(crate) const PARKED_MAX: usize = 1024;

/// The parked requests, oldest first.
#[derive(Debug, Default)]
pub(crate) struct Parked {
    pub(crate) requests: Vec<Waiting>,
    pub(crate) checked_at: Duration,
    /// The writers that wait for space. They are not parked, but repeat their requests.
    pub(crate) shortages: Shortages,
    /// The trees whose writers are parked for a snapshot.
    pub(crate) tree_cuts: TreeCuts,
}

#[derive(Debug)]
pub(crate) struct Waiting {
    pub(crate) proposal: Proposal,
    pub(crate) lease: LeaseConflict,
    pub(crate) until: Duration,
}

impl Parked {
    /// Parks a request until the lease is gone; returns `false` if too many are parked. `deadline` is the sender's
    /// timeout, or zero for none.
    pub(crate) fn park(
        &mut self,
        proposal: Proposal,
        lease: LeaseConflict,
        now: Duration,
        deadline: Duration,
    ) -> bool {
        let limit = if deadline.is_zero() { PARK_MAX } else { PARK_MAX.min(deadline / 2) };
        let fits = self.requests.len() < PARKED_MAX;
        if fits {
            self.requests.push(Waiting { proposal, lease, until: now + limit });
        }
        fits
    }

    /// Drops the requests whose ticket `keep` rejects.
    pub(crate) fn retain(&mut self, mut keep: impl FnMut(Ticket) -> bool) {
        self.requests.retain(|request| keep(request.proposal.ticket));
    }

    /// Removes all requests and returns their tickets, when this master loses leadership.
    pub(crate) fn take_all(&mut self) -> Vec<Ticket> {
        self.tree_cuts = TreeCuts::default();
        std::mem::take(&mut self.requests).into_iter().map(|request| request.proposal.ticket).collect()
    }
}

/// Returns what blocks a command from being proposed: a lease, or else a cut or the state of a chunk, which have no
/// lease holder. A request that already has a stored reply is never blocked.
pub(crate) fn blocking_lease(
    state: &MetaState,
    quiescer: &Quiescer,
    cutter: &Cutter,
    proposal: &Proposal,
) -> Option<LeaseConflict> {
    let id = proposal.request?.id;
    if !state.session_table().session_is_active(id.session)
        || state.session_table().stored_reply(id).is_some()
    {
        return None;
    }
    state
        .session_table()
        .lease_conflict(&proposal.command)
        .or_else(|| blocking_chunk(state, quiescer, cutter, &proposal.command))
        .or_else(|| blocking_pin(state, &proposal.command))
}

/// Blocks the writers of a pinned chunk until it is cloned. They include a holder whose lease a cut has suspended.
pub(crate) fn blocking_pin(state: &MetaState, command: &Command) -> Option<LeaseConflict> {
    let pinned = |inode, index| {
        state.cuts().extent_to_clone((inode, index)).map(|_| LeaseConflict {
            inode,
            index,
            holder: NO_SESSION,
        })
    };
    let Command::Content(command) = command else { return None };
    match command {
        ContentCommand::GrantWrite { inode, index, candidates, .. } => {
            let blocking = pinned(*inode, *index)?;
            state.cuts().awaits_clone((*inode, *index), !candidates.is_empty()).then_some(blocking)
        }
        ContentCommand::GrantParts { inode, index, .. } => {
            let blocking = pinned(*inode, *index)?;
            let has_servers = true;
            state.cuts().awaits_clone((*inode, *index), has_servers).then_some(blocking)
        }
        ContentCommand::JoinChain { inode, chunk, .. } => pinned(*inode, state.chunk(*chunk)?.index),
        ContentCommand::CommitWrite { inode, chunks, .. } => {
            chunks.iter().find_map(|chunk| pinned(*inode, chunk.index))
        }
        _ => None,
    }
}

/// Blocks new writers of a chunk that is being quiesced; the current writer may continue until its lease is recalled. A
/// chunk whose patch is full is first decoded into full copies, as is any erasure-coded chunk in a cluster without
/// patch support. A cut blocks all new leases.
fn blocking_chunk(
    state: &MetaState,
    quiescer: &Quiescer,
    cutter: &Cutter,
    command: &Command,
) -> Option<LeaseConflict> {
    let Command::Content(
        ContentCommand::GrantWrite { session, inode, index, .. }
        | ContentCommand::GrantParts { session, inode, index, .. },
    ) = *command
    else {
        return None;
    };
    if !quiescer.is_holding() && state.format_version() < FormatVersion::CODES {
        return None;
    }
    let found = state.chunk_table().locate(inode, index, 1).ok()?;
    let is_held = match found.first().filter(|(at, ..)| *at == index) {
        // The file has no chunk at this index yet.
        None => cutter.holds(session),
        // The chunk is leased already, so this is no new lease.
        Some((_, _, row)) if row.lease.is_some() => false,
        // A new lease waits for a cut, a decoding, the repair of a quiesced chunk, or a private copy of a patch.
        Some((_, chunk, row)) => {
            cutter.holds(session)
                || chunk_to_decode(state, *chunk, row).is_some()
                || quiescer.is_held(*chunk)
                || row.below.is_some() && state.shared_chunks().needs_copy((inode, index))
        }
    };
    is_held.then_some(LeaseConflict { inode, index, holder: NO_SESSION })
}

/// Returns the erasure-coded chunk that must be decoded into full copies before a file's chunk can be written again.
/// That is the base of a full, idle patch that only this file has, or the chunk itself if the format version has no
/// patches.
pub(crate) fn chunk_to_decode(state: &MetaState, chunk: ChunkId, row: &ChunkRow) -> Option<ChunkId> {
    match &row.below {
        Some(below) => {
            let is_own = || {
                !state.shared_chunks().is_immutable(chunk, row)
                    && !state.shared_chunks().needs_copy((row.inode, row.index))
            };
            (row.is_full() && row.lease.is_none() && is_own()).then_some(below.chunk)
        }
        None => {
            (row.layout.code().is_some() && state.format_version() < FormatVersion::PATCHES).then_some(chunk)
        }
    }
}

impl Validate for Parked {
    fn validate(&self) -> Result<(), Violation> {
        invariant!(self.requests.len() <= PARKED_MAX, "{} requests are parked", self.requests.len());
        for Waiting { proposal, lease, .. } in sample(&self.requests) {
            // Parking ends with a refusal, which only a numbered request may safely repeat.
            invariant!(proposal.request.is_some(), "a proposal without a request waits for {lease:?}");
        }
        Ok(())
    }
}
