//! Receives a fetched copy into staging files and publishes it atomically.

use std::sync::Arc;

use mooseng_env::{DiskFile, disk::OpenMode};
use mooseng_erasure::Sketcher;
use mooseng_protocol::checksum;
use mooseng_types::{BLOCK_SIZE, CHUNK_SIZE, ChunkVersion};

use super::{Chunk, Phase, blocks};
use crate::store::error::StoreError;
use crate::store::name::{DATA, META};
use crate::store::sidecar::{SIDECAR_SIZE, TABLE_OFFSET, encode_table};

/// Bytes written between syncs. Any other sync on the disk waits for all its unsaved data.
const SYNC_EVERY: u64 = 4 << 20;

/// A copy being received.
#[derive(Debug)]
pub(crate) struct StagedCopy {
    chunk: Arc<Chunk>,
    number: u64,
    data: Arc<dyn DiskFile>,
    length: u64,
    table: Vec<u32>,
    sketcher: Option<Sketcher>,
    /// The existing copy's change count when the fetch began.
    changes: u64,
}

impl StagedCopy {
    /// Begins a copy of `chunk`.
    pub(crate) fn begin(chunk: Arc<Chunk>) -> Result<Self, StoreError> {
        chunk.disk.ensure_space(CHUNK_SIZE);
        if chunk.disk.free_space() < CHUNK_SIZE {
            return Err(chunk.disk.no_space(chunk.id()));
        }
        let number = chunk.disk.next_incoming();
        let path = chunk.disk.incoming_path(chunk.id(), number, DATA);
        let data = chunk.disk.disk.open(&path, OpenMode::CreateNew);
        let data = data.map_err(|source| chunk.disk.classify_staging_error(chunk.id(), source))?;
        let changes = chunk.lock().changes;
        let sketcher = chunk.sketcher();
        Ok(Self { chunk, number, data, length: 0, table: Vec::new(), sketcher, changes })
    }

    /// Bytes received so far.
    pub(crate) fn length(&self) -> u64 {
        self.length
    }

    /// Verifies and appends `bytes` with their block checksums. They must start at a block boundary and end at one or
    /// at the end of the copy.
    pub(crate) fn append(&mut self, bytes: &[u8], checksums: &[u32]) -> Result<(), StoreError> {
        let replica = self.chunk.id();
        let end = self.length + bytes.len() as u64;
        if !self.length.is_multiple_of(BLOCK_SIZE) || end > CHUNK_SIZE {
            return Err(StoreError::Invalid {
                part: replica,
                what: "a piece of a fetched copy is misaligned or beyond the chunk",
            });
        }
        if !checksum::matches(replica, self.length, bytes, checksums) {
            return Err(StoreError::DamagedOnTheWay { part: replica });
        }
        let written = self.write_around_holes(bytes).map_err(|source| self.classify_error(source))?;
        self.table.extend_from_slice(checksums);
        self.sketcher.iter_mut().for_each(|sketcher| sketcher.add(bytes));
        if self.length / SYNC_EVERY != end / SYNC_EVERY {
            self.data.sync_data().map_err(|source| self.classify_error(source))?;
        }
        self.length = end;
        self.chunk.disk.consume_space(written);
        Ok(())
    }

    /// Appends data, skipping zero blocks so that sparse copies stay sparse. Returns the number of bytes written.
    fn write_around_holes(&self, bytes: &[u8]) -> std::io::Result<u64> {
        let (mut at, mut rest, mut written) = (self.length, bytes, 0);
        while !rest.is_empty() {
            let (hole, after) = rest.split_at(leading(rest, is_zeros));
            at += hole.len() as u64;
            if after.is_empty() {
                self.data.set_len(at)?;
            }
            let (data, after) = after.split_at(leading(after, |block| !is_zeros(block)));
            if !data.is_empty() {
                self.data.write_bulk_at(data, at)?;
                self.data.start_writeback(at, data.len() as u64);
            }
            (at, written, rest) = (at + data.len() as u64, written + data.len() as u64, after);
        }
        Ok(written)
    }

    /// Durably publishes the copy with `version`. An existing copy that is at least as new stays instead, unless
    /// `replace` is set and it has the same version and is in doubt.
    pub(crate) fn publish(self, version: ChunkVersion, replace: bool) -> Result<(), StoreError> {
        debug_assert_eq!(self.table.len(), blocks(self.length), "a checksum for each block");
        let (chunk, disk) = (&self.chunk, &self.chunk.disk);
        let meta = self.write_sidecar(version).map_err(|source| self.classify_error(source))?;
        let mut state = chunk.lock_for_write()?;
        if state.phase == Phase::Gone {
            return Err(StoreError::Busy { part: chunk.id(), why: "deleted while it was fetched" });
        }
        let present = state.phase == Phase::Present;
        if present && state.version >= version {
            if !(replace && state.in_doubt && state.version == version) {
                chunk.report_again(&state);
                return Ok(());
            }
            if state.changes != self.changes {
                return Err(StoreError::Busy { part: chunk.id(), why: "written while it was fetched" });
            }
        }
        let synced = self.data.sync_data().and_then(|()| meta.sync_data());
        let placed = synced.map_err(|source| chunk.disk_failure(source)).and_then(|()| self.place());
        chunk.handle_error(&mut state, placed)?;
        chunk.close(&mut state);
        state.phase = Phase::Present;
        chunk.begin_change(&mut state);
        (state.version, state.interrupted, state.in_doubt) = (version, false, false);
        chunk.publish(&state);
        disk.damaged().unmark(chunk.id());
        disk.create_log.erase(chunk.id());
        if !present {
            disk.count_copy();
        }
        // The data was verified on arrival and written from the same buffer.
        chunk.mark_verified(&mut state, self.sketcher.as_ref().map(Sketcher::finish));
        Ok(())
    }

    fn write_sidecar(&self, version: ChunkVersion) -> std::io::Result<Arc<dyn DiskFile>> {
        let (chunk, disk) = (&self.chunk, &self.chunk.disk);
        // Once the sidecar exists, the next start publishes the copy if its path is free.
        disk.change_log.record(chunk.id())?;
        let table = encode_table(&self.table);
        let path = disk.incoming_path(chunk.id(), self.number, META);
        let meta = disk.disk.open(&path, OpenMode::CreateNew)?;
        meta.set_len(SIDECAR_SIZE)?;
        meta.write_all_at(&table, TABLE_OFFSET)?;
        meta.write_all_at(&chunk.fetched_header(version, &table, self.length).encode(), 0)?;
        Ok(meta)
    }

    fn classify_error(&self, source: std::io::Error) -> StoreError {
        self.chunk.disk.classify_staging_error(self.chunk.id(), source)
    }

    /// Moves the files into place. The old sidecar is removed first, so a crash never pairs one copy's sidecar with
    /// another's data. The next start completes the move (`recovery/scan.rs`).
    fn place(&self) -> Result<(), StoreError> {
        let (chunk, disk) = (&self.chunk, &self.chunk.disk);
        let (data, meta) = (disk.data_path(chunk.id()), disk.meta_path(chunk.id()));
        let directory = disk.directory(chunk.id());
        disk.sync_incoming().map_err(|source| chunk.disk_failure(source))?;
        // Log again, in case a catalogue was begun since the sidecar was written.
        disk.change_log.record(chunk.id()).map_err(chunk.io())?;
        disk.remove_if_exists(&meta).map_err(chunk.io())?;
        disk.disk.sync_dir(&directory).map_err(|source| chunk.disk_failure(source))?;
        disk.disk.rename(&disk.incoming_path(chunk.id(), self.number, DATA), &data).map_err(chunk.io())?;
        disk.disk.rename(&disk.incoming_path(chunk.id(), self.number, META), &meta).map_err(chunk.io())?;
        disk.disk.sync_dir(&directory).map_err(|source| chunk.disk_failure(source))
    }
}

/// Returns the length of the leading blocks that satisfy `is_like`.
fn leading(bytes: &[u8], is_like: impl Fn(&[u8]) -> bool) -> usize {
    bytes.chunks(BLOCK_SIZE as usize).take_while(|block| is_like(block)).map(<[u8]>::len).sum()
}

fn is_zeros(block: &[u8]) -> bool {
    static ZEROS: [u8; BLOCK_SIZE as usize] = [0; BLOCK_SIZE as usize];
    ZEROS.starts_with(block)
}

impl Drop for StagedCopy {
    fn drop(&mut self) {
        for extension in [DATA, META] {
            let path = self.chunk.disk.incoming_path(self.chunk.id(), self.number, extension);
            // The files are already gone if the copy was published. The next start removes any leftovers.
            drop(self.chunk.disk.remove_if_exists(&path));
        }
    }
}

impl Chunk {
    /// Releases the placement of a copy that was never created.
    pub(crate) fn cancel_placement(&self) {
        let mut state = self.lock();
        if state.phase == Phase::Absent {
            state.phase = Phase::Gone;
        }
    }

    /// Returns the copy's version and whether it is in doubt, if it is at least as new as `version`.
    pub(crate) fn has(&self, version: ChunkVersion) -> Option<(ChunkVersion, bool)> {
        self.published().filter(|(have, _)| *have >= version)
    }
}
