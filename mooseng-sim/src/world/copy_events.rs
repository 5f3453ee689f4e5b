//! Checks chunkservers' actions on copies against the repair invariants.

use mooseng_types::{CellId, ChunkVersion, Part};

use super::World;
use crate::invariants::{Appended, CopyEvent, Quarantined};
use crate::master::{COPIES, REPAIR};
use crate::net::NodeAddr;

impl World {
    /// Checks a chunkserver's action on its copies.
    pub(super) fn check_copy_event(&mut self, place: NodeAddr, event: &CopyEvent) {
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
            CopyEvent::Quarantined(_) if self.disk(place).is_none_or(crate::disk::FusedDisk::blown) => {}
            CopyEvent::Quarantined(event) => {
                // The retention time shows whether the leader had a row for the copies.
                let has_row = event.keep_s == REPAIR.tuning.quarantine.as_secs();
                let (encoded, whole) = self.by_layout(event);
                let mut problems = self.verified.check_quarantined(&whole, has_row.then_some(COPIES));
                problems.extend(encoded);
                problems.into_iter().for_each(|problem| self.report_violation(problem));
            }
        }
    }

    /// Returns the violations among quarantined copies of chunks that are or were erasure-coded, and the action without
    /// those copies. Every replica in the row must have been verified at the same or a newer version, since a client
    /// may have written the chunk after the command.
    fn by_layout(&self, event: &Quarantined) -> (Vec<String>, Quarantined) {
        let row = |part: Part| self.state_of(part.chunk().cell())?.chunk(part.chunk());
        let (encoded, copies): (Vec<_>, Vec<_>) = event.copies.iter().partition(|(part, _)| {
            // The file may have been deleted since the command.
            let was_cut = || self.reshaped.iter().any(|(chunk, _)| *chunk == part.chunk());
            !part.is_whole() || row(*part).map_or_else(was_cut, |row| row.layout.code().is_some())
        });
        let problem = |(part, version): (Part, ChunkVersion)| {
            let row = row(part)?;
            let mut pieces = row.layout.parts(part.chunk());
            let least = row.committed.min(version);
            let stands = pieces.all(|(server, piece)| self.verified.counted(server, piece, least).is_none());
            let is_newer = version > row.committed;
            // A leftover of an abandoned encoding. Shards written by a client have the first version.
            let is_unused =
                !part.is_whole() && version.raw() > 1 && !self.reshaped.contains(&(part.chunk(), version));
            (!stands && !is_newer && !is_unused).then(|| {
                format!(
                    "deletion: {} has put away {part} in {version}, and not all of {row:?} was verified",
                    event.server
                )
            })
        };
        (encoded.into_iter().filter_map(problem).collect(), Quarantined { copies, ..event.clone() })
    }

    /// Checks log entries that add a copy to a chunk's row.
    pub(super) fn counted(&mut self, entries: &[(CellId, Appended)]) {
        for counted_event in entries.iter().filter_map(|(_, entry)| entry.counted_event) {
            self.counter.counts.add(counted_event, 1);
        }
        self.reshaped.extend(entries.iter().filter_map(|(_, entry)| entry.reshapes));
        for (server, chunk, version) in entries.iter().filter_map(|(_, entry)| entry.counts) {
            let problem = self.verified.counted(server, Part::whole(chunk), version);
            problem.into_iter().for_each(|problem| self.report_violation(problem));
        }
    }
}
