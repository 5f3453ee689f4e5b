//! Checks chunkservers' actions on copies against the repair invariants.

use mooseng_types::{CellId, ChunkVersion, ReplicaId, ServerId};

use super::World;
use crate::invariants::{Appended, CopyEvent, Quarantined};
use crate::master::REPAIR;
use crate::net::NodeAddr;

impl World {
    /// Checks a chunkserver's action on its copies.
    pub(super) fn check_copy_event(&mut self, addr: NodeAddr, event: &CopyEvent) {
        match event {
            CopyEvent::Verified(server, copies) => self.verified.note(*server, copies),
            CopyEvent::ReconciledInDoubt => {
                self.update_oracles(|oracle, _| {
                    oracle.reconciled_in_doubt = Some(oracle.power_lost);
                    // A server that is down for long returns with a stale copy.
                    oracle.copies_may_be_missing = true;
                });
            }
            // A move interrupted by a power cut is checked after the server restarts.
            CopyEvent::Quarantined(_) if self.disk(addr).is_none_or(crate::disk::FusedDisk::blown) => {}
            CopyEvent::Quarantined(event) => {
                // The retention time shows whether the leader had a row for the copies.
                let has_row = event.keep_s == REPAIR.tuning.quarantine.as_secs();
                let (encoded, full): (Vec<_>, Vec<_>) =
                    event.copies.iter().partition(|(replica, _)| self.involves_shards(*replica));
                let is_disk_full = self.disk(addr).is_some_and(crate::disk::FusedDisk::is_full);
                let check = |copies, wanted| {
                    self.verified.check_quarantined(
                        &Quarantined { copies, ..event.clone() },
                        wanted,
                        is_disk_full,
                    )
                };
                let mut problems = check(full, has_row.then(|| self.copies_wanted()));
                problems
                    .extend(encoded.iter().filter_map(|removed| self.check_layout(event.server, *removed)));
                problems.extend(check(encoded, None));
                problems.into_iter().for_each(|problem| self.report_violation(problem));
            }
        }
    }

    /// Whether a replica is a shard or was replaced by shards, so that a count of copies says nothing about it.
    fn involves_shards(&self, replica: ReplicaId) -> bool {
        let chunk = replica.chunk();
        let row = self.state_of(chunk.cell()).and_then(|state| state.chunk(chunk));
        // The file may have been deleted since the command.
        let had_shards =
            || self.reshaped.iter().chain(&self.writes.shard_versions).any(|(other, _)| *other == chunk);
        !replica.is_full_copy() || row.map_or_else(had_shards, |row| row.layout.code().is_some())
    }

    /// Checks that every replica in a chunk's row was verified before `server` quarantined one.
    fn check_layout(
        &self,
        server: ServerId,
        (replica, version): (ReplicaId, ChunkVersion),
    ) -> Option<String> {
        let chunk = replica.chunk();
        let row = self.state_of(chunk.cell())?.chunk(chunk)?;
        // The leftover of a conversion that was never committed holds no data of the file, so it may go at any time.
        let was_proposed = self.reshaped.contains(&(chunk, version));
        let was_written = replica.is_full_copy() || self.writes.shard_versions.contains(&(chunk, version));
        let is_leftover = version > row.committed || !(was_proposed || was_written);
        if is_leftover && !row.layout.replicas(chunk).any(|listed| listed == (server, replica)) {
            return None;
        }
        // A client may have written full copies since the command, which relied on the version that replaced the shard.
        let conversions = self.reshaped.iter().filter(|(other, later)| *other == chunk && *later > version);
        let replaced_by = conversions.map(|(_, later)| *later).min().unwrap_or(version);
        let needed = if row.layout.code().is_some() { row.committed } else { row.committed.min(replaced_by) };
        let is_verified = |(holder, listed)| self.verified.counted(holder, listed, needed).is_none();
        let all_verified = row.layout.replicas(chunk).all(is_verified);
        (!all_verified).then(|| {
            format!(
                "deletion: {server} quarantined {replica} in {version} before all of {row:?} was verified"
            )
        })
    }

    /// Checks log entries that add a copy to a chunk's row.
    pub(super) fn counted(&mut self, entries: &[(CellId, Appended)]) {
        for counted_event in entries.iter().filter_map(|(_, entry)| entry.counted_event) {
            self.counter.counts.add(counted_event, 1);
        }
        self.reshaped.extend(entries.iter().filter_map(|(_, entry)| entry.reshapes));
        for (server, chunk, version) in entries.iter().filter_map(|(_, entry)| entry.counts) {
            let problem = self.verified.counted(server, ReplicaId::full_copy(chunk), version);
            problem.into_iter().for_each(|problem| self.report_violation(problem));
        }
    }
}
