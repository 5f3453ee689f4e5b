//! The copies and shards that the chunkservers have reported, indexed by chunk.
//!
//! An entry names the report in which it arrived, not its server. When a server completes a full report, its earlier
//! reports become void, and with them all entries that the new one did not replace. No step touches them all.

use std::collections::BTreeMap;
use std::ops::Range;

use mooseng_erasure::Sketch;
use mooseng_types::{CellId, ChunkId, ChunkVersion, ReplicaId, ServerId};

use super::Copy;
use crate::chunk_table::ChunkTable;
use crate::deferred_drops::DeferredDrops;

const IN_DOUBT: u8 = 1;
const VERIFIED: u8 = 2;
const LEAVING: u8 = 4;
/// The entry holds the sketch of the shard in the entry before it.
const SKETCH: u8 = 8;

/// The most entries that one search by server looks at.
const SEARCHED_MAX: usize = 1 << 16;

#[derive(Clone, Copy, Debug)]
#[repr(C, packed(2))]
struct Entry {
    /// The position of its report in [`Copies::owners`].
    report: u32,
    /// The version, or the sketch.
    value: u32,
    /// The index of the shard, or 0 for a full copy.
    index: u8,
    flags: u8,
}

impl Entry {
    /// Whether the entry describes a copy or a shard, as opposed to a sketch.
    fn is_copy(self) -> bool {
        self.flags & SKETCH == 0
    }

    /// Returns the server that reported the entry; `None` if that report is void.
    fn owner(self, owners: &[Option<ServerId>]) -> Option<ServerId> {
        *owners.get(self.report as usize)?
    }
}

/// The copies of one cell.
#[derive(Debug, Default)]
struct CellCopies {
    table: ChunkTable<Entry>,
    /// The number of copies that each report has in the table.
    counts: Vec<u64>,
}

/// The reported copies of the cells that this master leads.
#[derive(Debug, Default)]
pub(super) struct Copies {
    cells: BTreeMap<CellId, CellCopies>,
    /// The server of each full report, which includes the changes that follow it; `None` once it is void.
    owners: Vec<Option<ServerId>>,
    /// The latest report of each server.
    latest: BTreeMap<ServerId, u32>,
}

impl Copies {
    /// Begins a full report, and returns its position in `owners`. The earlier ones stay valid until it ends.
    pub(super) fn begin_report(&mut self, server: ServerId) -> u32 {
        let report = u32::try_from(self.owners.len()).unwrap_or(u32::MAX);
        self.owners.push(Some(server));
        self.latest.insert(server, report);
        report
    }

    /// Ends a full report: the server has only what it has reported since that began.
    pub(super) fn end_report(&mut self, server: ServerId) {
        let latest = self.latest.get(&server).map_or(self.owners.len(), |report| *report as usize);
        for owner in self.owners[..latest].iter_mut().filter(|owner| **owner == Some(server)) {
            *owner = None;
        }
    }

    /// Drops everything that a server has reported.
    pub(super) fn remove_server(&mut self, server: ServerId) {
        // Without a latest report to keep, `end_report` voids all of the server's reports.
        self.latest.remove(&server);
        self.end_report(server);
    }

    /// Drops the copies of a cell.
    pub(super) fn remove_cell(&mut self, cell: CellId, deferred_drops: &mut DeferredDrops) {
        if let Some(copies) = self.cells.remove(&cell) {
            deferred_drops.add(copies.table.into_debris());
        }
    }

    /// Drops all copies.
    pub(super) fn clear(&mut self, deferred_drops: &mut DeferredDrops) {
        for copies in std::mem::take(self).cells.into_values() {
            deferred_drops.add(copies.table.into_debris());
        }
    }

    /// Records that a server has this copy of a replica, or none.
    pub(super) fn set(&mut self, server: ServerId, replica: ReplicaId, copy: Option<Copy>) {
        let report = self.latest.get(&server).copied().unwrap_or_else(|| self.begin_report(server));
        let owners = &self.owners;
        let index = replica.index();
        let CellCopies { table, counts } = self.cells.entry(replica.chunk().cell()).or_default();
        counts.resize(owners.len(), 0);
        table.update(replica.chunk(), |entries| {
            // This drops the replica's old entries, and also those of the chunk that belong to void reports.
            entries.retain(|entry| {
                let stays = entry.owner(owners).is_some_and(|owner| (owner, entry.index) != (server, index));
                if !stays && entry.is_copy() {
                    counts[entry.report as usize] -= 1;
                }
                stays
            });
            let Some(Copy { version, in_doubt, verified, leaving, sketch }) = copy else { return };
            let flags = (u8::from(in_doubt) * IN_DOUBT)
                | (u8::from(verified) * VERIFIED)
                | (u8::from(leaving) * LEAVING);
            let at =
                entries.partition_point(|entry| (entry.owner(owners), entry.index) < (Some(server), index));
            entries.insert(at, Entry { report, value: version.raw(), index, flags });
            if let Some(Sketch(bytes)) = sketch {
                entries
                    .insert(at + 1, Entry { report, value: u32::from_le_bytes(bytes), index, flags: SKETCH });
            }
            counts[report as usize] += 1;
        });
    }

    /// Returns the replicas of a chunk, each with its server and index, in that order.
    pub(super) fn of(&self, chunk: ChunkId) -> impl Iterator<Item = (ServerId, u8, Copy)> {
        let entries = self.cells.get(&chunk.cell()).into_iter().flat_map(move |cell| cell.table.get(chunk));
        let mut entries = entries.filter_map(|entry| Some((entry.owner(&self.owners)?, entry))).peekable();
        std::iter::from_fn(move || {
            let (server, Entry { value, index, flags, .. }) = entries.next()?;
            let sketch = entries.next_if(|(_, entry)| !entry.is_copy());
            let copy = Copy {
                version: ChunkVersion::from_raw(value),
                in_doubt: flags & IN_DOUBT != 0,
                verified: flags & VERIFIED != 0,
                leaving: flags & LEAVING != 0,
                sketch: sketch.map(|(_, Entry { value, .. })| Sketch(value.to_le_bytes())),
            };
            Some((server, index, copy))
        })
    }

    /// Returns the number of a server's replicas.
    pub(super) fn count(&self, server: ServerId) -> u64 {
        let counts = self.cells.values().flat_map(|cell| cell.counts.iter().zip(&self.owners));
        counts.filter(|(_, owner)| **owner == Some(server)).map(|(count, _)| count).sum()
    }

    /// Returns the first replicas among `chunks` that are on `server`, or on any server, and the chunk at which the
    /// search goes on. It stops after `limit` chunks, or earlier if few of the entries match.
    pub(super) fn search(
        &self,
        server: Option<ServerId>,
        chunks: Range<ChunkId>,
        limit: usize,
    ) -> (Vec<ReplicaId>, ChunkId) {
        let cells = self.cells.range(chunks.start.cell()..);
        let entries = cells.flat_map(|(_, cell)| cell.table.iter_from(chunks.start));
        let mut found = Vec::<ReplicaId>::new();
        let mut chunks_found = 0;
        let mut last = None;
        for (searched, (chunk, entry)) in entries.take_while(|(chunk, _)| *chunk < chunks.end).enumerate() {
            let is_next_chunk = last != Some(chunk);
            last = Some(chunk);
            if is_next_chunk && (chunks_found >= limit || searched >= SEARCHED_MAX) {
                return (found, chunk);
            }
            if entry.is_copy()
                && entry.owner(&self.owners).is_some_and(|owner| server.is_none_or(|on| on == owner))
            {
                chunks_found += usize::from(found.last().is_none_or(|replica| replica.chunk() != chunk));
                found.extend(ReplicaId::new(chunk, entry.index));
            }
        }
        (found, chunks.end)
    }

    /// Iterates over the servers that have reported, each with whether its latest report still counts.
    pub(super) fn reporters(&self) -> impl DoubleEndedIterator<Item = (ServerId, bool)> {
        self.latest.iter().map(|(server, report)| (*server, self.owners[*report as usize] == Some(*server)))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const ALL: Range<ChunkId> = ChunkId::from_raw(0)..ChunkId::from_raw(u64::MAX);

    fn copy(bits: u8) -> Copy {
        let [in_doubt, verified, leaving, has_sketch] = [1, 2, 4, 8].map(|bit| bits & bit != 0);
        let sketch = has_sketch.then_some(Sketch([bits, 1, 2, 3]));
        Copy { version: ChunkVersion::from_raw(bits.into()), in_doubt, verified, leaving, sketch }
    }

    proptest! {
        #[test]
        fn table_matches_a_map_per_server(steps in prop::collection::vec((0..12u8, 1..4u32, 0..5u64, 0..3u8, any::<u8>()), 0..150)) {
            // The model has each copy with whether it arrived since its server's last report began.
            let mut copies = Copies::default();
            let mut model = BTreeMap::<_, (Copy, bool)>::new();
            for (action, server, chunk, index, bits) in steps {
                let server = ServerId::from_raw(server);
                let chunk = ChunkId::from_raw(chunk);
                let replica = ReplicaId::new(chunk, index).unwrap();
                match action {
                    0 => {
                        copies.begin_report(server);
                        model.iter_mut().filter(|((_, on, _), _)| *on == server).for_each(|(_, state)| state.1 = false);
                    }
                    1 => {
                        copies.end_report(server);
                        model.retain(|(_, on, _), (_, is_new)| *on != server || *is_new);
                    }
                    2..5 => {
                        copies.set(server, replica, None);
                        model.remove(&(chunk, server, index));
                    }
                    _ => {
                        copies.set(server, replica, Some(copy(bits)));
                        model.insert((chunk, server, index), (copy(bits), true));
                    }
                }
                let of_chunk = model.iter().filter(|((of, ..), _)| *of == chunk);
                let of_chunk: Vec<_> = of_chunk.map(|((_, on, index), (copy, _))| (*on, *index, *copy)).collect();
                prop_assert_eq!(copies.of(chunk).collect::<Vec<_>>(), of_chunk);
                let own = model.keys().filter(|(_, on, _)| *on == server);
                let own: Vec<_> = own.filter_map(|(chunk, _, index)| ReplicaId::new(*chunk, *index)).collect();
                prop_assert_eq!(copies.count(server), own.len() as u64);
                let (first, next) = copies.search(Some(server), ALL, 2);
                prop_assert_eq!([first, copies.search(Some(server), next..ALL.end, 9).0].concat(), own);
            }
        }
    }

    #[test]
    fn copy_takes_under_fourteen_bytes_and_searches_are_bounded() {
        let mut copies = Copies::default();
        for server in 0..20 {
            for chunk in (0..50_000).filter(|chunk| chunk % 10 == u64::from(server % 10)) {
                let replica = ReplicaId::full_copy(ChunkId::from_raw(chunk));
                copies.set(ServerId::from_raw(server), replica, Some(copy(1)));
            }
        }
        let table = &copies.cells[&CellId::ROOT].table;
        assert!(table.len() == 100_000 && table.heap_bytes() < 1_400_000, "{}", table.heap_bytes());
        let (found, next) = copies.search(Some(ServerId::from_raw(99)), ALL, 9);
        assert_eq!((found.len(), next.raw()), (0, SEARCHED_MAX as u64 / 2));
    }
}
