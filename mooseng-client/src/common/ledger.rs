//! The ledger: what the next process of a mount must know, in shared memory that outlives this one.
//!
//! Each part of the client keeps a [`Slot`] for as long as its [`Record`] is true. The ledger is therefore complete
//! whenever the process ends, and an upgrade differs from a crash only in having no unsaved changes in it. See
//! docs/design/surviving-mount.md.

mod log;
mod record;
mod table;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::Arc;

use mooseng_types::{CellId, InodeId};
use parking_lot::Mutex;

pub(crate) use self::log::{Log, Topic};
#[cfg(feature = "fuse")]
pub(crate) use self::record::{Handle, LockUse};
pub(crate) use self::record::{OwnerStatus, Record, Risks};
pub(crate) use self::table::Slot;
use self::table::Table;
use crate::common::program::Program;

/// The version of the layout, of the records and of the supervisor's messages.
pub(crate) const FORMAT: u32 = 1;
/// Some numbers, such as those of requests, must grow throughout a session, across processes. A process counts in this
/// many low bits, and its generation fills the bits above.
const NUMBER_BITS: u32 = 48;

/// The two regions of the memory.
#[derive(Debug)]
pub(crate) struct Memory {
    records: Arc<Table>,
    pages: Arc<Table>,
}

impl Memory {
    /// The number of blocks, and the words in each. Records of 64 bytes suffice for a million open files with locks and
    /// dirty data.
    const RECORDS: (usize, usize) = (1 << 22, record::WORDS);
    /// The same for pages of 4 KiB, which suffice for several full caches of the longest names.
    const PAGES: (usize, usize) = (1 << 18, 512);

    /// Returns new memory, of which only the used part is allocated.
    pub(crate) fn create() -> io::Result<Self> {
        Self::open([Table::create(Self::RECORDS)?, Table::create(Self::PAGES)?])
    }

    pub(crate) fn open([records, pages]: [OwnedFd; 2]) -> io::Result<Self> {
        Ok(Self { records: Table::open(records, Self::RECORDS)?, pages: Table::open(pages, Self::PAGES)? })
    }

    /// Reads the entries of a topic, even while another process owns them.
    pub(crate) fn entries(&self, topic: Topic) -> Vec<(u64, Vec<u8>)> {
        log::read(&self.pages, topic)
    }

    /// Fails if a record did not fit, so that no process can continue from this memory.
    pub(crate) fn check(&self) -> io::Result<()> {
        match self.records.has_overflowed() || self.pages.has_overflowed() {
            true => Err(io::Error::other("the mount's state has outgrown its ledger; mount it again")),
            false => Ok(()),
        }
    }
}

#[derive(Debug)]
struct Shared {
    memory: Memory,
    client_id: [u8; 16],
    /// The number of earlier processes.
    generation: u16,
    inherited: Mutex<Vec<(Record, Slot)>>,
    inherited_pages: Mutex<Vec<Slot>>,
}

/// A process's access to the ledger. The default records nothing.
#[derive(Debug, Clone, Default)]
pub(crate) struct Ledger(Option<Arc<Shared>>);

impl Ledger {
    /// Takes over the memory. Every earlier process must have ended.
    pub(crate) fn adopt(memory: Memory, client_id: [u8; 16], generation: u16) -> io::Result<Self> {
        memory.check()?;
        let decode = |block: &[_]| Record::decode(std::array::from_fn(|at| table::load(&block[at])));
        let records: Option<Vec<Record>> = memory.records.used().map(decode).collect();
        let records = records.ok_or_else(|| io::Error::other("the mount's ledger has an unknown record"))?;
        let inherited = Mutex::new(records.into_iter().zip(memory.records.adopt()).collect());
        let inherited_pages = Mutex::new(memory.pages.adopt());
        let shared = Arc::new(Shared { memory, client_id, generation, inherited, inherited_pages });
        // Dropping a slot frees its record. A process that fails to start must leave the inherited records to the next
        // one, so the shared state is never dropped.
        std::mem::forget(Arc::clone(&shared));
        Ok(Self(Some(shared)))
    }

    pub(crate) fn is_on(&self) -> bool {
        self.0.is_some()
    }

    /// Whether an earlier process has used the client's sessions.
    pub(crate) fn is_inherited(&self) -> bool {
        self.first_number() > 0
    }

    pub(crate) fn client_id(&self) -> Option<[u8; 16]> {
        Some(self.0.as_ref()?.client_id)
    }

    /// Returns a number above those of all requests, opens, epochs and handles of earlier processes.
    pub(crate) fn first_number(&self) -> u64 {
        u64::from(self.generation()) << NUMBER_BITS
    }

    /// Returns the number of earlier processes.
    pub(crate) fn generation(&self) -> u16 {
        self.0.as_ref().map_or(0, |shared| shared.generation)
    }

    /// Returns the descriptors for [`Memory::open`].
    pub(crate) fn files(&self) -> Option<[BorrowedFd<'_>; 2]> {
        self.0.as_ref().map(|shared| [shared.memory.records.file(), shared.memory.pages.file()])
    }

    /// Keeps a record until the result is dropped.
    pub(crate) fn keep(&self, record: Record) -> Slot {
        self.0.as_ref().map(|shared| shared.memory.records.insert(&record.encode())).unwrap_or_default()
    }

    /// Keeps the author of an unsaved change, if its process is known.
    pub(crate) fn keep_author(&self, object: InodeId, author: Program) -> Slot {
        author.process.map(|process| self.keep(Record::Author(object, process))).unwrap_or_default()
    }

    /// Starts a list of entries, which is kept until it is dropped.
    pub(crate) fn log(&self, topic: Topic) -> Log {
        Log::new(self.0.as_ref().map(|shared| Arc::clone(&shared.memory.pages)), topic)
    }

    /// Returns the records that earlier processes have left, in one cell or in all.
    pub(crate) fn inherited(&self, cell: Option<CellId>) -> Vec<Record> {
        let Some(shared) = &self.0 else { return Vec::new() };
        shared
            .inherited
            .lock()
            .iter()
            .map(|(record, _)| *record)
            .filter(|record| cell.is_none() || record.cell() == cell)
            .collect()
    }

    /// Drops inherited records, once this process has its own for whatever is still true.
    pub(crate) fn drop_inherited(&self, is_done: impl Fn(&Record) -> bool) {
        if let Some(shared) = &self.0 {
            shared.inherited.lock().retain(|(record, _)| !is_done(record));
        }
    }

    /// Drops the inherited entries of a topic.
    pub(crate) fn drop_inherited_entries(&self, topic: Topic) {
        if let Some(shared) = &self.0 {
            shared.inherited_pages.lock().retain(|page| !topic.owns(page.words()));
        }
    }
}

/// The records that describe one piece of state. Its owner calls `set` after each change.
#[derive(Debug, Default)]
pub(crate) struct Records(BTreeMap<[u64; record::WORDS], Slot>);

impl Records {
    /// Replaces the set. New records are kept before old ones are dropped. A change of several locks has no valid state
    /// in between, so [`Record::Torn`] covers it.
    pub(crate) fn set(&mut self, ledger: &Ledger, records: impl IntoIterator<Item = Record>) {
        let new: BTreeMap<_, _> = records.into_iter().map(|record| (record.encode(), record)).collect();
        let added = new.keys().filter(|key| !self.0.contains_key(*key));
        let changed = added.chain(self.0.keys().filter(|key| !new.contains_key(*key)));
        let mut locks = changed.filter_map(|words| match Record::decode(*words)? {
            Record::Lock(inode, _) => Some(inode),
            _ => None,
        });
        // If at least two lock records change, `Torn` is kept until this function returns.
        let _torn = locks.nth(1).map(|inode| ledger.keep(Record::Torn(inode)));
        for (words, record) in &new {
            self.0.entry(*words).or_insert_with(|| ledger.keep(*record));
        }
        self.0.retain(|words, _| new.contains_key(words));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}
