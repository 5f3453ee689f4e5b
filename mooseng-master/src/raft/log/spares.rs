//! Spare files for future segments: purged segments, and a new file that is zero-filled in advance.
//!
//! The zeros must be on disk before the first batch, or every `fdatasync` would also write file system metadata.
//! Filling a segment takes as long as dozens of batches, and all masters roll over at about the same time, so it is
//! done in advance, in small steps after each batch.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mooseng_env::disk::OpenMode;
use mooseng_env::{Disk, DiskFile};

/// The maximum number of spares kept.
const READY_MAX: usize = 2;
/// The bytes filled per step, which costs about as much as a batch.
const STEP: u64 = 256 << 10;
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

/// The spare files of one log.
#[derive(Debug)]
pub(super) struct Spares {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    segment_bytes: u64,
    ready: Vec<PathBuf>,
    /// The new file that is partly filled with zeros, if any.
    filling: Option<Arc<dyn DiskFile>>,
    /// Whether the disk had no space for a spare. The next segment is then created on demand.
    gave_up: bool,
}

impl Spares {
    /// Adopts the spares of an earlier run, removing surplus and partly filled ones.
    pub(super) fn open(disk: Arc<dyn Disk>, dir: &Path, segment_bytes: u64) -> io::Result<Self> {
        let files = disk.list(dir)?.into_iter();
        let mut ready: Vec<PathBuf> =
            files.filter(|path| path.extension().is_some_and(|e| e == "spare")).collect();
        for surplus in ready.drain(READY_MAX.min(ready.len())..) {
            disk.remove(&surplus)?;
        }
        let spares = Self { disk, dir: dir.to_owned(), segment_bytes, ready, filling: None, gave_up: false };
        remove_if_there(&*spares.disk, &spares.filling_path())?;
        Ok(spares)
    }

    fn filling_path(&self) -> PathBuf {
        self.dir.join("spare.tmp")
    }

    /// Takes a spare for immediate use. Its content is arbitrary.
    pub(super) fn take(&mut self) -> Option<PathBuf> {
        self.gave_up = false;
        self.ready.pop()
    }

    /// Recycles or removes the unneeded segment `number` at `path`.
    pub(super) fn put(&mut self, number: u64, path: &Path) -> io::Result<()> {
        if self.ready.len() >= READY_MAX {
            return self.disk.remove(path);
        }
        let spare = self.dir.join(format!("{number:016x}.spare"));
        self.disk.rename(path, &spare)?;
        self.ready.push(spare);
        Ok(())
    }

    pub(super) fn is_prepared(&self) -> bool {
        !self.ready.is_empty() || self.gave_up
    }

    /// Fills part of a new file if no spare is ready. A full disk is not an error here, since the log itself may still
    /// have enough space.
    pub(super) fn prepare(&mut self) -> io::Result<()> {
        if self.is_prepared() {
            return Ok(());
        }
        match self.fill_a_little() {
            Err(error) if super::full_disk::is_full(&error) => {
                self.gave_up = true;
                self.filling = None;
                remove_if_there(&*self.disk, &self.filling_path())
            }
            done => done,
        }
    }

    fn fill_a_little(&mut self) -> io::Result<()> {
        let file = match self.filling.take() {
            Some(file) => file,
            None => self.disk.open(&self.filling_path(), OpenMode::CreateNew)?,
        };
        let filled = file.len()?;
        let bytes = (filled + STEP).min(self.segment_bytes);
        write_zeros(&*file, filled, bytes)?;
        file.sync_data()?;
        if bytes < self.segment_bytes {
            self.filling = Some(file);
            return Ok(());
        }
        let spare = self.dir.join("prepared.spare");
        self.disk.rename(&self.filling_path(), &spare)?;
        self.ready.push(spare);
        Ok(())
    }
}

/// Writes zeros over `from..to`, which may extend the file.
pub(super) fn write_zeros(file: &dyn DiskFile, from: u64, to: u64) -> io::Result<()> {
    let mut at = from;
    while at < to {
        let step = (to - at).min(ZEROS.len() as u64);
        file.write_all_at(&ZEROS[..usize::try_from(step).unwrap_or(ZEROS.len())], at)?;
        at += step;
    }
    Ok(())
}

pub(super) fn remove_if_there(disk: &dyn Disk, path: &Path) -> io::Result<()> {
    match disk.remove(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}
