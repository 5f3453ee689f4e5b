//! Creates and opens copies, and switches them between clean and dirty.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mooseng_env::{DiskFile, disk::OpenMode};
use mooseng_protocol::checksum;
use mooseng_types::{BLOCK_SIZE, BLOCKS_PER_CHUNK, CHUNK_SIZE, ChunkVersion};

use super::overwrite::VerifiedBlocks;
use super::running_checksums;
use super::{Chunk, OpenCopy, Phase, State, blocks};
use crate::copy_events::CopyEvent;
use crate::store::error::StoreError;
use crate::store::sidecar::{self, HEADER_SIZE, HeaderFlags, TABLE_OFFSET, decode_table};
use mooseng_env::disk::CacheBypass;

impl State {
    pub(in crate::store) fn flags(&self) -> HeaderFlags {
        HeaderFlags { version: self.version, interrupted: self.interrupted, in_doubt: self.in_doubt }
    }
}

impl OpenCopy {
    fn new(data: Arc<dyn DiskFile>, length: u64, dirty: bool, now: Duration) -> Self {
        Self {
            data,
            length,
            table: Vec::with_capacity(blocks(length)),
            dirty,
            is_sealed: false,
            // A dirty copy begins with one unsynced change, so that the first sync is not skipped.
            changes: u64::from(dirty),
            synced: 0,
            last_write: now,
            writeback_range: 0..0,
            read_end: 0,
            past_cache: CacheBypass::default(),
            verified: VerifiedBlocks::default(),
            sidecar: None,
        }
    }
}

impl Chunk {
    /// Returns the open copy, unpacking and opening it if necessary.
    pub(in crate::store) fn opened<'a>(
        self: &Arc<Self>,
        state: &'a mut State,
        now: Duration,
    ) -> Result<&'a mut OpenCopy, StoreError> {
        self.touch(now);
        self.open_unused(state)
    }

    /// Opens the copy without marking it as used, so that it stays first in line to be closed.
    pub(super) fn open_unused<'a>(
        self: &Arc<Self>,
        state: &'a mut State,
    ) -> Result<&'a mut OpenCopy, StoreError> {
        if state.open.is_none() {
            if state.packed {
                self.unpacker().unpack(state)?;
            }
            let listed = state.version;
            self.load(state)?;
            self.open_copies.opened(self);
            if state.version != listed {
                // The caller has checked its request against the catalogue's wrong version.
                return Err(StoreError::Stale { part: self.id(), have: state.version, need: listed });
            }
        }
        state.open.as_deref_mut().ok_or(StoreError::NotFound { part: self.id() })
    }

    /// Opens the files. With a dirty header the stored checksums are invalid and are recomputed. With a clean header
    /// they must be valid; otherwise the copy is damaged, since its data cannot be verified.
    pub(in crate::store) fn load(&self, state: &mut State) -> Result<(), StoreError> {
        let broken = |why: String| StoreError::Broken { part: self.id(), why };
        let meta = self.files().open_sidecar(OpenMode::Read).map_err(self.io())?;
        let mut sector = [0; HEADER_SIZE];
        let header =
            self.disk.read_header_into(self.id(), &*meta, &mut sector).map_err(self.io())?.map_err(broken)?;
        if let origin @ 1.. = sidecar::origin(&sector) {
            self.origin.store(origin, Ordering::Relaxed);
        }
        if state.untouched {
            meta.sync_data().map_err(|source| self.disk_failure(source))?;
            state.untouched = false;
        }
        if header.version != state.version {
            // The catalogue was wrong; the sidecar is authoritative.
            tracing::error!(copy = %self.id(), listed = %state.version, is = %header.version, "a copy's version differs from the catalogue; using the sidecar's");
            self.set_version(state, header.version);
            self.report_again(state);
        }
        let data = self.files().open_data(OpenMode::Write).map_err(self.io())?;
        let length = data.len().map_err(self.io())?;
        if length > CHUNK_SIZE {
            return Err(broken(format!("the data file has {length} bytes, more than a chunk")));
        }
        if !header.dirty && length != u64::from(header.length) {
            let why = format!("the data file has {length} bytes, the sidecar says {}", header.length);
            return Err(broken(why));
        }
        let mut copy = OpenCopy::new(data, length, header.dirty, Duration::ZERO);
        copy.is_sealed = sidecar::is_sealed(&sector);
        if header.dirty {
            self.recover(&mut copy, state, &*meta)?;
        } else {
            let mut table = vec![0; 4 * blocks(length)];
            meta.read_exact_at(&mut table, TABLE_OFFSET).map_err(self.io())?;
            if crc32c::crc32c(&table) != header.table_crc {
                return Err(broken("its table of checksums is damaged".into()));
            }
            copy.table.extend(decode_table(&table));
        }
        state.open = Some(Box::new(copy));
        Ok(())
    }

    /// Recomputes and stores the checksums of a dirty copy.
    ///
    /// No further check is possible. The blocks written since the table was stored are unknown, so a mismatching block
    /// may be new, torn or corrupt. Synced data is intact if the disk honours syncs; the *in doubt* mark covers the
    /// rest and any damage since.
    ///
    /// Each write also leaves its checksums in the sidecar, without a sync. If the kernel kept all writes, these
    /// *running checksums* must match. They do not if the kill cut a write short or the disk damaged data.
    fn recover(&self, copy: &mut OpenCopy, state: &mut State, meta: &dyn DiskFile) -> Result<(), StoreError> {
        let mut block = vec![0; BLOCK_SIZE as usize];
        for index in 0..blocks(copy.length) {
            let length = self.files().read_block(copy, index, &mut block)?;
            copy.table.push(checksum::of_section(self.id(), index as u32, &block[..length]));
        }
        copy.data.sync_data().map_err(|source| self.disk_failure(source))?;
        copy.synced = copy.changes;
        if !state.interrupted && !running_checksums::matches(meta, &copy.table) {
            state.interrupted = true;
            state.in_doubt = true;
            self.publish(state);
            // Store the marks first: once the new checksums are stored, nothing else shows the mismatch.
            self.files().store_dirty(state.flags())?;
        }
        match self.files().store_clean(copy, state.flags()) {
            // The copy stays dirty on a full disk. Its data is there and synced, and can be read.
            Err(StoreError::NoSpace { .. }) if state.interrupted => self.disk.flag_unrecorded_loss(),
            Err(StoreError::NoSpace { .. }) => {}
            stored => stored?,
        }
        tracing::info!(copy = %self.id(), length = copy.length, in_doubt = state.in_doubt, "copy recovered");
        Ok(())
    }

    /// Creates the files of a new, dirty copy. Its existence is durable before the first write is acknowledged;
    /// otherwise, after a power cut, the next write under the same lease would recreate it without that data.
    pub(in crate::store) fn create(
        self: &Arc<Self>,
        state: &mut State,
        version: ChunkVersion,
        now: Duration,
    ) -> Result<(), StoreError> {
        // `Gone` stays if any step fails. The store then drops this entry, and the next attempt chooses a disk again.
        state.phase = Phase::Gone;
        if self.disk.space().bytes_for_new_copies() == 0 {
            return Err(self.disk.space().refusal(self.id()));
        }
        let (data, meta) = self
            .files()
            .create_files(version)
            .map_err(|source| self.files().creation_failed(state, source))?;
        let is_logged =
            self.disk.create_log.record(self.id(), version).map_err(|source| self.disk_failure(source))?;
        // The log had no space for a create-intent record, so the sidecar and the names are synced instead.
        if !is_logged {
            meta.sync_data()
                .and_then(|()| self.disk.disk.sync_dir(&self.disk.layout().directory(self.id())))
                .map_err(|source| self.disk_failure(source))?;
        }

        state.phase = Phase::Present;
        let mut copy = OpenCopy::new(data, 0, true, now);
        copy.sidecar = Some(meta);
        copy.table.reserve(BLOCKS_PER_CHUNK as usize);
        state.open = Some(Box::new(copy));
        self.set_version(state, version);
        self.touch(now);
        self.disk.count_copy();
        self.open_copies.opened(self);
        Ok(())
    }

    /// Prepares the copy for a change under the lease of `version`: the on-disk header is dirty and has that version
    /// before any data changes.
    pub(super) fn make_dirty(&self, state: &mut State, version: ChunkVersion) -> Result<(), StoreError> {
        debug_assert_eq!(state.readers, 0, "a copy does not change while it is read");
        self.begin_change(state);
        let adopts_version = state.version != version;
        let flags = HeaderFlags { version, interrupted: false, in_doubt: state.in_doubt };
        let Some(copy) = state.open.as_mut() else { return Err(StoreError::NotFound { part: self.id() }) };
        // The sidecar stays open from when its header is marked dirty, so an open one shows that this has been done.
        if copy.sidecar.is_some() && !adopts_version {
            return Ok(());
        }
        copy.sidecar = Some(self.files().store_dirty(flags)?);
        copy.dirty = true;
        // A seal stops only the lease of its own version.
        copy.is_sealed &= !adopts_version;
        self.set_version(state, version);
        Ok(())
    }

    /// Durably clears the in-doubt mark of a dirty copy and reports that to the masters.
    pub(super) fn clear_in_doubt(&self, state: &mut State) -> Result<(), StoreError> {
        if state.in_doubt {
            self.files().store_dirty(HeaderFlags { in_doubt: false, ..state.flags() })?;
            state.in_doubt = false;
            self.publish(state);
            let event = CopyEvent::Present { version: state.version, in_doubt: false, verified: false };
            self.disk.events.record(self.id(), event);
        }
        Ok(())
    }
}
