//! Counts the events that put invariants at risk. A run without violations means little if no invariant was at risk.

use std::collections::{BTreeMap, BTreeSet};

use mooseng_master::raft::{Node, Role};
use mooseng_meta::Membership;
use mooseng_types::MasterId;

/// A counted event other than a fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CountedEvent {
    /// A master replaced its rows and log with a snapshot.
    Snapshot,
    /// A master installed a snapshot while another was down or suspended, or the network was partitioned.
    SnapshotAmidFaults,
    /// A process ended after installing a snapshot's rows but before restarting its log; the next start repaired that.
    InterruptedInstall,
    /// The administrator removed a master from the group and readmitted it.
    Replacement,
    /// A learner has become a voter.
    Promotion,
    /// A leadership transfer succeeded.
    Transfer,
    /// A leadership transfer timed out.
    FailedTransfer,
    /// A term had a leader.
    Election,
    /// The cluster's format version rose during the fault phase.
    Upgrade,
    /// A master disconnected a node that did not support its format version.
    Cut,
    /// A node that did not support the cluster's format version was refused, or refused the data on its own disk.
    Refusal,
    /// A server came back with an empty disk.
    LostDisk,
    /// An operator drained a server.
    Drain,
    /// An operator drained a single disk.
    DiskDrain,
    /// An operator raised the goal of old content.
    Archive,
    /// A chunk was erasure-coded, or decoded into full copies.
    Reshape,
    /// A chunk was written directly as shards.
    Direct,
    /// A server received the last piece of a shard that another server had rebuilt.
    Delivery,
    /// All chunkservers or all masters were away for more than a minute.
    LongOutage,
    /// A client was stopped or cut off for longer than its session's timeout.
    LongPause,
    /// A client reclaimed its session with dirty data in an open file.
    Reclaim,
    /// A region was declared lost.
    Degradation,
    /// A stretched cluster became Protected again.
    Recovery,
    /// A region lost all its disks.
    Destruction,
    /// The leadership moved to the preferred region after the faults.
    PreferredLeader,
    /// A read missed a completed change, as its consistency level allows.
    StaleRead,
    /// A small file was committed as a packed chunk.
    PackedCommit,
    /// The queued content of a closed file needed a write lease.
    Fallback,
    /// A round of housekeeping moved packed copies to another container.
    Compaction,
    /// An `fdatasync` returned without a commit.
    DeferredCommit,
}

impl CountedEvent {
    /// All counted events.
    pub const ALL: [Self; 30] = [
        Self::Snapshot,
        Self::SnapshotAmidFaults,
        Self::InterruptedInstall,
        Self::Replacement,
        Self::Promotion,
        Self::Transfer,
        Self::FailedTransfer,
        Self::Election,
        Self::Upgrade,
        Self::Cut,
        Self::Refusal,
        Self::LostDisk,
        Self::Drain,
        Self::DiskDrain,
        Self::Archive,
        Self::Reshape,
        Self::Direct,
        Self::Delivery,
        Self::LongOutage,
        Self::LongPause,
        Self::Reclaim,
        Self::Degradation,
        Self::Recovery,
        Self::Destruction,
        Self::PreferredLeader,
        Self::StaleRead,
        Self::PackedCommit,
        Self::Fallback,
        Self::Compaction,
        Self::DeferredCommit,
    ];
    /// Events that need format version 19 and read leases.
    pub const OF_SMALL_FILES: [Self; 4] =
        [Self::PackedCommit, Self::Fallback, Self::Compaction, Self::DeferredCommit];
    /// Events that need regions.
    pub const OF_REGIONS: [Self; 5] =
        [Self::Degradation, Self::Recovery, Self::Destruction, Self::PreferredLeader, Self::StaleRead];
    /// Events that need long outages.
    pub const OF_OUTAGES: [Self; 3] = [Self::LongOutage, Self::LongPause, Self::Reclaim];
    /// Events that need long server absences and lost disks.
    pub const OF_HEALING: [Self; 2] = [Self::LostDisk, Self::Drain];
    /// Events that need servers with two disks.
    pub const OF_DISKS: [Self; 2] = [Self::DiskDrain, Self::Archive];
    /// Events that need erasure coding.
    pub const OF_ERASURE: [Self; 2] = [Self::Reshape, Self::Direct];
    /// Events that need the loss of several shards of a chunk.
    pub const OF_PAIRS: [Self; 1] = [Self::Delivery];
    /// Events that need nodes of different releases.
    pub const OF_RELEASES: [Self; 3] = [Self::Upgrade, Self::Cut, Self::Refusal];

    /// Returns the event's name for tables.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Snapshot => "snapshots installed",
            Self::SnapshotAmidFaults => "snapshots installed amid faults",
            Self::InterruptedInstall => "interrupted installs repaired",
            Self::Replacement => "replacements completed",
            Self::Promotion => "learners promoted",
            Self::Transfer => "leadership transfers",
            Self::FailedTransfer => "failed leadership transfers",
            Self::Election => "elections won",
            Self::Upgrade => "format versions raised amid faults",
            Self::Cut => "nodes disconnected",
            Self::Refusal => "nodes refused",
            Self::LostDisk => "disks lost",
            Self::Drain => "servers drained",
            Self::DiskDrain => "disks drained",
            Self::Archive => "archives begun",
            Self::Reshape => "chunks encoded or decoded",
            Self::Direct => "chunks written as shards",
            Self::Delivery => "shards delivered",
            Self::LongOutage => "long outages",
            Self::LongPause => "long client pauses",
            Self::Reclaim => "recordings reclaimed",
            Self::Degradation => "regions declared lost",
            Self::Recovery => "returns to Protected",
            Self::Destruction => "regions destroyed",
            Self::PreferredLeader => "moves to the preferred region",
            Self::StaleRead => "stale reads",
            Self::PackedCommit => "packed chunks committed",
            Self::Fallback => "queued contents written under a lease",
            Self::Compaction => "compactions",
            Self::DeferredCommit => "commits deferred",
        }
    }
}

/// The count of each event.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct Counts([u64; CountedEvent::ALL.len()]);

impl Counts {
    /// Returns the count of an event.
    #[must_use]
    pub fn of(&self, what: CountedEvent) -> u64 {
        self.0[what as usize]
    }

    pub(crate) fn add(&mut self, what: CountedEvent, times: u64) {
        self.0[what as usize] += times;
    }
}

/// Derives events from the masters' state.
#[derive(Debug, Default)]
pub(crate) struct EventCounter {
    pub(crate) counts: Counts,
    latest: u64,
    /// Masters that are transferring leadership, and in which term.
    transferring: BTreeMap<u64, u64>,
    learners: BTreeSet<MasterId>,
}

impl EventCounter {
    pub(crate) fn observe(&mut self, id: u64, node: &Node, group: &Membership) {
        let (term, leads) = (node.term(), node.role() == Role::Leader);
        if node.is_handing_over() {
            self.transferring.insert(id, term);
        } else if !leads && self.transferring.get(&id) == Some(&term) {
            self.transferring.remove(&id);
            self.counts.add(CountedEvent::FailedTransfer, 1);
        }
        if !leads {
            return;
        }
        if term > self.latest {
            self.latest = term;
            self.counts.add(CountedEvent::Election, 1);
            let taken = self.transferring.iter().any(|(from, handed)| *from != id && handed + 1 == term);
            self.counts.add(CountedEvent::Transfer, u64::from(taken));
            self.transferring.retain(|_, handed| *handed >= term);
        }
        for member in &group.members {
            if !member.voter {
                self.learners.insert(member.id);
            } else if self.learners.remove(&member.id) {
                self.counts.add(CountedEvent::Promotion, 1);
            }
        }
    }
}
