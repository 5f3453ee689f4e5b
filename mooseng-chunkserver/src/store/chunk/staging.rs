//! Receives a fetched copy into staging files and publishes it atomically. A small full copy is kept in memory
//! instead, and published as a record in a container.

use std::ops::Range;
use std::sync::Arc;

use mooseng_env::{DiskFile, disk::OpenMode};
use mooseng_erasure::Sketcher;
use mooseng_protocol::checksum;
use mooseng_protocol::limits::PACKED_BYTES_MAX;
use mooseng_protocol::pb::ShardEncoding;
use mooseng_types::{BLOCK_SIZE, CHUNK_SIZE, ChunkVersion};

use super::packed::{Content, Packing, pack};
use super::{Chunk, Phase, State, blocks};
use crate::store::error::StoreError;
use crate::store::name::{DATA, META};
use crate::store::sidecar::{SIDECAR_SIZE, TABLE_OFFSET, encode_table};

/// Bytes written between syncs. Without these syncs, any other sync on the disk would wait for all of the copy's
/// unsaved data. They are not more frequent because each costs a hard disk as much time as writing several MiB.
const SYNC_EVERY: u64 = 16 << 20;
/// The unit in which file systems allocate space.
const PAGE: usize = 4096;
/// Fewer zeros between two pieces of data are written, because a hole would cost more than it saves.
const HOLE_MIN: usize = 4 * PAGE;

/// A copy being received.
#[derive(Debug)]
pub(crate) struct StagedCopy {
    chunk: Arc<Chunk>,
    /// Makes the names of the staging files unique.
    number: u64,
    /// The staging file; `None` while the copy may still be packed.
    data: Option<Arc<dyn DiskFile>>,
    /// The bytes received while there is no file; at most [`PACKED_BYTES_MAX`].
    small: Vec<u8>,
    length: u64,
    /// Bytes written since the last sync.
    unsynced: u64,
    /// The checksum of each block so far.
    table: Vec<u32>,
    /// Computes the short digest by which a shard is compared with the others; `None` for a full copy.
    sketcher: Option<Sketcher>,
    /// The existing copy's change count when the fetch began.
    changes: u64,
    origin: u32,
    encoding: ShardEncoding,
}

impl StagedCopy {
    /// Begins a copy of `chunk`.
    pub(crate) fn begin(chunk: Arc<Chunk>) -> Result<Self, StoreError> {
        chunk.disk.space().ensure(CHUNK_SIZE);
        if chunk.disk.space().is_short() {
            return Err(chunk.disk.space().refusal(chunk.id()));
        }
        let number = chunk.disk.next_incoming();
        let state = chunk.lock();
        let changes = state.changes;
        let is_packable = may_be_packed(&chunk, &state);
        drop(state);
        let sketcher = chunk.sketcher();

        let mut staged = Self {
            chunk,
            number,
            data: None,
            small: Vec::new(),
            length: 0,
            unsynced: 0,
            table: Vec::new(),
            sketcher,
            changes,
            origin: 0,
            encoding: ShardEncoding::default(),
        };
        if !is_packable {
            staged.file()?;
        }
        Ok(staged)
    }

    /// Lets tokens with this origin change the copy; 0 means none. An origin tells apart two uncommitted chunks that
    /// got the same id around a restore of the masters. Only a sidecar can hold one, so the copy is not packed.
    pub(crate) fn with_origin(mut self, origin: u32) -> Result<Self, StoreError> {
        if origin != 0 {
            self.origin = origin;
            self.file()?;
        }
        Ok(self)
    }

    /// Stores with a shard how it was made.
    pub(crate) fn with_encoding(mut self, encoding: ShardEncoding) -> Self {
        self.encoding = encoding;
        self
    }

    /// Returns the staging file, creating it with the bytes received so far if necessary.
    fn file(&mut self) -> Result<Arc<dyn DiskFile>, StoreError> {
        if let Some(data) = &self.data {
            return Ok(Arc::clone(data));
        }
        let disk = &self.chunk.disk;
        let data = disk
            .disk
            .open(&disk.layout().incoming_path(self.chunk.id(), self.number, DATA), OpenMode::CreateNew);
        let data = data.map_err(|source| self.classify_error(source))?;
        self.data = Some(Arc::clone(&data));
        let written = write_around_holes(&*data, 0, &std::mem::take(&mut self.small));
        disk.space().consume(written.map_err(|source| self.classify_error(source))?);
        Ok(data)
    }

    pub(in crate::store) fn chunk(&self) -> &Arc<Chunk> {
        &self.chunk
    }

    /// Whether the copy has data and no file, so that it may become a record.
    pub(crate) fn is_in_memory(&self) -> bool {
        !self.small.is_empty()
    }

    /// Returns the content of a copy that is in memory.
    pub(in crate::store) fn content(&self, version: ChunkVersion) -> Option<Content<'_>> {
        self.is_in_memory().then_some(Content { version, bytes: &self.small, checksums: &self.table })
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

        // A sparse copy is not packed, because a record has no holes.
        let (blocks, _) = bytes.as_chunks::<{ BLOCK_SIZE as usize }>();
        let is_dense = || !blocks.iter().any(|block| is_zeros(block));
        if self.data.is_none() && end <= PACKED_BYTES_MAX as u64 && is_dense() {
            self.small.extend_from_slice(bytes);
        } else {
            let data = self.file()?;
            let written = write_around_holes(&*data, self.length, bytes);
            let written = written.map_err(|source| self.classify_error(source))?;
            self.chunk.disk.space().consume(written);
            self.unsynced += written;
            if self.unsynced >= SYNC_EVERY {
                self.unsynced = 0;
                data.sync_data().map_err(|source| self.classify_error(source))?;
            }
        }

        self.table.extend_from_slice(checksums);
        if let Some(sketcher) = &mut self.sketcher {
            sketcher.add(bytes);
        }
        self.length = end;
        Ok(())
    }

    /// Whether the copy is to be published with `version`. If the existing one stays, it is reported again.
    fn is_wanted(&self, state: &State, version: ChunkVersion, replace: bool) -> Result<bool, StoreError> {
        let chunk = &self.chunk;
        if state.phase == Phase::Gone {
            return Err(StoreError::Busy { part: chunk.id(), why: "deleted while it was fetched" });
        }
        if state.phase != Phase::Present || state.version < version {
            return Ok(true);
        }

        let replaces_copy_in_doubt = replace && state.in_doubt && state.version == version;
        if !replaces_copy_in_doubt {
            chunk.report_again(state);
            return Ok(false);
        }
        // The fetched data may lack a write that the existing copy has acknowledged meanwhile.
        if state.changes != self.changes {
            return Err(StoreError::Busy { part: chunk.id(), why: "written while it was fetched" });
        }
        Ok(true)
    }

    /// Publishes the copy as a record, or keeps an existing record that is at least as new. Returns `false` if the copy
    /// needs files instead.
    fn publish_packed(&self, version: ChunkVersion) -> Result<bool, StoreError> {
        let Some(content) = self.content(version) else { return Ok(false) };
        let chunk = &self.chunk;
        let state = chunk.lock_for_write()?;
        let is_wanted = self.is_wanted(&state, version, false)?;
        if !is_wanted && state.packed {
            return Ok(true);
        }
        if !may_be_packed(chunk, &state) {
            return Ok(false);
        }
        let mut packing = Packing { chunk, state, content };
        pack(&chunk.disk, std::slice::from_mut(&mut packing))?;
        chunk.mark_verified(&mut packing.state, None);
        Ok(true)
    }

    /// Durably publishes the copy with `version`. An existing copy that is at least as new stays instead, unless
    /// `replace` is set and it has the same version and is in doubt.
    pub(crate) fn publish(mut self, version: ChunkVersion, replace: bool) -> Result<(), StoreError> {
        debug_assert_eq!(self.table.len(), blocks(self.length), "a checksum for each block");
        if self.publish_packed(version)? {
            return Ok(());
        }
        let data = self.file()?;
        let chunk = &self.chunk;
        let disk = &self.chunk.disk;
        let meta = self.write_sidecar(version).map_err(|source| self.classify_error(source))?;

        let mut state = chunk.lock_for_write()?;
        if !self.is_wanted(&state, version, replace)? {
            return Ok(());
        }
        let was_present = state.phase == Phase::Present;
        let installed = self.install(&mut state, &*data, &*meta);
        chunk.handle_error(&mut state, installed)?;

        // Open descriptors would still refer to the replaced files.
        chunk.close(&mut state);
        state.phase = Phase::Present;
        chunk.begin_change(&mut state);
        state.version = version;
        state.interrupted = false;
        state.in_doubt = false;
        chunk.publish(&state);
        disk.damaged().unmark(chunk.id());
        disk.create_log.erase(chunk.id());
        if !was_present {
            disk.count_copy();
        }

        // This reports the copy to the leader. Its data was verified on arrival and written from the same buffer.
        chunk.mark_verified(&mut state, self.sketcher.as_ref().map(Sketcher::finish));
        Ok(())
    }

    /// Durably replaces the copy's files or record with the staged files.
    fn install(&self, state: &mut State, data: &dyn DiskFile, meta: &dyn DiskFile) -> Result<(), StoreError> {
        // Without these syncs, a power cut could leave a partial copy under the final name.
        data.sync_data().and_then(|()| meta.sync_data()).map_err(|source| self.chunk.disk_failure(source))?;
        self.move_into_place()?;
        match self.chunk.unpacker().retire_record(state) {
            Err(failure @ StoreError::Disk { .. }) => Err(failure),
            // The files win over a record that remains.
            _ => Ok(()),
        }
    }

    fn write_sidecar(&self, version: ChunkVersion) -> std::io::Result<Arc<dyn DiskFile>> {
        let chunk = &self.chunk;
        let disk = &self.chunk.disk;
        // Once the sidecar exists, the next start publishes the copy if its path is free.
        disk.change_log.record(chunk.id())?;
        let table = encode_table(&self.table);
        let path = disk.layout().incoming_path(chunk.id(), self.number, META);
        let meta = disk.disk.open(&path, OpenMode::CreateNew)?;
        meta.set_len(SIDECAR_SIZE)?;
        meta.write_all_at(&table, TABLE_OFFSET)?;
        meta.write_all_at(
            &chunk
                .files()
                .fetched_header(version, &table, self.length)
                .encode_fetched(self.origin, self.encoding),
            0,
        )?;
        Ok(meta)
    }

    fn classify_error(&self, source: std::io::Error) -> StoreError {
        self.chunk.disk.classify_staging_error(self.chunk.id(), source)
    }

    /// Moves the files into place. The old sidecar is removed first, so a crash never pairs one copy's sidecar with
    /// another's data. The next start completes the move (`recovery/scan.rs`).
    fn move_into_place(&self) -> Result<(), StoreError> {
        let chunk = &self.chunk;
        let disk = &self.chunk.disk;
        let layout = disk.layout();
        let data = layout.data_path(chunk.id());
        let meta = layout.meta_path(chunk.id());
        let directory = layout.directory(chunk.id());
        layout.sync_incoming().map_err(|source| chunk.disk_failure(source))?;
        // Log again, in case a catalogue was begun since the sidecar was written.
        disk.change_log.record(chunk.id()).map_err(chunk.io())?;
        layout.remove_if_exists(&meta).map_err(chunk.io())?;
        disk.disk.sync_dir(&directory).map_err(|source| chunk.disk_failure(source))?;
        disk.disk.rename(&layout.incoming_path(chunk.id(), self.number, DATA), &data).map_err(chunk.io())?;
        disk.disk.rename(&layout.incoming_path(chunk.id(), self.number, META), &meta).map_err(chunk.io())?;
        disk.disk.sync_dir(&directory).map_err(|source| chunk.disk_failure(source))
    }
}

/// Writes data at `from`, skipping runs of zeros so that sparse copies and patches stay sparse. Returns the number of
/// bytes written.
fn write_around_holes(file: &dyn DiskFile, from: u64, bytes: &[u8]) -> std::io::Result<u64> {
    let runs = data_runs(bytes);
    let mut written = 0;
    // Zeros at the end are not written, so the file must be extended over them.
    if runs.last().map_or(0, |last| last.end) < bytes.len() {
        file.set_len(from + bytes.len() as u64)?;
    }
    for run in runs {
        let at = from + run.start as u64;
        let data = &bytes[run];
        if data.len() < BLOCK_SIZE as usize {
            file.write_all_at(data, at)?;
        } else {
            file.write_bulk_at(data, at)?;
        }
        file.start_writeback(at, data.len() as u64);
        written += data.len() as u64;
    }
    Ok(written)
}

/// Returns the pages that have data, joined across the gaps that are too short for a hole.
fn data_runs(bytes: &[u8]) -> Vec<Range<usize>> {
    let mut runs: Vec<Range<usize>> = Vec::new();
    for (start, page) in (0..).step_by(PAGE).zip(bytes.chunks(PAGE)).filter(|(_, page)| !is_zeros(page)) {
        match runs.last_mut().filter(|last| start - last.end < HOLE_MIN) {
            Some(last) => last.end = start + page.len(),
            None => runs.push(start..start + page.len()),
        }
    }
    runs
}

pub(super) fn is_zeros(block: &[u8]) -> bool {
    static ZEROS: [u8; BLOCK_SIZE as usize] = [0; BLOCK_SIZE as usize];
    ZEROS.starts_with(block)
}

impl Drop for StagedCopy {
    fn drop(&mut self) {
        if self.data.is_none() {
            return;
        }
        for extension in [DATA, META] {
            let path = self.chunk.disk.layout().incoming_path(self.chunk.id(), self.number, extension);
            // The files are already gone if the copy was published. The next start removes any leftovers.
            drop(self.chunk.disk.layout().remove_if_exists(&path));
        }
    }
}

/// Whether a fetched copy may become a record. One that replaces files or a damaged copy does not, because a power
/// cut could bring those files back.
fn may_be_packed(chunk: &Chunk, state: &State) -> bool {
    let has_no_files = state.phase == Phase::Absent || state.phase == Phase::Present && state.packed;
    chunk.disk.packs.is_allowed() && chunk.id().is_full_copy() && has_no_files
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
