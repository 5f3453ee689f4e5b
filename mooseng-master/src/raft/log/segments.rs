//! Appends the batches of all groups to the newest segment, and rolls over when it is full.
//!
//! Segments are filled with zeros before they are used, and purged ones are used again ([`Spares`]): an `fdatasync` then
//! writes data only, no file-system metadata, which halves its cost.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use mooseng_env::disk::OpenMode;
use mooseng_env::{Disk, DiskFile};
use mooseng_types::{CellId, ClusterId, MasterId};

use super::full_disk::wait_for_space;
use super::record::{self, Content, HEADER_SIZE, Owner, Place, SegmentHeader};
use super::recover::{self, Highest, LogOpenError, Tail, path_of};
use super::spares::{Spares, remove_if_there, write_zeros};
use crate::raft::{HardState, Persist, Recovered};

/// The name of a segment while it is created.
const NEXT: &str = "next.tmp";

/// The layout and owner of a log.
#[derive(Clone, Debug)]
pub struct LogOptions {
    /// The directory, which must exist.
    pub dir: PathBuf,
    /// The segment size in bytes. A batch that does not fit into the remainder starts the next segment, which is
    /// enlarged if the batch exceeds this size.
    pub segment_bytes: u64,
    /// The cluster that owns the log.
    pub cluster: ClusterId,
    /// The master that owns the log.
    pub master: MasterId,
}

/// The segments of a log, open for appending.
#[derive(Debug)]
pub struct Segments {
    disk: Arc<dyn Disk>,
    options: LogOptions,
    current: Arc<dyn DiskFile>,
    capacity: u64,
    tail: Tail,
    /// The number of each full segment and the highest indexes written up to its end, oldest first. A segment is free
    /// once all of them are purged.
    full: VecDeque<(u64, Highest)>,
    spares: Spares,
    groups: BTreeMap<CellId, Kept>,
    /// The highest indexes that are in the log.
    written: Highest,
    buffer: Vec<u8>,
    /// Whether a write waits while the disk is full, instead of failing.
    pub(super) waits_for_space: bool,
}

/// The log's state for one group.
#[derive(Clone, Copy, Debug, Default)]
struct Kept {
    hard_state: HardState,
    /// Index and term of the last entry that is not needed any more.
    purged: (u64, u64),
    /// The highest index written so far.
    highest: u64,
}

/// A group that *pins* the oldest segment, because it has not purged its entries there, and its highest index in that
/// segment.
pub type Holder = (CellId, u64);

impl Segments {
    /// Opens the log, creating it if needed, and returns its recovered content.
    pub fn open(
        disk: Arc<dyn Disk>,
        options: LogOptions,
    ) -> Result<(Self, BTreeMap<CellId, Recovered>), LogOpenError> {
        let owner = Owner { cluster: options.cluster, master: options.master };
        let io = |source| LogOpenError::Io { path: options.dir.clone(), source };
        // A killed process may have left unsynced directory entries. A power cut would lose such a segment with
        // everything appended to it.
        disk.sync_dir(&options.dir).map_err(io)?;
        let replay = recover::replay(&*disk, &options.dir, owner)?;
        let mut full: VecDeque<_> = replay.segments.into();
        let mut recovered = replay.recovered;
        // The log of a removed cell is empty, and needs no further records.
        recovered.retain(|_, recovered| *recovered != Recovered::default());
        let highest = |cell| replay.highest.get(&cell).copied().unwrap_or(0);
        let kept = |(&cell, recovered): (&CellId, &Recovered)| {
            let Recovered { hard_state, purged, .. } = *recovered;
            (cell, Kept { hard_state, purged, highest: highest(cell) })
        };
        let groups = recovered.iter().map(kept).collect();
        let (current, tail) = match replay.tail {
            Some(tail) => {
                // The newest segment is the current one, and not a full one.
                full.pop_back();
                let current = disk.open(&path_of(&options.dir, tail.segment), OpenMode::Write).map_err(io)?;
                cut(&*current, tail.offset).map_err(io)?;
                (current, tail)
            }
            None => {
                let tail = Tail { segment: 1, offset: HEADER_SIZE, chain: 0, batch: 0 };
                let current = make(&*disk, &options, None, &tail, options.segment_bytes).map_err(io)?;
                (current, tail)
            }
        };
        let capacity = current.len().map_err(io)?;
        let spares = Spares::open(Arc::clone(&disk), &options.dir, options.segment_bytes).map_err(io)?;
        let buffer = Vec::new();
        let written = replay.highest;
        let segments = Self {
            disk,
            options,
            current,
            capacity,
            tail,
            full,
            spares,
            groups,
            written,
            buffer,
            waits_for_space: false,
        };
        Ok((segments, recovered))
    }

    /// Appends everything in `batches` and makes it durable with one sync. After an error the log must not be used
    /// again: what is on the disk is not known.
    pub fn append(&mut self, batches: &[(CellId, Persist)]) -> io::Result<()> {
        let mut by_cell: BTreeMap<CellId, Vec<&Persist>> = BTreeMap::new();
        for (cell, batch) in batches {
            let of_cell = by_cell.entry(*cell).or_default();
            // Batches that a snapshot supersedes need not be written.
            if batch.snapshot.is_some() {
                of_cell.clear();
            }
            of_cell.push(batch);
        }
        if by_cell.is_empty() {
            return Ok(());
        }
        let mut contents = Vec::new();
        let mut restarted = Vec::new();
        for (cell, batches) in by_cell {
            let group = self.groups.entry(cell).or_default();
            for batch in batches {
                if let Some((index, term)) = batch.snapshot {
                    contents.push((cell, Content::Restart { index, term }));
                    group.purged = (index, term);
                    group.highest = index;
                    restarted.push(cell);
                }
                contents.extend(batch.entries.iter().cloned().map(|entry| (cell, Content::Entry(entry))));
                group.highest = batch.entries.last().map_or(0, |entry| entry.index).max(group.highest);
                group.hard_state = batch.hard_state;
            }
            contents.push((cell, Content::State(group.hard_state)));
        }
        self.write(contents)?;
        // A restarted group's earlier entries no longer pin segments.
        for (_, highest) in &mut self.full {
            highest.retain(|cell, _| !restarted.contains(cell));
        }
        if restarted.is_empty() { Ok(()) } else { self.free_full() }
    }

    /// Reconciles the log with a store that starts after the entry `base` (index and term). A crash may have occurred
    /// after the store was replaced and before the log was restarted.
    pub fn align_with_store(
        &mut self,
        cell: CellId,
        base: (u64, u64),
        recovered: &mut Recovered,
    ) -> io::Result<()> {
        let (index, term) = base;
        // The log continues the store if it is purged up to the base or beyond, or has the base entry itself.
        let continues = recovered.purged.0 > index
            || recovered.purged == base
            || recovered.entries.iter().any(|entry| (entry.index, entry.term) == base);
        if !continues {
            self.restart_after(cell, index, term)?;
            let hard_state = self.groups.get(&cell).copied().unwrap_or_default().hard_state;
            *recovered = Recovered { hard_state, purged: base, entries: Vec::new() };
        }
        Ok(())
    }

    /// Restarts a group's log, empty, after `index`. The hard state is kept, with a term of at least `term`.
    fn restart_after(&mut self, cell: CellId, index: u64, term: u64) -> io::Result<()> {
        let before = self.groups.get(&cell).copied().unwrap_or_default().hard_state;
        let hard_state = HardState { term: before.term.max(term), commit: index, ..before };
        // A vote holds only for its own term.
        let hard_state =
            if hard_state.term == before.term { hard_state } else { HardState { vote: 0, ..hard_state } };
        let snapshot = Some((index, term));
        self.append(&[(cell, Persist { number: 0, snapshot, entries: Vec::new(), hard_state })])
    }

    /// Durably empties a group's log, so that it pins no segment. Its term and vote are kept unless `is_final`.
    pub fn reset(&mut self, cell: CellId, is_final: bool) -> io::Result<()> {
        let kept = if is_final { HardState::default() } else { self.hard_state(cell) };
        let hard_state = HardState { commit: 0, ..kept };
        self.append(&[(
            cell,
            Persist { number: 0, snapshot: Some((0, 0)), entries: Vec::new(), hard_state },
        )])?;
        if is_final {
            self.groups.remove(&cell);
        }
        Ok(())
    }

    /// Returns a group's last durable hard state.
    #[must_use]
    pub fn hard_state(&self, cell: CellId) -> HardState {
        self.groups.get(&cell).copied().unwrap_or_default().hard_state
    }

    /// Records that a group no longer needs entries up to `index` (of `term`). This is made durable if it frees a
    /// segment.
    pub fn purge(&mut self, cell: CellId, index: u64, term: u64) -> io::Result<()> {
        let group = self.groups.entry(cell).or_default();
        if index <= group.purged.0 {
            return Ok(());
        }
        group.purged = (index, term);
        self.free_full()
    }

    /// Returns the groups that pin the oldest segment if more than `full_max` full ones are kept, so that no group can
    /// fill the disk.
    #[must_use]
    pub fn holders(&self, full_max: usize) -> Vec<Holder> {
        if self.full.len() <= full_max {
            return Vec::new();
        }
        let Some((_, highest)) = self.full.front() else { return Vec::new() };
        let needed = |(cell, index): &(&CellId, &u64)| **index > self.purged_of(**cell);
        highest.iter().filter(needed).map(|(cell, index)| (*cell, *index)).collect()
    }

    fn purged_of(&self, cell: CellId) -> u64 {
        self.groups.get(&cell).map_or(0, |group| group.purged.0)
    }

    /// Whether all groups have purged up to these indexes.
    fn is_free(&self, highest: &Highest) -> bool {
        highest.iter().all(|(cell, index)| *index <= self.purged_of(*cell))
    }

    /// Frees the unneeded segments, oldest first.
    fn free_full(&mut self) -> io::Result<()> {
        if self.full.front().is_none_or(|(_, highest)| !self.is_free(highest)) {
            return Ok(());
        }
        // The purge marks must be durable before their entries are removed. That includes all groups, whichever
        // released the segment last.
        let marks = self.groups.iter().map(|(cell, group)| {
            let (index, term) = group.purged;
            (*cell, Content::Mark { index, term })
        });
        self.write(marks.collect())?;
        while self.full.front().is_some_and(|(_, highest)| self.is_free(highest))
            && let Some((number, _)) = self.full.pop_front()
        {
            self.spares.put(number, &path_of(&self.options.dir, number))?;
        }
        self.disk.sync_dir(&self.options.dir)
    }

    /// Whether [`Segments::prepare`] has nothing to do.
    #[must_use]
    pub fn is_prepared(&self) -> bool {
        self.spares.is_prepared()
    }

    /// Does one step of preparing the next segment. Call after every batch, when no caller is waiting. After an error
    /// the log must not be used again, as with [`Segments::append`].
    pub fn prepare(&mut self) -> io::Result<()> {
        self.spares.prepare()
    }

    /// Appends `contents` as one batch and syncs it. A batch never spans segments: one that does not fit starts the
    /// next.
    fn write(&mut self, mut contents: Vec<(CellId, Content)>) -> io::Result<()> {
        let batch = self.tail.batch + 1;
        if batch > record::BATCH_MAX {
            return Err(io::Error::other(
                "the log's batch numbers are used up: the log contains an invalid record",
            ));
        }
        let mut chain = self.encode(&contents, batch);
        if self.tail.offset + self.buffer.len() > usize::try_from(self.capacity).unwrap_or(usize::MAX) {
            // The opening records make a new segment self-contained, so that earlier ones can be purged.
            let opening = self.groups.iter().flat_map(|(cell, group)| {
                let (index, term) = group.purged;
                [Content::Mark { index, term }, Content::State(group.hard_state)]
                    .map(|content| (*cell, content))
            });
            contents = opening.chain(contents).collect();
            self.full.push_back((self.tail.segment, self.written.clone()));
            self.tail.segment += 1;
            self.tail.offset = HEADER_SIZE;
            chain = self.encode(&contents, batch);
            let needed = (HEADER_SIZE + self.buffer.len()) as u64;
            let mut spare = self.spares.take();
            let bytes = needed.max(self.options.segment_bytes);
            self.current = self.with_space(|| {
                // After a failure, remove the partial segment. It would take the space that the store needs for the
                // flush after which older segments can be freed.
                make(&*self.disk, &self.options, spare.take(), &self.tail, bytes)
                    .inspect_err(|_| drop(self.disk.remove(&self.options.dir.join(NEXT))))
            })?;
            self.capacity = self.current.len()?;
        }
        self.with_space(|| self.current.write_all_at(&self.buffer, self.tail.offset as u64))?;
        self.current.sync_data()?;
        self.tail.offset += self.buffer.len();
        self.tail.chain = chain;
        self.tail.batch = batch;
        self.written = self.groups.iter().map(|(cell, group)| (*cell, group.highest)).collect();
        Ok(())
    }

    fn with_space<T>(&self, mut write: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        if self.waits_for_space { wait_for_space(write) } else { write() }
    }

    /// Encodes `contents` into the buffer as records following the tail. Returns the resulting chain value.
    fn encode(&mut self, contents: &[(CellId, Content)], batch: u64) -> u32 {
        self.buffer.clear();
        let mut chain = self.tail.chain;
        for (position, (cell, content)) in contents.iter().enumerate() {
            let last = position + 1 == contents.len();
            let place = Place { cell: *cell, segment: self.tail.segment, batch, last };
            record::encode(&mut self.buffer, content, place, &mut chain);
        }
        chain
    }
}

/// Durably creates a zero-filled segment with its header, from a spare or a new file.
fn make(
    disk: &dyn Disk,
    options: &LogOptions,
    spare: Option<PathBuf>,
    tail: &Tail,
    bytes: u64,
) -> io::Result<Arc<dyn DiskFile>> {
    let path = path_of(&options.dir, tail.segment);
    let temporary = options.dir.join(NEXT);
    let file = match spare {
        Some(spare) => {
            disk.rename(&spare, &temporary)?;
            disk.open(&temporary, OpenMode::Write)?
        }
        None => {
            remove_if_there(disk, &temporary)?;
            disk.open(&temporary, OpenMode::CreateNew)?
        }
    };
    write_zeros(&*file, file.len()?, bytes)?;
    let owner = Owner { cluster: options.cluster, master: options.master };
    let header = SegmentHeader { number: tail.segment, chain: tail.chain };
    file.write_all_at(&header.encode(owner), 0)?;
    file.sync_data()?;
    disk.rename(&temporary, &path)?;
    disk.sync_dir(&options.dir)?;
    Ok(file)
}

/// Zeroes what a torn batch left after `offset`, so that it is never mistaken for log content.
fn cut(file: &dyn DiskFile, offset: usize) -> io::Result<()> {
    write_zeros(file, offset as u64, file.len()?)?;
    file.sync_data()
}
