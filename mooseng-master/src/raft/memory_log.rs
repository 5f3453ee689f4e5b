//! The in-memory log that the core reads, from the last purge on. Its size is bounded: entries are purged once they are
//! in the store and on every member's disk. If a member lags far behind, being in the store suffices, and that member
//! gets the entries from the backlog on disk, or a snapshot.

use std::cell::Cell;
use std::collections::VecDeque;

use raft::eraftpb::{ConfState, Entry, HardState, Snapshot};
use raft::{Error, GetEntriesContext, RaftState, Storage, StorageError};

/// The factor by which more log is kept for a member that is being sent a snapshot, if there is no backlog.
const KEEP_BEHIND_SNAPSHOT: usize = 8;

/// The last entry in a snapshot that could be sent now.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct SnapshotPoint {
    pub(super) index: u64,
    pub(super) term: u64,
}

pub(super) struct MemoryLog {
    pub(super) hard_state: HardState,
    pub(super) conf_state: ConfState,
    /// The index and term of the last purged entry.
    purged: (u64, u64),
    entries: VecDeque<Entry>,
    pub(super) bytes: usize,
    /// Bytes of commands kept for members that lag behind.
    pub(super) keep_bytes: usize,
    /// `None` while no snapshot can be taken.
    pub(super) snapshot_point: Option<SnapshotPoint>,
    /// Whether a snapshot was requested while none was available.
    pub(super) snapshot_wanted: Cell<bool>,
    /// The index of the last membership change. An earlier snapshot would not include its receiver.
    pub(super) conf_index: u64,
    /// The members that get purged entries from the backlog.
    pub(super) snapshots_withheld: Vec<u64>,
}

/// Returns an upper bound of the space that an entry takes in a message.
pub(super) fn message_bytes(entry: &Entry) -> u64 {
    entry.data.len() as u64 + 32
}

impl MemoryLog {
    pub(super) fn new(
        hard_state: HardState,
        conf_state: ConfState,
        purged: (u64, u64),
        entries: Vec<Entry>,
    ) -> Self {
        let bytes = entries.iter().map(|entry| entry.data.len()).sum();
        Self {
            hard_state,
            conf_state,
            purged,
            entries: entries.into(),
            bytes,
            keep_bytes: usize::MAX,
            snapshot_point: None,
            snapshot_wanted: Cell::new(false),
            conf_index: 0,
            snapshots_withheld: Vec::new(),
        }
    }

    /// Appends `entries`, replacing those from the first one's index on.
    ///
    /// # Panics
    /// If that would leave a gap or rewrite what is purged: the core never asks for it.
    pub(super) fn append(&mut self, entries: &[Entry]) {
        let Some(first) = entries.first() else { return };
        assert!(
            first.index > self.purged.0 && first.index <= self.last() + 1,
            "append leaves a gap in the log"
        );
        while self.last() >= first.index {
            self.bytes -= self.entries.pop_back().map_or(0, |entry| entry.data.len());
        }
        self.bytes += entries.iter().map(|entry| entry.data.len()).sum::<usize>();
        self.entries.extend(entries.iter().cloned());
    }

    /// Purges entries up to `durable`: those that all members have, and others while the log is too large. `in_flight`
    /// is the last entry of a snapshot that is being sent. Returns the purged entries.
    pub(super) fn purge(&mut self, durable: u64, all_have: u64, in_flight: Option<u64>) -> Vec<Entry> {
        let mut purged = Vec::new();
        loop {
            let is_too_large = self.bytes > self.keep_bytes;
            let is_far_too_large = self.bytes > self.keep_bytes.saturating_mul(KEEP_BEHIND_SNAPSHOT);
            let may_purge = |entry: &mut Entry| {
                // The receiver of the snapshot will need the entries that follow it.
                let is_kept_for_snapshot =
                    in_flight.is_some_and(|last| entry.index > last) && !is_far_too_large;
                entry.index <= durable && (entry.index <= all_have || (is_too_large && !is_kept_for_snapshot))
            };
            let Some(entry) = self.entries.pop_front_if(may_purge) else { return purged };
            self.purged = (entry.index, entry.term);
            self.bytes -= entry.data.len();
            purged.push(entry);
        }
    }

    /// Discards the entire log and restarts it after the snapshot at `purged`.
    pub(super) fn restart_after(&mut self, purged: (u64, u64), conf_state: ConfState) {
        self.entries.clear();
        self.bytes = 0;
        self.purged = purged;
        self.conf_state = conf_state;
        self.conf_index = purged.0;
        self.snapshot_point = None;
    }

    pub(super) fn purged(&self) -> (u64, u64) {
        self.purged
    }

    pub(super) fn last(&self) -> u64 {
        self.purged.0 + self.entries.len() as u64
    }

    /// Returns the offset of an index in `entries`, which may be past their end; `None` if the entry is purged.
    fn position(&self, index: u64) -> Option<usize> {
        usize::try_from(index.checked_sub(self.purged.0 + 1)?).ok()
    }
}

impl Storage for MemoryLog {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState { hard_state: self.hard_state.clone(), conf_state: self.conf_state.clone() })
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        let start = self.position(low).ok_or(Error::Store(StorageError::Compacted))?;
        let end = self.position(high).unwrap_or(0).min(self.entries.len());
        let limit = max_size.into().unwrap_or(u64::MAX);
        let mut size = 0;
        let mut out = Vec::new();
        for entry in self.entries.range(start..end.max(start)) {
            size += message_bytes(entry);
            if size > limit && !out.is_empty() {
                break;
            }
            out.push(entry.clone());
        }
        Ok(out)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        let (purged_index, purged_term) = self.purged;
        if index == purged_index {
            return Ok(purged_term);
        }
        let position = self.position(index).ok_or(Error::Store(StorageError::Compacted))?;
        self.entries.get(position).map(|entry| entry.term).ok_or(Error::Store(StorageError::Unavailable))
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.purged.0 + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last())
    }

    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<Snapshot> {
        if self.snapshots_withheld.contains(&to) {
            return Err(Error::Store(StorageError::SnapshotTemporarilyUnavailable));
        }
        // The snapshot must include the requested entry, the last membership change and all purged entries.
        let needed = request_index.max(self.conf_index).max(self.purged.0);
        let Some(point) = self.snapshot_point.filter(|point| point.index >= needed) else {
            self.snapshot_wanted.set(true);
            return Err(Error::Store(StorageError::SnapshotTemporarilyUnavailable));
        };
        let mut snapshot = Snapshot::default();
        let metadata = snapshot.mut_metadata();
        metadata.index = point.index;
        metadata.term = point.term;
        metadata.set_conf_state(self.conf_state.clone());
        Ok(snapshot)
    }
}
