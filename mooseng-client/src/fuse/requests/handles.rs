//! The table of open file and directory handles.

use std::collections::HashMap;
use std::sync::Arc;

use fuser::FileHandle;
use mooseng_types::FsError;
use parking_lot::RwLock;

use crate::{ClientError, Result};

/// Open objects by their FUSE handle number.
#[derive(Debug)]
pub(crate) struct Handles<T> {
    open: RwLock<HashMap<u64, Arc<T>>>,
    /// Called by `get`. It fails for an object that must not be used any more, such as a fenced file.
    check: fn(&T) -> Result<()>,
}

impl<T> Handles<T> {
    pub(crate) fn new(check: fn(&T) -> Result<()>) -> Self {
        Self { open: RwLock::default(), check }
    }

    pub(crate) fn insert(&self, handle: FileHandle, thing: Arc<T>) {
        self.open.write().insert(handle.0, thing);
    }

    pub(crate) fn get_or_insert(&self, handle: FileHandle, new: impl FnOnce() -> T) -> Arc<T> {
        Arc::clone(self.open.write().entry(handle.0).or_insert_with(|| Arc::new(new())))
    }

    pub(crate) fn get(&self, handle: FileHandle) -> Result<Arc<T>> {
        self.get_unchecked(handle).and_then(|thing| (self.check)(&thing).map(|()| thing))
    }

    pub(crate) fn get_unchecked(&self, handle: FileHandle) -> Result<Arc<T>> {
        let open = self.open.read();
        open.get(&handle.0).cloned().ok_or(ClientError::Refused(FsError::Stale))
    }

    pub(crate) fn count(&self) -> usize {
        self.open.read().len()
    }

    pub(crate) fn remove(&self, handle: FileHandle) -> Option<Arc<T>> {
        self.open.write().remove(&handle.0)
    }
}
