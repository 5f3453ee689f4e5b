//! Finds the chunks for the next step of a sweep, and examines them.

use std::collections::BTreeMap;
use std::ops::Range;

use mooseng_meta::ChunkRow;
use mooseng_types::{ChunkId, ChunkIndex, ReplicaId, ServerId};

use super::examine::Examiner;
use crate::registry::chunk_ids;
use crate::repair::{Condition, Scope, Sweep};

/// The next chunks of a sweep, gathered from several ordered lists.
struct Batch {
    /// The chunks for which all lists so far are complete.
    covered: Range<ChunkId>,
    /// Each chunk, with its row if a list had that.
    chunks: BTreeMap<ChunkId, Option<ChunkRow>>,
    limit: usize,
}

impl Batch {
    /// Adds up to `limit` chunks of an ascending list that begins at the start of `covered`. If it reaches that limit,
    /// `covered` shrinks to end after the last chunk taken.
    fn add(&mut self, list: impl Iterator<Item = (ChunkId, Option<ChunkRow>)>) {
        let end = self.covered.end;
        for (count, (chunk, row)) in (1..).zip(list).take_while(|(_, (chunk, _))| *chunk < end) {
            self.chunks.entry(chunk).or_insert(row);
            if count == self.limit {
                self.covered.end = ChunkId::from_raw(chunk.raw() + 1);
                break;
            }
        }
    }

    fn add_ids(&mut self, list: impl Iterator<Item = ChunkId>) {
        self.add(list.map(|chunk| (chunk, None)));
    }

    /// Returns the chunk before the batch.
    fn after(&self) -> Option<ChunkId> {
        self.covered.start.raw().checked_sub(1).map(ChunkId::from_raw)
    }
}

impl Examiner<'_, '_> {
    /// Examines about `limit` of a sweep's next chunks. Returns the chunk at which it goes on.
    pub(super) fn sweep(&mut self, sweep: &Sweep, limit: usize) -> ChunkId {
        let mut batch = Batch { covered: sweep.chunks.clone(), chunks: BTreeMap::new(), limit };
        let from = sweep.chunks.start;
        let ledger = &*self.round.ledger;
        match sweep.scope {
            Scope::All | Scope::Ageing => {
                let rows = self.round.state().chunk_table().chunks(from, limit);
                batch.add(rows.into_iter().map(|(chunk, row)| (chunk, Some(row))));
                if sweep.scope == Scope::All {
                    self.add_reported(&mut batch, None);
                }
            }
            Scope::Server(server) => {
                // The server-to-chunk index supplies the copies that a server should have but has not reported.
                let after = batch.after().and_then(|chunk| ReplicaId::new(chunk, ReplicaId::INDEX_MAX));
                match self.round.state().chunk_table().replicas_on(server, after, limit) {
                    Some(held) => batch.add_ids(held.into_iter().map(ReplicaId::chunk)),
                    // Without the index, only the chunk rows show what the server should have.
                    None if after.is_none() => self.round.ledger.sweep_rows(),
                    None => {}
                }
                self.add_reported(&mut batch, Some(server));
            }
            Scope::Degraded => {
                for condition in [Condition::Missing, Condition::Endangered, Condition::UnderGoal] {
                    batch.add_ids(ledger.by_condition(condition, batch.after()));
                }
            }
            Scope::Dependent => batch.add_ids(ledger.dependent.iter_from(from)),
            Scope::Stuck => ledger.stuck.lists().for_each(|chunks| batch.add_ids(chunks.iter_from(from))),
            Scope::Mixed => batch.add_ids(ledger.mixed.iter_from(from)),
            // This scope keeps its own position in the queue of files. So the sweep stays at its start until the queue
            // is empty, and then ends.
            Scope::Files => return if self.sweep_files(limit) { sweep.chunks.end } else { from },
        }
        let chunks = batch.chunks.into_iter().take_while(|(chunk, _)| *chunk < batch.covered.end);
        let chunks =
            chunks.filter(|(chunk, _)| sweep.scope != Scope::Ageing || !self.round.ledger.is_marked(*chunk));
        self.examine_all(
            chunks.map(|(chunk, row)| (chunk, row.or_else(|| self.round.state().chunk(chunk)))).collect(),
        );
        batch.covered.end
    }

    /// Examines neighbouring chunks. Their files were mostly created together, and in one class.
    fn examine_all(&mut self, chunks: Vec<(ChunkId, Option<ChunkRow>)>) {
        let files = chunks.iter().filter_map(|(_, row)| {
            Some(row.as_ref().filter(|row| !row.is_detached() && !row.is_shared())?.inode)
        });
        let goal = self.goal.clone().or_else(|| self.round.state().goals().common_goal_of(&files.collect()));
        let mut examiner = Examiner { round: self.round, jobs: self.jobs, runs: self.runs, goal };
        for (chunk, row) in chunks {
            examiner.examine(chunk, row);
        }
    }

    /// Adds the chunks that a server, or any server, has reported.
    fn add_reported(&self, batch: &mut Batch, server: Option<ServerId>) {
        let cell = self.round.group.cell();
        let Range { start, end } = batch.covered.clone();
        // The root cell is also responsible for the chunks of removed cells. If there are any, the search is therefore
        // not limited to the cell's own ids.
        let ours = match self.round.state().cell_map().removed.is_empty() {
            true => chunk_ids(cell),
            false => start..end,
        };
        let searched = start.max(ours.start)..end.min(ours.end);
        let (found, next) = self.round.registry.search_replicas(server, searched.clone(), batch.limit);
        if next < searched.end {
            batch.covered.end = next;
        }
        for replica in found {
            batch.chunks.entry(replica.chunk()).or_default();
        }
    }

    /// Examines the chunks at up to `limit` positions in the queued files. Returns whether none is left.
    fn sweep_files(&mut self, limit: usize) -> bool {
        let mut left = limit;
        while left > 0
            && let Some((file, from)) = self.round.ledger.sweeps.files.pop_front()
        {
            let chunks = self.round.state().shared_chunks().indexed_chunks_of((file, from), left);
            let mut last = from;
            for (index, chunk) in &chunks {
                let row = self.round.state().chunk(*chunk);
                last = *index;
                self.examine(*chunk, row);
            }
            // A file that has used up the limit may have more chunks, so it returns to the front of the queue.
            if chunks.len() >= left
                && let Some(next) = last.raw().checked_add(1)
            {
                self.round.ledger.sweeps.files.push_front((file, ChunkIndex::from_raw(next)));
            }
            left = left.saturating_sub(chunks.len().max(1));
        }
        self.round.ledger.sweeps.files.is_empty()
    }
}
