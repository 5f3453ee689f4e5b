//! All access to one disk. It knows the open files, counts their I/O, refuses access while the disk is detached, and syncs
//! directories even when the process is out of file descriptors.
//!
//! A directory sync has to open the directory. It usually follows a rename that cannot be undone, so it can neither fail nor be
//! put off. Each disk therefore keeps one file open, and on `EMFILE` or `ENFILE` syncs the whole file system through it (`syncfs(2)`).

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use mooseng_env::disk::OpenMode;
use mooseng_env::{Disk, DiskFile};
use parking_lot::Mutex;

use super::errors::out_of_files;
use super::meter::{Meter, MeteredFile, Operation};

/// A disk with a file that stays open.
#[derive(Debug)]
pub(in crate::store) struct AnchoredDisk {
    disk: Arc<dyn Disk>,
    anchor: Mutex<Option<Arc<dyn DiskFile>>>,
    detached: AtomicBool,
    /// The open files, and some that have been closed.
    opened: Mutex<Vec<Weak<dyn DiskFile>>>,
    meter: Arc<Meter>,
}

impl AnchoredDisk {
    pub(in crate::store) fn new(disk: Arc<dyn Disk>) -> Self {
        Self {
            disk,
            anchor: Mutex::default(),
            detached: false.into(),
            opened: Mutex::default(),
            meter: Arc::default(),
        }
    }

    pub(super) fn meter(&self) -> &Meter {
        &self.meter
    }

    /// Reads a file for a periodic check, which must not make an idle disk look used. Only its error is counted.
    pub(super) fn read_unmetered(&self, path: &Path) -> io::Result<Vec<u8>> {
        self.attached()?.read_whole(path).inspect_err(|error| self.meter.count_error(error))
    }

    /// Keeps the file at `path` open.
    pub(super) fn attach(&self, path: &Path) -> io::Result<()> {
        self.set(Some(self.disk.open(path, OpenMode::Read)?));
        Ok(())
    }

    /// Closes the file, and refuses further access: the path may soon be a bare mount point.
    pub(in crate::store) fn detach(&self) {
        self.detached.store(true, Ordering::Release);
        self.set(None);
    }

    /// Ends the refusals of [`Self::detach`].
    pub(super) fn allow_access(&self) {
        self.detached.store(false, Ordering::Release);
    }

    pub(in crate::store) fn has_open_files(&self) -> bool {
        self.opened.lock().iter().any(|file| file.strong_count() > 0)
    }

    fn attached(&self) -> io::Result<&dyn Disk> {
        match self.detached.load(Ordering::Acquire) {
            true => Err(io::Error::other("the disk is out of service")),
            false => Ok(&*self.disk),
        }
    }

    fn set(&self, anchor: Option<Arc<dyn DiskFile>>) {
        *self.anchor.lock() = anchor;
    }

    /// Returns `synced`, unless that sync has failed for lack of descriptors. Then syncs the whole file system instead.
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
        self.meter.measure(Operation::Sync, || self.or_syncfs(self.disk.sync_dir(path)))
    }

    fn sync_all(&self, path: &Path) -> io::Result<()> {
        self.meter.measure(Operation::Sync, || self.or_syncfs(self.disk.sync_all(path)))
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        let disk = self.attached()?;
        let file = self.meter.measure(Operation::Metadata, || disk.open(path, mode))?;
        let file: Arc<dyn DiskFile> = Arc::new(MeteredFile::new(file, Arc::clone(&self.meter)));
        let mut opened = self.opened.lock();
        if opened.len() == opened.capacity() {
            opened.retain(|file| file.strong_count() > 0);
            // Room for as many again keeps the sweeps rare, so that their cost per open is constant.
            let open = opened.len();
            opened.reserve(open);
        }
        opened.push(Arc::downgrade(&file));
        Ok(file)
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.attached()?.create_dir_all(path)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let disk = self.attached()?;
        self.meter.measure(Operation::Metadata, || disk.remove(path))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let disk = self.attached()?;
        self.meter.measure(Operation::Metadata, || disk.rename(from, to))
    }

    fn list(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        self.disk.list(path)
    }

    fn space(&self, path: &Path) -> io::Result<(u64, u64)> {
        self.disk.space(path)
    }

    fn inode_counts(&self, path: &Path) -> Option<(u64, u64)> {
        self.disk.inode_counts(path)
    }

    fn device(&self, path: &Path) -> io::Result<u64> {
        self.disk.device(path)
    }

    fn volume(&self, path: &Path) -> Option<u64> {
        self.disk.volume(path)
    }

    fn inode(&self, path: &Path) -> Option<u64> {
        self.disk.inode(path)
    }

    fn kept_since(&self, path: &Path) -> Option<String> {
        self.disk.kept_since(path)
    }
}
