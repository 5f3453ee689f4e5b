//! Syncs directories even when the process is out of file descriptors.
//!
//! A directory sync has to open the directory. It usually follows a rename that cannot be undone, so it can neither fail nor be
//! put off. Each disk therefore keeps one file open, and on `EMFILE` or `ENFILE` syncs the whole file system through it (`syncfs(2)`).

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mooseng_env::disk::OpenMode;
use mooseng_env::{Disk, DiskFile};
use parking_lot::Mutex;

/// Whether an error is a shortage of descriptors, which says nothing about the disk.
pub(in crate::store) fn out_of_files(error: &io::Error) -> bool {
    [libc::EMFILE, libc::ENFILE].map(Some).contains(&error.raw_os_error())
}

/// A disk with a file that stays open.
#[derive(Debug)]
pub(in crate::store) struct AnchoredDisk {
    disk: Arc<dyn Disk>,
    anchor: Mutex<Option<Arc<dyn DiskFile>>>,
}

impl AnchoredDisk {
    pub(in crate::store) fn new(disk: Arc<dyn Disk>) -> Self {
        Self { disk, anchor: Mutex::default() }
    }

    /// Keeps the file at `path` open.
    pub(super) fn attach(&self, path: &Path) -> io::Result<()> {
        self.set(Some(self.disk.open(path, OpenMode::Read)?));
        Ok(())
    }

    /// Closes the file, so that the disk can be unmounted.
    pub(in crate::store) fn detach(&self) {
        self.set(None);
    }

    fn set(&self, anchor: Option<Arc<dyn DiskFile>>) {
        *self.anchor.lock() = anchor;
    }

    fn or_syncfs(&self, synced: io::Result<()>) -> io::Result<()> {
        if !synced.as_ref().is_err_and(out_of_files) {
            return synced;
        }
        let anchor = self.anchor.lock().clone();
        match anchor.as_ref().and_then(|anchor| anchor.fd()) {
            Some(fd) => Ok(rustix::fs::syncfs(fd)?),
            None => synced,
        }
    }
}

impl Disk for AnchoredDisk {
    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.or_syncfs(self.disk.sync_dir(path))
    }

    fn sync_all(&self, path: &Path) -> io::Result<()> {
        self.or_syncfs(self.disk.sync_all(path))
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        self.disk.open(path, mode)
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.disk.create_dir_all(path)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.disk.remove(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.disk.rename(from, to)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        self.disk.list(path)
    }

    fn space(&self, path: &Path) -> io::Result<(u64, u64)> {
        self.disk.space(path)
    }

    fn device(&self, path: &Path) -> io::Result<u64> {
        self.disk.device(path)
    }

    fn volume(&self, path: &Path) -> Option<u64> {
        self.disk.volume(path)
    }

    fn kept_since(&self, path: &Path) -> Option<String> {
        self.disk.kept_since(path)
    }
}
