//! Routes calls to cells: keeps a front end's state of each cell in use.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use mooseng_types::{CellId, Consistency, FsError};
use parking_lot::{Mutex, RwLock};

use super::{CellFs, require};
use crate::library::operations::Client;
use crate::{Namespace, Result};

/// The cells that have had a call.
#[derive(Debug)]
pub(crate) struct Cells<T> {
    namespace: Arc<Namespace>,
    /// The root cell is never removed, so its calls take no lock.
    root: OnceLock<Arc<T>>,
    others: RwLock<BTreeMap<CellId, Arc<T>>>,
    /// Removed cells, while programs that held locks there are fenced.
    retired: Mutex<BTreeMap<CellId, Arc<T>>>,
}

/// Renames, links and copies work only within a cell.
pub(crate) fn check_same_cell(one: CellId, other: CellId) -> Result<()> {
    require(one == other, FsError::CrossDevice)
}

impl<T: AsRef<CellFs>> Cells<T> {
    pub(crate) fn new(namespace: Arc<Namespace>) -> Self {
        Self { namespace, root: OnceLock::new(), others: RwLock::default(), retired: Mutex::default() }
    }

    pub(crate) fn root(&self) -> Option<&Arc<T>> {
        self.root.get()
    }

    /// Returns a cell if it has had a call. Never waits.
    pub(crate) fn get(&self, cell: CellId) -> Option<Arc<T>> {
        if cell == CellId::ROOT { self.root.get().cloned() } else { self.others.read().get(&cell).cloned() }
    }

    pub(crate) fn get_even_retired(&self, cell: CellId) -> Option<Arc<T>> {
        self.get(cell).or_else(|| self.retired.lock().get(&cell).cloned())
    }

    pub(crate) fn all(&self) -> Vec<Arc<T>> {
        self.root.get().into_iter().chain(self.others.read().values()).cloned().collect()
    }

    pub(crate) fn all_even_retired(&self) -> Vec<Arc<T>> {
        // A cell is retired before it stops being open, so this order misses none.
        let mut cells = self.all();
        cells.extend(self.retired.lock().values().cloned());
        cells
    }

    /// Returns a cell. The first call waits for a session; a removed cell gives `ESTALE`.
    pub(crate) fn enter(&self, cell: CellId, new: impl FnOnce(Arc<Client>) -> T) -> Result<Arc<T>> {
        if let Some(open) = self.get(cell) {
            return Ok(open);
        }
        let client = self.namespace.client(cell)?;
        let new = || Arc::new(new(client));
        Ok(match cell {
            CellId::ROOT => Arc::clone(self.root.get_or_init(new)),
            _ => Arc::clone(self.others.write().entry(cell).or_insert_with(new)),
        })
    }

    /// Retires the cells that have been removed, and calls `removed` for each. Then has `tick_locks` run the timers of
    /// all cells. A retired cell is kept only while it has fenced programs. To be called several times a second.
    pub(crate) fn tick(&self, removed: impl Fn(&T), tick_locks: impl Fn(&T)) {
        let others = self.others.read().clone();
        for (cell, state) in
            others.into_iter().filter(|(cell, _)| self.namespace.open_client(*cell).is_none())
        {
            self.retired.lock().insert(cell, Arc::clone(&state));
            self.others.write().remove(&cell);
            removed(&state);
        }
        for state in self.all_even_retired() {
            let fs = T::as_ref(&state);
            fs.follow_cell_role(&self.namespace);
            tick_locks(&state);
            if fs.client.locks.inspect(|locks| locks.fenced_processes().next().is_none()) {
                self.retired.lock().remove(&fs.client.cell());
            }
        }
    }

    /// Returns how far a mirror may lag.
    pub(crate) fn staleness_bound(&self) -> Option<Duration> {
        let options = self.namespace.options();
        (options.consistency == Consistency::Bounded).then(|| Duration::from_millis(options.max_staleness_ms))
    }

    /// With `consistency = bounded`, waits until a mirror is within the bound.
    pub(crate) fn await_mirror(&self, cell: &T) -> Result<()> {
        match self.staleness_bound() {
            Some(bound) => cell.as_ref().client.admission.await_recovery_point(bound),
            None => Ok(()),
        }
    }
}
