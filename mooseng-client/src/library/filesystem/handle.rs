//! An open file's state. A call that has timed out or was cancelled is *abandoned*: it may go on without its caller,
//! and keeps this state alive. The file is released once, when the last such call has ended.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use mooseng_types::Attributes;
use parking_lot::Mutex;

use super::FileSystem;
use super::connection::Connection;
use crate::common::interrupt;
use crate::library::operations::inode::OpenFile;
use crate::library::posix::{CellFs, OpenMode, Scope};
use crate::{ClientError, Result};

/// Returns a number for a handle or a lock call that no other has.
pub(super) fn unique_number() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

pub(super) struct Handle {
    pub(super) cell: Arc<CellFs>,
    pub(super) file: Arc<OpenFile>,
    pub(super) mode: OpenMode,
    pub(super) number: u64,
    /// Whether it has asked for a lock on the whole file, and for one on a range.
    pub(super) has_locked: [AtomicBool; 2],
    pub(super) connection: Arc<Connection>,
    /// Locked throughout a read or a write that uses it.
    pub(super) position: Mutex<u64>,
    /// The files that share it and are not closed.
    pub(super) files: AtomicUsize,
}

impl fmt::Debug for Handle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Handle").field("inode", &self.file.inode()).finish_non_exhaustive()
    }
}

impl Handle {
    pub(super) fn new(fs: &FileSystem, cell: &Arc<CellFs>, file: Arc<OpenFile>, mode: OpenMode) -> Arc<Self> {
        let cell = Arc::clone(cell);
        let connection = Arc::clone(&fs.connection);
        Arc::new(Self {
            cell,
            file,
            mode,
            number: unique_number(),
            has_locked: Default::default(),
            connection,
            position: Mutex::new(0),
            files: AtomicUsize::new(0),
        })
    }

    /// Returns the cell once the file may be read. Fails if the cell is removed, or the file has lost its locks.
    pub(super) fn enter(&self) -> Result<Arc<CellFs>> {
        self.file.check_fence()?;
        self.connection.cell(self.file.inode())
    }

    pub(super) fn attributes(&self) -> Result<Attributes> {
        Ok(self.enter()?.client.attrs.getattr_current(self.file.inode())?.0)
    }

    /// Changes the file. The client repeats a loss that this reports at the next sync or close.
    pub(super) fn change<T>(
        &self,
        fs: &FileSystem,
        change: impl FnOnce(&FileSystem, &CellFs, &OpenFile) -> Result<T>,
    ) -> Result<T> {
        fs.change([self.file.inode(); 2], |cell| {
            self.file.check_fence().and_then(|()| change(fs, cell, &self.file))
        })
    }

    pub(super) fn scope(&self) -> Scope {
        Scope::Handle(self.number)
    }

    /// Keeps an error until a caller has received it.
    pub(super) fn keep(&self, error: &ClientError) {
        self.connection.unreported.keep(self.scope(), error.clone());
    }

    /// Flushes the file, and releases its locks unless a clone is open. This goes on even if the caller stops waiting.
    pub(super) fn close(&self) -> Result<()> {
        let changes = &self.connection.changes;
        let inode = self.file.inode();
        let is_last = self.files.fetch_sub(1, Ordering::AcqRel) == 1;
        self.connection.check_open()?;
        interrupt::detached(|| changes.await_abandoned(|changed| changed == inode))?;
        let _running = changes.begin_close(inode);
        interrupt::detached(|| {
            let flushed =
                if self.mode.writes() { self.cell.client.flush(&self.file) } else { self.file.check_fence() };
            let unlocked = if is_last { self.await_unlocked() } else { Ok(()) };
            self.connection.unreported.take(self.scope())?;
            flushed?;
            unlocked
        })
        .inspect_err(|error| {
            if self.mode.writes() {
                self.connection.unreported.keep(Scope::Closed(self.number), error.clone());
            }
        })
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        if self.connection.process.check().is_err() {
            // This is a child of `fork`, which must use none of the connection's locks. The leaked references keep the
            // destructors of the cell and the file from running.
            return std::mem::forget((Arc::clone(&self.cell), Arc::clone(&self.file)));
        }
        let unreported = &self.connection.unreported;
        if let Err(error) = unreported.take(self.scope()) {
            unreported.keep(Scope::Mount, error);
        }
        if self.connection.check_open().is_ok() {
            drop(self.unlock_all());
            interrupt::detached(|| self.cell.client.release(&self.file));
        }
    }
}
