//! The backlog: entries that the leader has purged from its log while a live member still needs them.
//!
//! The runtime keeps them on disk. The library sends such a member nothing, because its snapshot is withheld. This
//! module sends ordinary appends instead, one block at a time, until the member has reached the log. Purged entries are
//! committed, so they are valid in any term, and a lost backlog only costs another snapshot.

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_types::MasterId;
use raft::eraftpb::{self, MessageType};
use raft::{ProgressState, RawNode, StateRole};

use super::timers::{Timers, is_recent};
use super::{MESSAGE_MAX, Node};
use crate::raft::convert::to_log;
use crate::raft::memory_log::MemoryLog;
use crate::raft::{LogEntry, Message};

/// How long a member may acknowledge nothing new before its backlog is released. It outlasts a restart.
const STALL_MAX: Duration = Duration::from_secs(60);
/// How long a member may reject the entries after its snapshot, which waits for a flush or has been dropped.
const REJECTING_MAX: Duration = Duration::from_secs(5);
/// The pause before a block is sent again doubles this often.
const DOUBLINGS_MAX: u32 = 4;

/// Consecutive entries that fit into one message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Block {
    /// The index and term of the entry before the first.
    pub(crate) after: (u64, u64),
    /// The entries.
    pub entries: Vec<LogEntry>,
}

impl Block {
    /// Returns the index and term of the last entry.
    pub(crate) fn last(&self) -> (u64, u64) {
        self.entries.last().map_or(self.after, |entry| (entry.index, entry.term))
    }
}

/// Work for the runtime, in order.
#[derive(Debug)]
pub enum BacklogWork {
    /// Keep these blocks.
    Append(Vec<Block>),
    /// Pass the block that holds the entry at this index to `backlog_read`.
    Read(MasterId, u64),
    /// Release all blocks.
    Discard,
}

/// A leader's record of the members that depend on the backlog.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    /// Whether the runtime has space for a backlog.
    pub(super) has_space: bool,
    term: u64,
    members: BTreeMap<u64, Lagging>,
    /// Whether the runtime holds blocks.
    is_stored: bool,
    work: Vec<BacklogWork>,
}

#[derive(Debug)]
struct Lagging {
    /// The last entry that the member has acknowledged, or that its snapshot covers.
    has: u64,
    progress_at: Duration,
    /// When the block after `has` is next sent, and how often it has been.
    send_at: Duration,
    attempts: u32,
}

impl Lagging {
    fn new(has: u64, now: Duration) -> Self {
        Self { has, progress_at: now, send_at: Duration::ZERO, attempts: 0 }
    }
}

/// Decides which purged entries the runtime keeps, and when a lagging member gets them.
pub(crate) struct BacklogHandler<'a> {
    backlog: &'a mut Backlog,
    raw: &'a mut RawNode<MemoryLog>,
    timers: &'a Timers,
    last_contact: &'a BTreeMap<u64, Duration>,
    last_tick: Duration,
}

impl Node {
    pub(crate) fn backlog(&mut self) -> BacklogHandler<'_> {
        let Self { backlog, raw, timers, last_contact, last_tick, .. } = self;
        BacklogHandler { backlog, raw, timers, last_contact, last_tick: *last_tick }
    }
}

impl BacklogHandler<'_> {
    /// Reports whether the runtime has space for a backlog. Without space, an existing one is released.
    pub(crate) fn set_space(&mut self, has_space: bool) {
        self.backlog.has_space = has_space;
    }

    /// Returns the work since the last call, including the reads that are due.
    pub(crate) fn take_work(&mut self, now: Duration) -> Vec<BacklogWork> {
        if self.backlog.members.is_empty() && !self.backlog.is_stored {
            return std::mem::take(&mut self.backlog.work);
        }
        self.forget_if_outdated();
        let (purged, _) = self.raw.store().purged();
        let progresses = self.raw.raft.prs();
        let Backlog { members, work, is_stored, .. } = &mut self.backlog;
        // This pass also schedules the reads. A member is dropped once it has left, has stalled or has reached the log.
        members.retain(|id, member| {
            let Some(progress) = progresses.get(*id) else { return false };
            // The sender of a snapshot has its own timeouts, and reports a failure.
            if progress.state == ProgressState::Snapshot || progress.matched > member.has {
                *member = Lagging::new(member.has.max(progress.matched), now);
            }
            if now >= member.progress_at + STALL_MAX {
                tracing::warn!(peer = %MasterId::from_raw(*id), "a lagging master makes no progress; releasing its backlog");
                return false;
            }
            let needs_block = member.has < purged && progress.next_idx <= purged;
            if needs_block && progress.state != ProgressState::Snapshot && now >= member.send_at {
                member.send_at = now + self.timers.election * (1 << member.attempts.min(DOUBLINGS_MAX));
                member.attempts += 1;
                work.push(BacklogWork::Read(MasterId::from_raw(*id), member.has + 1));
            }
            progress.matched < member.has.max(purged)
        });
        if members.is_empty() && *is_stored {
            *is_stored = false;
            work.push(BacklogWork::Discard);
        }
        self.withhold_snapshots();
        std::mem::take(&mut self.backlog.work)
    }

    /// Returns the message that carries a block to `peer`. Without the block, the peer gets a snapshot.
    pub(crate) fn block_read(&mut self, peer: MasterId, block: Option<Block>) -> Option<Message> {
        self.forget_if_outdated();
        let has = self.backlog.members.get(&peer.raw())?.has;
        let Some(Block { mut after, mut entries }) = block else {
            self.release(peer.raw());
            return None;
        };
        // The entries that the member already has are left out.
        let known = entries.partition_point(|entry| entry.index <= has);
        if let Some(last_known) = entries.drain(..known).next_back() {
            after = (last_known.index, last_known.term);
        }
        let (index, log_term) = after;
        (index == has && !entries.is_empty()).then(|| Message {
            kind: MessageType::MsgAppend as u32,
            to: peer.raw(),
            from: self.raw.raft.id,
            term: self.raw.raft.term,
            index,
            log_term,
            entries,
            commit: self.raw.raft.raft_log.committed,
            ..Message::default()
        })
    }

    /// Moves the entries that were purged after the entry `after` to the backlog, if a live member needs them.
    pub(super) fn extend(&mut self, after: (u64, u64), purged: &[eraftpb::Entry]) {
        self.forget_if_outdated();
        let Some(last) = purged.last() else { return };
        if !self.is_kept() {
            return;
        }
        for (id, progress) in self.raw.raft.prs().iter() {
            let is_active = is_recent(self.last_contact.get(id), self.last_tick, self.timers);
            // A member begins to depend on the backlog if the next entry that it needs is among the purged ones.
            if is_active && (after.0..last.index).contains(&progress.matched) {
                self.backlog.members.entry(*id).or_insert(Lagging::new(progress.matched, self.last_tick));
            }
        }
        if self.backlog.members.values().any(|member| member.has < last.index) {
            self.backlog.is_stored = true;
            self.backlog.work.push(BacklogWork::Append(blocks(after, purged)));
        }
        self.withhold_snapshots();
    }

    /// Keeps the entries after a snapshot that is about to be sent.
    pub(super) fn begin(&mut self, snapshot: &Message) {
        self.forget_if_outdated();
        if self.is_kept() {
            self.backlog.members.insert(snapshot.to, Lagging::new(snapshot.snapshot_index(), self.last_tick));
            self.withhold_snapshots();
        }
    }

    /// Notes that a member has rejected entries. If it still lacks its snapshot after `REJECTING_MAX`, its backlog is
    /// released, so that it can get another.
    pub(super) fn record_rejection(&mut self, now: Duration, peer: u64) {
        let matched = self.raw.raft.prs().get(peer).map_or(0, |progress| progress.matched);
        let lacks_snapshot =
            |lagging: &Lagging| matched < lagging.has && now >= lagging.progress_at + REJECTING_MAX;
        if self.backlog.members.get(&peer).is_some_and(lacks_snapshot) {
            self.release(peer);
        }
    }

    /// Keeps no more entries for this member.
    pub(super) fn release(&mut self, peer: u64) {
        self.backlog.members.remove(&peer);
        self.withhold_snapshots();
    }

    /// Whether this master keeps a backlog: it leads, and has space for one.
    pub(super) fn is_kept(&self) -> bool {
        self.backlog.has_space && self.raw.raft.state == StateRole::Leader
    }

    fn forget_if_outdated(&mut self) {
        let term = self.raw.raft.term;
        if self.backlog.term != term || !self.is_kept() {
            self.backlog.term = term;
            self.backlog.members.clear();
            self.withhold_snapshots();
        }
    }

    /// Makes the library withhold snapshots from the members that depend on the backlog, and from no others.
    fn withhold_snapshots(&mut self) {
        let withheld = &mut self.raw.mut_store().snapshots_withheld;
        withheld.clear();
        withheld.extend(self.backlog.members.keys());
    }
}

/// Splits the entries that follow the entry `after`.
fn blocks(after: (u64, u64), entries: &[eraftpb::Entry]) -> Vec<Block> {
    let mut blocks = Vec::new();
    let mut block = Block { after, entries: Vec::new() };
    let mut bytes = 0;
    for entry in entries {
        let size = crate::raft::memory_log::message_bytes(entry);
        if bytes + size > MESSAGE_MAX && bytes > 0 {
            let next = Block { after: block.last(), entries: Vec::new() };
            blocks.push(std::mem::replace(&mut block, next));
            bytes = 0;
        }
        bytes += size;
        block.entries.push(to_log(entry));
    }
    blocks.push(block);
    blocks
}

#[cfg(test)]
mod tests;
