//! The data file and the sidecar of one copy, and the order in which they become durable.
//!
//! The sidecar has a header and a *table* with one checksum per block. A new copy also has a *create-intent record* in
//! the disk's `create_log`, which stands in for its files until they are durable.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use mooseng_env::DiskFile;
use mooseng_env::disk::OpenMode;
use mooseng_types::{BLOCK_SIZE, ChunkVersion, ReplicaId};

use super::overwrite::VerifiedBlocks;
use super::{Chunk, OpenCopy, Phase, State};
use crate::store::disk::ChunkDisk;
use crate::store::disk::errors::out_of_files;
use crate::store::error::StoreError;
use crate::store::sidecar::{
    self, HEADER_SIZE, Header, HeaderFlags, SIDECAR_SIZE, TABLE_OFFSET, encode_table,
};

/// Reads and writes the two files of a copy. The caller holds the lock that a change needs.
pub(super) struct ChunkFiles<'a> {
    id: ReplicaId,
    disk: &'a ChunkDisk,
    /// Goes into each header.
    origin: &'a AtomicU32,
}

impl Chunk {
    pub(super) fn files(&self) -> ChunkFiles<'_> {
        ChunkFiles { id: self.id, disk: &self.disk, origin: &self.origin }
    }
}

impl ChunkFiles<'_> {
    pub(super) fn open_data(&self, mode: OpenMode) -> std::io::Result<Arc<dyn DiskFile>> {
        self.disk.disk.open(&self.disk.layout().data_path(self.id), mode)
    }

    pub(super) fn open_sidecar(&self, mode: OpenMode) -> std::io::Result<Arc<dyn DiskFile>> {
        self.disk.disk.open(&self.disk.layout().meta_path(self.id), mode)
    }

    /// Creates an empty data file and a sidecar with a dirty header, and returns both. Neither is durable yet.
    pub(super) fn create_files(
        &self,
        version: ChunkVersion,
    ) -> std::io::Result<(Arc<dyn DiskFile>, Arc<dyn DiskFile>)> {
        self.disk.change_log.record(self.id)?;
        let data = self.open_data(OpenMode::CreateNew)?;
        let meta = self.open_sidecar(OpenMode::CreateNew)?;
        let flags = HeaderFlags { version, interrupted: false, in_doubt: false };
        meta.write_all_at(&self.sector(self.dirty_header(flags)), 0)?;
        meta.set_len(SIDECAR_SIZE)?;
        Ok((data, meta))
    }

    /// Cleans up after a failed creation and classifies the error.
    pub(super) fn creation_failed(&self, state: &mut State, source: std::io::Error) -> StoreError {
        if source.kind() == std::io::ErrorKind::NotFound {
            // The directories are created at startup, so a missing one means a missing disk.
            return self.disk_failure(source);
        }
        let error = self.disk.classify_error(self.id, source);
        if matches!(error, StoreError::Broken { .. }) {
            state.phase = Phase::Broken;
            self.disk.move_aside(self.id, "files of an unknown copy occupy the path of a new one");
        } else {
            // Best effort: what is left over is found at the next start.
            let layout = self.disk.layout();
            drop(layout.remove_if_exists(&layout.meta_path(self.id)));
            drop(layout.remove_if_exists(&layout.data_path(self.id)));
        }
        error
    }

    /// Reads a block into `into` and returns its length.
    pub(super) fn read_block(
        &self,
        copy: &OpenCopy,
        index: usize,
        into: &mut [u8],
    ) -> Result<usize, StoreError> {
        let start = index as u64 * BLOCK_SIZE;
        let length = usize::try_from((copy.length - start).min(BLOCK_SIZE)).unwrap_or(0);
        copy.data.read_exact_at(&mut into[..length], start).map_err(self.io())?;
        Ok(length)
    }

    pub(super) fn sync_data_file(&self, copy: &mut OpenCopy) -> Result<(), StoreError> {
        if copy.synced < copy.changes {
            copy.data.sync_data().map_err(|source| self.disk_failure(source))?;
            copy.synced = copy.changes;
        }
        Ok(())
    }

    /// Durably stores a dirty header and returns the sidecar.
    pub(super) fn store_dirty(&self, flags: HeaderFlags) -> Result<Arc<dyn DiskFile>, StoreError> {
        self.disk.change_log.record(self.id).map_err(self.io())?;
        let meta = self.open_sidecar(OpenMode::Write).map_err(self.io())?;
        meta.write_all_at(&self.sector(self.dirty_header(flags)), 0).map_err(self.io())?;
        meta.sync_data()
            .and_then(|()| self.disk.retire_create_record(self.id))
            .map_err(|source| self.disk_failure(source))?;
        Ok(meta)
    }

    /// Durably stores the table and then the clean header, which certifies it. For a new copy one sync covers both,
    /// because its header is not trusted without the table while the create-intent record exists. The data must already
    /// be synced.
    pub(super) fn store_clean(&self, copy: &mut OpenCopy, flags: HeaderFlags) -> Result<(), StoreError> {
        self.disk.change_log.record(self.id).map_err(self.io())?;
        let table = encode_table(&copy.table);
        let meta = match (self.open_sidecar(OpenMode::Write), &copy.sidecar) {
            // Dirty copies may hold all descriptors, and only cleaning frees them.
            (Err(error), Some(sidecar)) if out_of_files(&error) => Arc::clone(sidecar),
            (opened, _) => opened.map_err(self.io())?,
        };
        meta.write_all_at(&table, TABLE_OFFSET).map_err(self.io())?;
        if self.disk.create_log.version(self.id).is_none() {
            meta.sync_data().map_err(|source| self.disk_failure(source))?;
        }
        let mut sector = self.sector(self.clean_header(flags, &table, copy.length));
        if copy.is_sealed {
            sidecar::seal(&mut sector);
        }
        meta.write_all_at(&sector, 0).map_err(self.io())?;
        meta.sync_data()
            .and_then(|()| self.disk.retire_create_record(self.id))
            .map_err(|source| self.disk_failure(source))?;
        copy.dirty = false;
        copy.sidecar = None;
        copy.verified = VerifiedBlocks::default();
        Ok(())
    }

    /// Makes the copy clean, so that it can be restored unchanged. On a full disk it stays dirty and is recovered when
    /// restored.
    pub(super) fn make_clean(&self, state: &mut State) -> Result<(), StoreError> {
        let flags = state.flags();
        let Some(copy) = state.open.as_mut().filter(|copy| copy.dirty) else { return Ok(()) };
        self.sync_data_file(copy)?;
        match self.store_clean(copy, flags) {
            Err(StoreError::NoSpace { .. }) => Ok(()),
            stored => stored,
        }
    }

    /// Makes the copy clean and durable, and returns its data length.
    pub(super) fn prepare_move(&self, state: &mut State) -> Result<u64, StoreError> {
        self.make_clean(state)?;
        let paths = self.disk.layout().paths(self.id);
        let open = |path: &Path| self.disk.disk.open(path, OpenMode::Read).map_err(self.io());
        let data = open(&paths.data)?;
        let meta = open(&paths.meta)?;
        // The files may be unsynced although the copy is clean: a killed process has left them, or the copy is new.
        if state.untouched || self.disk.create_log.version(self.id).is_some() {
            data.sync_data().and_then(|()| meta.sync_data()).map_err(|source| self.disk_failure(source))?;
            state.untouched = false;
        }
        data.len().map_err(self.io())
    }

    fn sector(&self, header: Header) -> [u8; HEADER_SIZE] {
        header.encode_with_origin(self.origin.load(Ordering::Relaxed))
    }

    fn dirty_header(&self, flags: HeaderFlags) -> Header {
        Header { dirty: true, ..self.clean_header(flags, &[], 0) }
    }

    fn clean_header(&self, flags: HeaderFlags, table: &[u8], length: u64) -> Header {
        Header {
            part: self.id,
            version: flags.version,
            cluster: self.disk.cluster,
            dirty: false,
            interrupted: flags.interrupted,
            in_doubt: flags.in_doubt,
            length: u32::try_from(length).unwrap_or(u32::MAX),
            table_crc: crc32c::crc32c(table),
        }
    }

    /// Builds the header of a fetched copy.
    pub(super) fn fetched_header(&self, version: ChunkVersion, table: &[u8], length: u64) -> Header {
        self.clean_header(HeaderFlags { version, interrupted: false, in_doubt: false }, table, length)
    }

    pub(super) fn io(&self) -> impl Fn(std::io::Error) -> StoreError + '_ {
        |source| self.disk.classify_error(self.id, source)
    }

    pub(super) fn disk_failure(&self, source: std::io::Error) -> StoreError {
        self.disk.failure(self.id, source)
    }
}
