//! The table of open file and directory handles.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use fuser::FileHandle;
use mooseng_types::{CellId, FsError};
use parking_lot::RwLock;

use crate::{ClientError, Result};

/// Open objects by their FUSE handle number.
#[derive(Debug)]
pub(super) struct Handles<T> {
    open: RwLock<HashMap<u64, Arc<T>>>,
    next: AtomicU64,
    /// Fails for an object that must not be used any more.
    check: fn(&T) -> Result<()>,
}

impl<T> Handles<T> {
    /// Handle numbers carry the cell as inode numbers do, so they are unique in the mount.
    pub(super) fn new(cell: CellId, check: fn(&T) -> Result<()>) -> Self {
        Self { open: RwLock::default(), next: AtomicU64::new(cell.root().raw()), check }
    }

    pub(super) fn add(&self, thing: Arc<T>) -> FileHandle {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        self.open.write().insert(number, thing);
        FileHandle(number)
    }

    pub(super) fn get(&self, handle: FileHandle) -> Result<Arc<T>> {
        self.get_unchecked(handle).and_then(|thing| (self.check)(&thing).map(|()| thing))
    }

    pub(super) fn get_unchecked(&self, handle: FileHandle) -> Result<Arc<T>> {
        let open = self.open.read();
        open.get(&handle.0).cloned().ok_or(ClientError::Refused(FsError::Stale))
    }

    pub(super) fn count(&self) -> usize {
        self.open.read().len()
    }

    pub(super) fn remove(&self, handle: FileHandle) -> Option<Arc<T>> {
        self.open.write().remove(&handle.0)
    }
}
