//! What chunkservers do with copies, looked at by the rules of healing.

use mooseng_types::{CellId, ChunkVersion, Part};

use super::World;
use crate::invariants::{Appended, Deed, PutAway};
use crate::master::{COPIES, REPAIR};
use crate::net::Place;

impl World {
    /// A chunkserver has done something with its copies.
    pub(super) fn deed(&mut self, place: Place, deed: &Deed) {
        match deed {
            Deed::Verified(server, copies) => self.verified.note(*server, copies),
            Deed::SettledInDoubt => {
                self.tell_oracles(|oracle, _| {
                    oracle.settled_in_doubt = Some(oracle.power_lost);
                    // A server that is away for long has an old copy when it comes back.
                    oracle.copies_may_be_missing = true;
                });
            }
            // What a power cut has left of a move is looked at when the server has started again.
            Deed::PutAway(_) if self.disk(place).is_none_or(crate::disk::FusedDisk::blown) => {}
            Deed::PutAway(deed) => {
                // The time says whether the leader had a row for them.
                let has_row = deed.keep_s == REPAIR.tuning.quarantine.as_secs();
                let (of_parts, whole) = self.by_layout(deed);
                let mut problems = self.verified.put_away(&whole, has_row.then_some(COPIES));
                problems.extend(of_parts);
                problems.into_iter().for_each(|problem| self.accuse(problem));
            }
        }
    }

    /// What is wrong with what was put away of chunks that are in parts, or of which there were parts; and the deed without that. Each of
    /// the pieces that the row counts must have been verified, in a version as new at least: somebody may have written it since the order.
    fn by_layout(&self, deed: &PutAway) -> (Vec<String>, PutAway) {
        let row = |part: Part| self.state_of(part.chunk().cell())?.chunk(part.chunk());
        let (of_parts, copies): (Vec<_>, Vec<_>) = deed.copies.iter().partition(|(part, _)| {
            // The file may have been deleted since the order.
            let was_cut = || self.reshaped.iter().any(|(chunk, _)| *chunk == part.chunk());
            !part.is_whole() || row(*part).map_or_else(was_cut, |row| row.layout.code().is_some())
        });
        let problem = |(part, version): (Part, ChunkVersion)| {
            let row = row(part)?;
            let mut pieces = row.layout.parts(part.chunk());
            let least = row.committed.min(version);
            let stands = pieces.all(|(server, piece)| self.verified.counted(server, piece, least).is_none());
            let is_newer = version > row.committed;
            // Of a cut that came to nothing. Parts that a client writes have the first version.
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

    /// An entry lets a row count a further copy.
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
