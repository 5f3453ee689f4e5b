//! Builds a store from an incoming snapshot, writing sorted tables of a few MiB as rows arrive.
//!
//! The receiving master keeps running on its current store, so a full or failed disk here returns an error instead of
//! stopping the process. An unfinished store is removed.

use std::fs;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use fjall::PersistMode;
use mooseng_meta::base_row;

use super::FjallStore;
use super::engine::TABLE_BYTES;

/// Approximate overhead per buffered row, in bytes.
const ROW_OVERHEAD: usize = 64;

/// An error while receiving a store.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum IncomingError {
    /// The directory already exists; a received store needs a new one.
    #[error("{} already exists", .0.display())]
    Exists(PathBuf),
    /// A key is not greater than the previous key.
    #[error("row {0} is out of order")]
    Order(String),
    /// The store was removed after an earlier failure.
    #[error("the incoming store was abandoned")]
    Abandoned,
    /// The disk of the receiving master is full or broken.
    #[error("write the received store; check whether the disk is full")]
    Store(#[from] fjall::Error),
}

/// A store being received. Dropping it removes it.
pub struct IncomingStore {
    dir: PathBuf,
    /// `None` once finished or abandoned.
    store: Option<FjallStore>,
    rows: Vec<(Bytes, Bytes)>,
    row_bytes: usize,
    /// The last key written; empty before the first row.
    last: Bytes,
}

impl std::fmt::Debug for IncomingStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("IncomingStore").field("dir", &self.dir).field("rows", &self.rows.len()).finish()
    }
}

impl IncomingStore {
    /// Creates an empty store in `dir`, which must not exist.
    pub fn begin(dir: &Path) -> Result<Self, IncomingError> {
        if dir.symlink_metadata().is_ok() {
            return Err(IncomingError::Exists(dir.to_owned()));
        }
        let mut incoming =
            Self { dir: dir.to_owned(), store: None, rows: Vec::new(), row_bytes: 0, last: Bytes::new() };
        match FjallStore::open(dir) {
            Ok(store) => incoming.store = Some(store),
            Err(error) => {
                incoming.remove();
                return Err(error.into());
            }
        }
        Ok(incoming)
    }

    /// Appends rows. Keys must be strictly increasing across all calls, and 1 byte to 64 KiB long. An error removes the
    /// store.
    pub fn write(&mut self, rows: Vec<(Bytes, Bytes)>) -> Result<(), IncomingError> {
        let written = self.try_write(rows);
        if written.is_err() {
            self.give_up();
        }
        written
    }

    fn try_write(&mut self, rows: Vec<(Bytes, Bytes)>) -> Result<(), IncomingError> {
        if self.store.is_none() {
            return Err(IncomingError::Abandoned);
        }
        for (key, value) in rows {
            if key <= self.last {
                return Err(IncomingError::Order(key.escape_ascii().to_string()));
            }
            self.last = key.clone();
            self.row_bytes += ROW_OVERHEAD + key.len() + value.len();
            self.rows.push((key, value));
            if self.row_bytes >= TABLE_BYTES {
                self.write_table()?;
            }
        }
        Ok(())
    }

    /// Writes the buffered rows as a table.
    fn write_table(&mut self) -> Result<(), IncomingError> {
        let store = self.store.as_ref().ok_or(IncomingError::Abandoned)?;
        store.engine().ingest(self.rows.iter().map(|(key, value)| (&key[..], Some(&value[..]))))?;
        self.rows.clear();
        self.row_bytes = 0;
        Ok(())
    }

    /// Writes the remaining rows and the base entry `base` (index and term). On return the directory's contents are
    /// durable; [`StorePlace::switch`](super::StorePlace::switch) syncs its entry in the parent.
    pub fn finish(mut self, base: (u64, u64)) -> Result<FjallStore, IncomingError> {
        self.write_table()?;
        let store = self.store.take().ok_or(IncomingError::Abandoned)?;
        let finished = write_base(&store, base);
        if let Err(error) = finished {
            // The store is put back so that dropping `self` removes it.
            self.store = Some(store);
            return Err(error.into());
        }
        Ok(store)
    }

    /// Removes the received rows; equivalent to dropping the store.
    pub fn abandon(self) {
        drop(self);
    }

    fn give_up(&mut self) {
        self.rows = Vec::new();
        if let Some(store) = self.store.take() {
            // Dropping the store ends the engine's threads, so none writes after the removal.
            drop(store);
            self.remove();
        }
    }

    fn remove(&self) {
        match fs::remove_dir_all(&self.dir) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                tracing::warn!(dir = %self.dir.display(), %error, "failed to remove a partly received store; the next start removes it");
            }
            _ => {}
        }
    }
}

fn write_base(store: &FjallStore, (index, term): (u64, u64)) -> Result<(), fjall::Error> {
    let (key, value) = base_row(index, term);
    let engine = store.engine();
    engine.ingest([(&key[..], Some(&value[..]))])?;
    // Each table is synced on completion, with the engine's table list. The journal holds no rows, but records that the
    // keyspace exists.
    engine.database.persist(PersistMode::SyncAll)
}

impl Drop for IncomingStore {
    fn drop(&mut self) {
        self.give_up();
    }
}

#[cfg(test)]
mod tests {
    use mooseng_meta::{BASE, MetaStore};

    use super::*;

    fn row(number: u32, value: usize) -> (Bytes, Bytes) {
        (format!("k{number:06}").into(), vec![number as u8; value].into())
    }

    fn stored(store: &FjallStore) -> Vec<(Bytes, Bytes)> {
        let mut rows = Vec::new();
        store.scan(b"", b"", &mut |key, value| {
            rows.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
            true
        });
        rows
    }

    #[test]
    fn received_store_is_durable_with_own_base() {
        let data = tempfile::tempdir().unwrap();
        let dir = data.path().join("store-1");
        let mut incoming = IncomingStore::begin(&dir).unwrap();
        // The rows fill several tables and include another store's base row.
        let mut rows: Vec<_> = (0..300).map(|number| row(number, 100_000)).collect();
        rows.push((Bytes::from_static(&BASE), base_row(1, 1).1));
        for part in rows.chunks(7) {
            incoming.write(part.to_vec()).unwrap();
            assert!(incoming.row_bytes < TABLE_BYTES);
        }
        *rows.last_mut().unwrap() = base_row(70, 3);
        let store = incoming.finish((70, 3)).unwrap();
        assert!(stored(&store) == rows);
        drop(store);
        assert!(stored(&FjallStore::open(&dir).unwrap()) == rows);
    }

    #[test]
    fn unordered_rows_abandon_store() {
        let data = tempfile::tempdir().unwrap();
        let dir = data.path().join("store-1");
        for (first, second) in [(2, 1), (2, 2)] {
            let mut incoming = IncomingStore::begin(&dir).unwrap();
            incoming.write(vec![row(first, 9)]).unwrap();
            let error = incoming.write(vec![row(second, 9)]).unwrap_err();
            assert!(matches!(error, IncomingError::Order(_)), "{error}");
            assert!(!dir.exists());
            assert!(matches!(incoming.write(vec![row(3, 9)]), Err(IncomingError::Abandoned)));
            assert!(matches!(incoming.finish((1, 1)), Err(IncomingError::Abandoned)));
        }
        let mut incoming = IncomingStore::begin(&dir).unwrap();
        assert!(incoming.write(vec![(Bytes::new(), Bytes::new())]).is_err());
    }

    #[test]
    fn abandoned_store_is_removed_and_existing_kept() {
        let data = tempfile::tempdir().unwrap();
        let dir = data.path().join("store-1");
        let mut incoming = IncomingStore::begin(&dir).unwrap();
        incoming.write(vec![row(1, 9)]).unwrap();
        assert!(matches!(IncomingStore::begin(&dir), Err(IncomingError::Exists(_))));
        assert!(dir.exists());
        incoming.abandon();
        assert!(!dir.exists());
        drop(IncomingStore::begin(&dir).unwrap());
        assert!(!dir.exists());
    }

    #[test]
    fn write_failure_is_recoverable() {
        let data = tempfile::tempdir().unwrap();
        let dir = data.path().join("store-1");
        let mut incoming = IncomingStore::begin(&dir).unwrap();
        incoming.write(vec![row(1, 9)]).unwrap();
        fs::remove_dir_all(&dir).unwrap();
        let error = incoming.write(vec![row(2, TABLE_BYTES)]).unwrap_err();
        assert!(matches!(error, IncomingError::Store(_)), "{error}");
        assert!(!dir.exists());
        // It also fails if the directory cannot be created.
        fs::write(data.path().join("file"), b"").unwrap();
        assert!(IncomingStore::begin(&data.path().join("file/store-1")).is_err());
    }
}
