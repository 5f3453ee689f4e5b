//! The small files in the top directory of a disk.

use std::io;
use std::path::Path;

use super::ChunkDisk;
use super::errors::{is_full, out_of_files};

impl ChunkDisk {
    /// Reads a small per-disk file. Returns `None` if it is missing or unreadable.
    pub(crate) fn read_small_file(&self, name: impl AsRef<Path>) -> Option<Vec<u8>> {
        let name = name.as_ref();
        match self.disk.read_whole(&self.root.join(name)) {
            Ok(bytes) => Some(bytes),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => {
                tracing::warn!(disk = %self.root.display(), name = %name.display(), %error, "failed to read a per-disk file; treating it as missing");
                None
            }
        }
    }

    /// Writes a small per-disk file durably and atomically. A full disk keeps the old one.
    pub(crate) fn write_small_file(&self, name: &str, bytes: &[u8]) {
        match self.disk.write_whole(&self.root.join(name), bytes) {
            Ok(()) => {}
            Err(error) if is_full(&error) || out_of_files(&error) => {
                tracing::debug!(disk = %self.root.display(), name, %error, "failed to write a per-disk file; keeping the old one");
            }
            Err(error) => self.fail(&error),
        }
    }
}
