//! Brings a tree to rest for a snapshot: recalls its delegations, and then its write leases with a [`Cutter`].

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_meta::tree_snapshot::NewSnapshot;
use mooseng_meta::{Command, ContentCommand, ExtentId, LeaseConflict, MetaState};
use mooseng_types::{FileName, InodeId, SessionId};

use super::NO_SESSION;
use super::copies::COPIES_MAX;
use super::cut::Cutter;
use super::recalls::RECALLS_MAX;
use crate::group::Proposal;

/// Cuts in progress at once. Further requests are repeated until there is room.
const CUTS_MAX: usize = 128;
/// A request that has not been repeated for this long is dropped.
const REQUEST_LIFETIME: Duration = Duration::from_secs(5);
/// The interval at which a snapshot is proposed again if it has had no effect.
const PROPOSE_EVERY: Duration = Duration::from_millis(100);
/// The interval at which the leases are listed while the writers run between two attempts.
const PAUSED_TURN: Duration = Duration::from_millis(250);
/// The first pass brings in the files that were created under delegations, and the second their content.
const PASSES: u8 = 2;

/// The objects whose changes clients may have buffered.
pub(crate) trait Delegations {
    /// Returns them, unless clients have yet to report theirs to a new leader.
    fn known(&mut self, now: Duration) -> Option<impl Iterator<Item = InodeId>>;

    /// Recalls one, and returns whether it has yet to come back.
    fn is_awaited(&mut self, inode: InodeId, now: Duration) -> bool;
}

#[derive(Debug)]
struct Cut {
    wanted: NewSnapshot,
    asked_at: Duration,
    /// How many passes over the delegations have begun.
    passes: u8,
    /// The delegations of the present pass that have not come back.
    delegated: Vec<InodeId>,
    cutter: Cutter,
    turn_at: Duration,
    /// A writer that the cut waits for.
    blocker: Option<SessionId>,
}

/// What the leader must do after a turn.
#[derive(Debug, Default)]
pub(crate) struct CutWork {
    pub(crate) recalls: Vec<LeaseConflict>,
    pub(crate) proposals: Vec<NewSnapshot>,
    /// The chunks of lapsed sessions that need a stand-in.
    pub(crate) stand_ins: Vec<ExtentId>,
    /// Whether parked writers may continue.
    pub(crate) releases_writers: bool,
}

/// The snapshots that a cell's leader has been asked for.
#[derive(Debug, Default)]
pub(crate) struct TreeCuts {
    /// By the snapshot's directory and name.
    cuts: BTreeMap<(InodeId, FileName), Cut>,
}

impl Cut {
    /// Recalls the delegations in the tree. Returns whether everything that was closed before the request has reached
    /// the masters.
    fn recall_delegations(
        &mut self,
        state: &MetaState,
        leases: &mut impl Delegations,
        now: Duration,
    ) -> bool {
        loop {
            self.delegated.retain(|inode| leases.is_awaited(*inode, now));
            if !self.delegated.is_empty() || self.passes == PASSES {
                return self.delegated.is_empty();
            }
            let Some(delegated) = leases.known(now) else { return false };
            let mut is_within = state.trees().within(self.wanted.root);
            self.delegated = delegated.filter(|inode| is_within(*inode)).collect();
            self.passes += 1;
        }
    }

    /// Asks for the *stand-ins* that are missing: copies, for the snapshot, of the chunks that lapsed sessions have
    /// leased. Returns whether any is missing. The cutter then starts afresh, so that other writers run meanwhile.
    fn awaits_stand_ins(&mut self, state: &MetaState, now: Duration, work: &mut CutWork) -> bool {
        let missing = state.trees().missing_stand_ins(self.wanted.root, COPIES_MAX);
        let Some(first) = missing.first() else { return false };
        work.releases_writers |= self.cutter.is_holding();
        self.cutter = Cutter::default();
        self.blocker = Some(first.holder);
        self.turn_at = now + PAUSED_TURN;
        work.stand_ins.extend(missing.iter().map(|lease| (lease.inode, lease.index)));
        true
    }

    /// Recalls the write leases in the tree, and has the snapshot proposed once none is left.
    fn recall_write_leases(&mut self, state: &MetaState, now: Duration, rtt: Duration, work: &mut CutWork) {
        let blockers = state.trees().snapshot_blockers(self.wanted.root, RECALLS_MAX);
        let was_holding = self.cutter.is_holding();
        let recalls = self.cutter.turn(now, rtt, &blockers);
        self.blocker = recalls.first().map(|recall| recall.holder);
        work.recalls.extend(recalls);
        // Writers may continue if the hold has ended, or if some of them are exempt from it.
        work.releases_writers |= (was_holding && !self.cutter.is_holding()) || self.cutter.has_exemptions();
        if blockers.is_empty() {
            work.proposals.push(self.wanted.clone());
            self.turn_at = now + PROPOSE_EVERY + rtt;
        } else if !self.cutter.is_holding() {
            self.turn_at = now + PAUSED_TURN;
        }
    }
}

impl TreeCuts {
    /// Records or repeats a request. Returns a writer that it waits for.
    pub(crate) fn request(&mut self, wanted: NewSnapshot, now: Duration) -> Option<SessionId> {
        let key = (wanted.root, wanted.name.clone());
        if let Some(cut) = self.cuts.get_mut(&key) {
            if cut.wanted == wanted {
                cut.asked_at = now;
            }
            return cut.blocker;
        }
        if self.cuts.len() < CUTS_MAX {
            self.cuts.insert(
                key,
                Cut {
                    wanted,
                    asked_at: now,
                    passes: 0,
                    delegated: Vec::new(),
                    cutter: Cutter::default(),
                    turn_at: now,
                    blocker: None,
                },
            );
        }
        None
    }

    /// Returns the requests in progress.
    pub(crate) fn wanted(&self) -> impl Iterator<Item = &NewSnapshot> {
        self.cuts.values().map(|cut| &cut.wanted)
    }

    /// Drops a request that has succeeded, failed for good, or is withdrawn.
    pub(crate) fn end(&mut self, wanted: &NewSnapshot) {
        self.cuts.remove(&(wanted.root, wanted.name.clone()));
    }

    /// Advances every cut that is due.
    pub(crate) fn turn(
        &mut self,
        state: &MetaState,
        leases: &mut impl Delegations,
        now: Duration,
        rtt: Duration,
    ) -> CutWork {
        let mut work = CutWork::default();
        // Without this, a command that was killed would keep pausing the writers.
        self.cuts.retain(|_, cut| now < cut.asked_at + REQUEST_LIFETIME);
        for cut in self.cuts.values_mut().filter(|cut| cut.turn_at <= now && cut.cutter.is_due(now)) {
            // Without this, the snapshot would miss files that their writers have already closed.
            if !cut.recall_delegations(state, leases, now) {
                continue;
            }
            if cut.awaits_stand_ins(state, now, &mut work) {
                continue;
            }
            // The state refuses a snapshot while a writer can change one of its chunks.
            cut.recall_write_leases(state, now, rtt, &mut work);
        }
        work
    }

    /// Blocks a new lease in a tree that is being cut.
    pub(crate) fn blocking(&self, state: &MetaState, proposal: &Proposal) -> Option<LeaseConflict> {
        let Command::Content(
            ContentCommand::GrantWrite { session, inode, index, .. }
            | ContentCommand::GrantParts { session, inode, index, .. },
        ) = proposal.command
        else {
            return None;
        };
        // A request waits if a cut holds its session and covers its file, the chunk has no lease yet, and the request
        // has no stored reply.
        let is_held = self
            .cuts
            .values()
            .any(|cut| cut.cutter.holds(session) && state.trees().within(cut.wanted.root)(inode))
            && state.imports().placed_chunk((inode, index)).is_none_or(|(_, row)| row.lease.is_none())
            && state.session_table().stored_reply(proposal.request?.id).is_none();
        is_held.then_some(LeaseConflict { inode, index, holder: NO_SESSION })
    }
}
