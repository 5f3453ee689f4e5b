//! A simulated master's store: in-memory rows that survive every fault and hold only what was written to them.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use mooseng_master::raft::Recovered;
use mooseng_meta::{Batch, Entry, FormatError, Membership, MemoryStore, MetaState, MetaStore, StoreView};
use mooseng_types::{CellId, MasterId};

use crate::bug::Bug;

/// Keys from `docs/formats/metadata-rows.md`: the applied index, the master group, the regions, the clock, and the
/// prefixes of store metadata and stored replies.
const APPLIED: &[u8] = b"ma";
const GROUP: &[u8] = b"mm";
const REGIONS: &[u8] = b"mr";
const CLOCK: &[u8] = b"mk";
const METADATA: &[u8] = b"m";
const REPLIES: &[u8] = b"r";
/// The group size at which two of the first three masters, and the last two plus one more, form disjoint majorities.
const LARGE: usize = 5;

/// The store.
#[derive(Debug)]
pub(crate) struct Rows {
    cell: CellId,
    store: Arc<MemoryStore>,
    /// The applied-index row of each batch.
    marks: BTreeMap<u64, Bytes>,
    /// An earlier copy of all rows, if an injected bug needs it.
    older: Option<MemoryStore>,
}

impl Rows {
    pub(crate) fn store(&self) -> &MemoryStore {
        &self.store
    }

    /// Opens the namespace in the store.
    pub(crate) fn open(&self) -> Result<MetaState, FormatError> {
        let store: Arc<dyn MetaStore> = Arc::<MemoryStore>::clone(&self.store);
        MetaState::open(store, self.cell)
    }

    /// Creates an empty store for a cell.
    pub(crate) fn new(cell: CellId) -> Self {
        Self::of(cell, Arc::default())
    }

    /// Returns a copy, as a backup is.
    pub(crate) fn copy(&self) -> Self {
        Self::of(self.cell, Arc::new(copy(&*self.store.view(), |_| true)))
    }

    /// Wraps the rows of a snapshot.
    pub(crate) fn of(cell: CellId, store: Arc<MemoryStore>) -> Self {
        Self { cell, store, marks: BTreeMap::new(), older: None }
    }

    /// Writes to `store`, which is this store or the one about to replace it.
    pub(crate) fn write(&mut self, store: &dyn MetaStore, batch: &Batch) {
        store.write(batch);
        if let Some(Some(mark)) = batch.rows.get(APPLIED) {
            self.marks.insert(batch.applied_index, mark.clone());
        }
    }

    /// Injected bug: saves the current rows, to be sent later in place of newer ones.
    pub(crate) fn keep_older(&mut self) {
        self.older = Some(copy(&*self.store.view(), |_| true));
    }

    /// Injected bug: returns the saved rows with the index, hash and membership of `view`.
    pub(crate) fn older(&self, view: &dyn StoreView) -> Option<MemoryStore> {
        let older = copy(&*self.older.as_ref()?.view(), |key| !key.starts_with(METADATA));
        add(&older, view, |key| key.starts_with(METADATA));
        Some(older)
    }

    /// Injected bug: returns the rows of `view` without the stored replies.
    pub(crate) fn without_replies(view: &dyn StoreView) -> MemoryStore {
        copy(view, |key| !key.starts_with(REPLIES))
    }

    /// Injected bug: opens the store with the last two members of a large group removed at once, unless `own` is one of
    /// them. The rows are unchanged.
    pub(crate) fn open_replaced(&self, own: MasterId) -> Result<MetaState, FormatError> {
        let mut group = self.open()?.membership().clone();
        let row = self.store.get(GROUP);
        let mut voters = group.voters();
        voters.sort_unstable_by_key(|id: &MasterId| id.number());
        let last = voters.split_off((LARGE - 2).min(voters.len()));
        if last.len() < 2 || last.contains(&own) {
            return self.open();
        }
        last.into_iter().for_each(|id| group.remove(id));
        self.put(GROUP, group_row(self.cell, group));
        let state = self.open();
        self.put(GROUP, row);
        state
    }

    fn put(&self, key: &[u8], row: Option<Bytes>) {
        self.store.write(&Batch { applied_index: 0, rows: BTreeMap::from([(key.to_vec(), row)]) });
    }

    /// Injected bug: like [`Self::write`], but keeps the earlier regions if a region has been declared lost.
    pub(crate) fn write_unless_degraded(&mut self, store: &dyn MetaStore, batch: &Batch) {
        let earlier = self.store.get(REGIONS);
        self.write(store, batch);
        if self.open().is_ok_and(|state| state.regions().state.degraded().is_some()) {
            self.put(REGIONS, earlier);
        }
    }

    /// Applies an injected bug that affects what a starting master finds.
    pub(crate) fn inject_at_start(&self, bug: Option<Bug>, recovered: &mut Recovered) {
        match bug {
            Some(Bug::TruncateTail) => drop(recovered.entries.pop()),
            Some(Bug::LoseReplies) => self.lose(REPLIES),
            Some(Bug::LoseClock) => self.remove_clock(),
            Some(Bug::DoubleApply) => self.roll_back(recovered),
            _ => {}
        }
    }

    /// Injected bug: deletes the latest stamp.
    fn remove_clock(&self) {
        self.put(CLOCK, None);
    }

    /// Injected bug: deletes the rows whose keys have this prefix.
    pub(crate) fn lose(&self, prefix: &[u8]) {
        let mut rows = BTreeMap::new();
        self.store.scan(prefix, &[], &mut |key, _| {
            rows.insert(key.to_vec(), None);
            true
        });
        self.store.write(&Batch { applied_index: 0, rows });
    }

    /// Injected bug: rolls the store's applied index back, within the range of the log, and strips the request numbers
    /// from the entries that will be applied again.
    fn roll_back(&self, recovered: &mut Recovered) {
        let applied = self.open().map_or(0, |state| state.applied_index());
        let Some((&back, mark)) = self.marks.range(recovered.purged.0..applied).next_back() else { return };
        let rows = BTreeMap::from([(APPLIED.to_vec(), Some(mark.clone()))]);
        self.store.write(&Batch { applied_index: back, rows });
        for logged in
            recovered.entries.iter_mut().filter(|entry| entry.index > back && entry.index <= applied)
        {
            if let Ok(entry) = Entry::decode(&logged.data) {
                logged.data = Entry { request: None, ..entry }.encode().into();
            }
        }
    }
}

/// Returns the membership row for `group`, encoded by a scratch store.
fn group_row(cell: CellId, group: Membership) -> Option<Bytes> {
    let mut state = MetaState::open(Arc::new(MemoryStore::new()), cell).ok()?;
    state.bootstrap(1, 1, group);
    state.freeze()?.rows.get(GROUP).cloned().flatten()
}

fn copy(view: &dyn StoreView, keep: impl Fn(&[u8]) -> bool) -> MemoryStore {
    let store = MemoryStore::new();
    add(&store, view, keep);
    store
}

fn add(store: &MemoryStore, view: &dyn StoreView, keep: impl Fn(&[u8]) -> bool) {
    let mut rows = BTreeMap::new();
    view.scan(&[], &mut |key, value| {
        if keep(key) {
            rows.insert(key.to_vec(), Some(Bytes::copy_from_slice(value)));
        }
        true
    });
    store.write(&Batch { applied_index: 0, rows });
}

#[cfg(test)]
impl Rows {
    /// Returns the keys of the references to shared chunks: the chunk, the snapshot or 0, the inode and the index.
    fn references(&self) -> Vec<Vec<u8>> {
        let mut keys = Vec::new();
        self.store.scan(b"Vr", &[], &mut |key, _| {
            keys.push(key.to_vec());
            true
        });
        keys
    }

    /// Injected bug: deletes the references of snapshots.
    pub(crate) fn lose_references(&self) {
        self.references().iter().filter(|key| key[10..18] != [0; 8]).for_each(|key| self.put(key, None));
    }

    /// Injected bug: repeats each reference for the next index.
    pub(crate) fn double_references(&self) {
        self.references()
            .iter()
            .for_each(|key| self.put(&[&key[..key.len() - 1], &[1]].concat(), self.store.get(key)));
    }
}
