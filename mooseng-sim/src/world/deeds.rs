//! Checks chunkservers' actions on copies against the repair invariants.

use mooseng_types::{CellId, ChunkVersion, Part};

use super::World;
use crate::invariants::{Appended, Deed, PutAway};
use crate::master::{COPIES, REPAIR};
use crate::net::Place;

impl World {
    /// Checks a chunkserver's action on its copies.
    pub(super) fn deed(&mut self, place: Place, deed: &Deed) {
        match deed {
            Deed::Verified(server, copies) => self.verified.note(*server, copies),
            Deed::SettledInDoubt => {
                self.tell_oracles(|oracle, _| {
                    oracle.settled_in_doubt = Some(oracle.power_lost);
                    // A server that is down for long returns with a stale copy.
                    oracle.copies_may_be_missing = true;
                });
            }
            // A move interrupted by a power cut is checked after the server restarts.
            Deed::PutAway(_) if self.disk(place).is_none_or(crate::disk::FusedDisk::blown) => {}
            Deed::PutAway(deed) => {
                // The retention time shows whether the leader had a row for the copies.
                let has_row = deed.keep_s == REPAIR.tuning.quarantine.as_secs();
                let (of_parts, whole) = self.by_layout(deed);
                let mut problems = self.verified.put_away(&whole, has_row.then_some(COPIES));
                problems.extend(of_parts);
                problems.into_iter().for_each(|problem| self.accuse(problem));
            }
        }
    }

    /// Returns the violations among quarantined copies of chunks that are or were erasure-coded, and the action without
    /// those copies. Every replica in the row must have been verified at the same or a newer version, since a client
    /// may have written the chunk after the command.
    fn by_layout(&self, deed: &PutAway) -> (Vec<String>, PutAway) {
        let row = |part: Part| self.state_of(part.chunk().cell())?.chunk(part.chunk());
        let (of_parts, copies): (Vec<_>, Vec<_>) = deed.copies.iter().partition(|(part, _)| {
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
                    deed.server
                )
            })
        };
        (of_parts.into_iter().filter_map(problem).collect(), PutAway { copies, ..deed.clone() })
    }

    /// Checks log entries that add a copy to a chunk's row.
    pub(super) fn counted(&mut self, entries: &[(CellId, Appended)]) {
        for happening in entries.iter().filter_map(|(_, entry)| entry.happening) {
            self.counting.counts.add(happening, 1);
        }
        self.reshaped.extend(entries.iter().filter_map(|(_, entry)| entry.reshapes));
        for (server, chunk, version) in entries.iter().filter_map(|(_, entry)| entry.counts) {
            let problem = self.verified.counted(server, Part::whole(chunk), version);
            problem.into_iter().for_each(|problem| self.accuse(problem));
        }
    }
}
