//! The parts of a fetch that let its transport keep the sources and the disk busy at the same time.

use mooseng_protocol::pb;
use mooseng_protocol::token::{self, Priority};

use super::Fetch;
use crate::store::READ_MAX;

impl Fetch {
    /// Returns the priority of the fetch's disk jobs.
    pub(crate) fn priority(&self) -> Priority {
        if self.command.awaited {
            return Priority::Urgent;
        }
        token::priority(&self.command.token).unwrap_or(Priority::Repair)
    }

    /// Changes to the longest pieces, which cost a hard disk the fewest seeks, and returns whether it did. It refuses
    /// for a delta or with patches, and within a range of shards, whose pieces must have one length. It also refuses if
    /// the source encodes a shard from a full copy, of which it reads several times the length of each piece.
    pub(crate) fn use_long_pieces(&mut self) -> bool {
        let is_plain = self.delta.is_none() && self.patch.is_none();
        let may_change = match &self.gathered {
            Some(gathered) => gathered.len() == 0,
            None => self.command.data_parts == 0,
        };
        if is_plain && may_change {
            self.piece_bytes = READ_MAX;
        }
        is_plain && may_change
    }

    /// Whether [`Self::take`] may write the next piece, rather than keep it until the other shards have been read.
    pub(crate) fn writes_next_piece(&self) -> bool {
        match &self.gathered {
            Some(gathered) if self.delta.is_none() && self.patch.is_none() => {
                gathered.len() + 1 >= usize::from(gathered.code().data())
            }
            _ => true,
        }
    }

    /// Returns how many sources are read in turn, if the pieces after `request` are likely to be wanted next.
    pub(crate) fn sequential_sources(&self, request: &pb::ReadChunkRequest) -> Option<usize> {
        // The next requests cannot be predicted while a patch is read (another chunk), during a retry (`verify`), after
        // damage, or if only some ranges are wanted.
        let is_regular =
            request.chunk == self.source_chunk() && !request.verify && !self.found_damage && !self.is_patch();
        is_regular.then(|| self.gathered.as_ref().map_or(1, |gathered| gathered.code().data().into()))
    }

    /// If `request` begins a range of shards, returns the address and the request for each other shard of that range.
    pub(crate) fn parallel_requests(
        &self,
        request: &pb::ReadChunkRequest,
    ) -> Vec<(String, pb::ReadChunkRequest)> {
        let begins_range = self.gathered.as_ref().is_some_and(|gathered| gathered.len() == 0);
        if !begins_range || self.delta.is_some() {
            return Vec::new();
        }
        let sources = self.sequential_sources(request).unwrap_or(0);
        let others = self.command.parts.iter().take(sources).skip(1);
        others
            .map(|shard| {
                (shard.address.clone(), pb::ReadChunkRequest { part: shard.index, ..request.clone() })
            })
            .collect()
    }
}
