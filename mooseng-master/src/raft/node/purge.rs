//! Log retention: entries that a member still needs are kept, within limits. The *backlog* is the leader's file of
//! purged entries that lagging members still need.

use super::{Node, Role};

impl Node {
    /// Purges entries up to `durable` that no member needs, or that exceed the limit for a lagging member, which then
    /// gets them from the backlog, or a snapshot. Entries up to `release_log` count as exceeding the limit. Returns
    /// the index and term of the last purged entry.
    pub fn purge(&mut self, durable: u64, release_log: u64) -> (u64, u64) {
        let all_have = self.all_have().max(release_log);
        // A member needs the entries after an in-flight snapshot as soon as that arrives. If no backlog keeps them,
        // more of them stay in memory. A `pending_snapshot` of 0 means none.
        let in_flight = if self.backlog().is_kept() {
            None
        } else {
            let snapshots = self.raw.raft.prs().iter().map(|(_, progress)| progress.pending_snapshot);
            snapshots.filter(|index| *index > 0).min()
        };
        let after = self.raw.store().purged();
        let purged = self.raw.mut_store().purge(durable, all_have, in_flight);
        self.backlog().extend(after, &purged);
        self.raw.store().purged()
    }

    /// Returns the index up to which every member is known to have the log on disk. A follower uses its leader's value,
    /// because it may lead next and must then serve the slowest voter.
    #[must_use]
    pub fn all_have(&self) -> u64 {
        let slowest = || self.raw.raft.prs().iter().map(|(_, progress)| progress.matched).min();
        if self.role() == Role::Leader {
            slowest().unwrap_or(0).max(self.reported_all_have)
        } else {
            self.reported_all_have
        }
    }

    /// Returns the bytes of the commands that are not purged.
    pub(crate) fn log_bytes(&self) -> usize {
        self.raw.store().bytes
    }

    /// Records the leader's report that every member has the log on disk up to `index`.
    pub fn set_all_have(&mut self, index: u64) {
        self.reported_all_have = self.reported_all_have.max(index);
    }
}
