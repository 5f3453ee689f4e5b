//! A copy that is a record in a container (`store/pack.rs`): storing it, locating its data, and unpacking it.
//!
//! A record never changes. Before a change or a move to `damaged/`, the copy is *unpacked*: its bytes and
//! stored checksums are copied unverified to ordinary files, so damage stays detectable. The files are complete and
//! durable before they get their names, and the record is durably deleted before they are removed.
//! `recovery/records.rs` resolves the states in between.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use mooseng_env::DiskFile;
use mooseng_env::disk::OpenMode;
use mooseng_types::{ChunkVersion, ReplicaId};
use parking_lot::MutexGuard;

use super::files::ChunkFiles;
use super::{Chunk, Phase, State};
use crate::store::disk::ChunkDisk;
use crate::store::error::StoreError;
use crate::store::pack::{NewCopy, Record};
use crate::store::sidecar::{SIDECAR_SIZE, TABLE_OFFSET, encode_table};

/// The extensions of the files of an unpacking in `incoming/`. Startup removes such files, and never publishes them.
const STAGED: [&str; 2] = ["unpacked-data", "unpacked-meta"];
/// An upper estimate of the bytes that a record takes besides its data.
const RECORD_OVERHEAD: u64 = 512;

/// The data of a copy to pack, with verified checksums.
#[derive(Clone, Copy, Debug)]
pub(in crate::store) struct Content<'a> {
    pub(in crate::store) version: ChunkVersion,
    pub(in crate::store) bytes: &'a [u8],
    pub(in crate::store) checksums: &'a [u32],
}

/// A copy to pack, with its lock held.
pub(in crate::store) struct Packing<'a> {
    pub(in crate::store) chunk: &'a Arc<Chunk>,
    pub(in crate::store) state: MutexGuard<'a, State>,
    pub(in crate::store) content: Content<'a>,
}

/// The location of a copy's data, in a container or in its own file.
pub(super) struct Body {
    pub(super) file: Arc<dyn DiskFile>,
    /// The offset of the copy's first byte in the file.
    pub(super) base: u64,
    pub(super) length: u64,
}

/// Durably appends copies to the containers of `disk`, with one sync. After an error, those that were stored all the
/// same are present, and the others are unchanged.
pub(in crate::store) fn pack(disk: &ChunkDisk, copies: &mut [Packing<'_>]) -> Result<(), StoreError> {
    let Some(first) = copies.first().map(|copy| copy.chunk.id()) else { return Ok(()) };
    let bytes = copies.iter().map(|copy| copy.content.bytes.len() as u64 + RECORD_OVERHEAD).sum();
    disk.space().ensure(bytes);
    if disk.space().usable_bytes() < bytes {
        return Err(disk.space().refusal(first));
    }
    let new = copies.iter().map(|Packing { chunk, content, .. }| NewCopy {
        chunk: chunk.id().chunk(),
        version: content.version,
        data: Bytes::copy_from_slice(content.bytes),
        checksums: content.checksums.to_vec(),
    });
    disk.space().consume(bytes);
    let appended = disk.change_packs(first, |packs| packs.append(new.collect()));
    let is_stored = |replica: ReplicaId, version| {
        let record = || disk.usable_packs()?.get(replica.chunk());
        appended.is_ok() || record().is_some_and(|record| record.version == version)
    };
    let stored = copies.iter_mut().filter(|copy| is_stored(copy.chunk.id(), copy.content.version));
    for Packing { chunk, state, content } in stored {
        if state.phase != Phase::Present {
            disk.count_copy();
        }
        chunk.begin_change(state);
        state.phase = Phase::Present;
        state.packed = true;
        chunk.set_version(state, content.version);
    }
    appended
}

/// Durably deletes the packed ones among the copies of `disk`, with one sync per container. They must be sorted by id,
/// which is the order of locking, and distinct.
pub(in crate::store) fn delete_packed(disk: &ChunkDisk, chunks: &[Arc<Chunk>]) -> Result<(), StoreError> {
    // Readers need not finish first: they keep the container open, and its bytes do not change.
    let locked = chunks.iter().map(|chunk| (chunk, chunk.lock()));
    let packed: Vec<_> = locked.filter(|(_, state)| state.packed && state.phase == Phase::Present).collect();
    let Some(first) = packed.first().map(|&(chunk, _)| chunk) else { return Ok(()) };
    let ids: Vec<_> = packed.iter().map(|(chunk, _)| chunk.id().chunk()).collect();
    disk.change_packs(first.id(), |packs| packs.delete(&ids))?;
    disk.space().note_freeing();
    for (chunk, mut state) in packed {
        state.phase = Phase::Gone;
        state.packed = false;
        chunk.unpublish();
        disk.uncount_copy();
        disk.damaged().unmark(chunk.id());
    }
    Ok(())
}

impl Chunk {
    pub(super) fn unpacker(&self) -> Unpacker<'_> {
        Unpacker { id: self.id, disk: &self.disk, files: self.files() }
    }

    /// Locates the data of a present copy, and passes its length and checksums to `select`. Opens ordinary files
    /// without marking them as used.
    pub(super) fn body<T>(
        self: &Arc<Self>,
        state: &mut State,
        select: impl FnOnce(u64, &[u32]) -> T,
    ) -> Result<(Body, T), StoreError> {
        if state.packed {
            let Record { file, offset, length, checksums, .. } = self.unpacker().record()?;
            let length = u64::from(length);
            return Ok((Body { file, base: offset, length }, select(length, &checksums)));
        }
        let copy = self.open_unused(state)?;
        let body = Body { file: Arc::clone(&copy.data), base: 0, length: copy.length };
        Ok((body, select(copy.length, &copy.table)))
    }

    /// Whether a packed write has to create this copy. It need not if an intact copy has this version and content; any
    /// other copy is an error.
    pub(in crate::store) fn needs_packing(
        self: &Arc<Self>,
        state: &mut State,
        content: Content<'_>,
    ) -> Result<bool, StoreError> {
        let part = self.id();
        let have = state.version;
        let version = content.version;
        match self.check_present(state) {
            Err(StoreError::NotFound { .. }) => Ok(true),
            Err(error) => Err(error),
            Ok(()) if have > version => Err(StoreError::Fenced { part, have, lease: version }),
            Ok(()) if have < version => Err(StoreError::Stale { part, have, need: version }),
            Ok(()) if state.in_doubt => Err(StoreError::InDoubt { part }),
            Ok(()) => {
                let compared = self.compare(state, content);
                // Moving the copy aside has to wait for its readers; the next read or scrub finds the damage again.
                let handled = if state.readers == 0 { self.handle_error(state, compared) } else { compared };
                handled.map(|()| false)
            }
        }
    }

    /// Fails unless the stored copy is intact and has this content.
    fn compare(self: &Arc<Self>, state: &mut State, content: Content<'_>) -> Result<(), StoreError> {
        let part = self.id();
        let matches_content =
            |length, table: &[u32]| length == content.bytes.len() as u64 && table == content.checksums;
        let (body, is_same) = self.body(state, matches_content)?;
        if !is_same || state.open.as_ref().is_some_and(|copy| copy.dirty) {
            return Err(StoreError::Invalid { part, what: "a copy with other content exists" });
        }
        let mut stored = vec![0; content.bytes.len()];
        body.file.read_exact_at(&mut stored, body.base).map_err(self.io())?;
        // The stored checksums equal those of the content. If the bytes differ all the same, either the checksums
        // collide or the copy is damaged.
        if stored == content.bytes {
            Ok(())
        } else if mooseng_protocol::checksum::matches(part, 0, &stored, content.checksums) {
            Err(StoreError::Invalid { part, what: "a copy with other content exists" })
        } else {
            Err(StoreError::Broken { part, why: "a block does not match its checksum".into() })
        }
    }

    /// Moves aside a duplicate of a copy that is at least as good on another local disk.
    pub(in crate::store) fn move_duplicate_aside(&self) {
        self.disk.uncount_copy();
        match self.unpacker().unpack(&mut self.lock()) {
            Ok(()) => self.disk.move_duplicate_aside(self.id()),
            Err(StoreError::Disk { source, .. }) => self.disk.fail(&source),
            Err(error) => {
                tracing::warn!(%error, "failed to move a packed duplicate aside; the next start tries again");
            }
        }
    }
}

/// Reads a copy's record, unpacks it into files, and deletes it. The caller holds the copy's lock.
pub(super) struct Unpacker<'a> {
    id: ReplicaId,
    disk: &'a ChunkDisk,
    files: ChunkFiles<'a>,
}

impl Unpacker<'_> {
    /// Returns the record of a packed copy. It keeps the container's space in use, so it is never cached.
    fn record(&self) -> Result<Record, StoreError> {
        let removed = || self.files.disk_failure(io::Error::other("the disk has been removed"));
        let record =
            self.disk.packs.get().ok_or_else(removed)?.record(self.id.chunk()).map_err(self.files.io())?;
        record.ok_or_else(|| StoreError::Broken { part: self.id, why: "its record is missing".into() })
    }

    /// Reads the bytes and the stored checksums of a packed copy, without verifying them.
    pub(super) fn read_record(&self) -> Result<NewCopy, StoreError> {
        let Record { file, offset, length, version, checksums } = self.record()?;
        let mut data = vec![0; length as usize];
        file.read_exact_at(&mut data, offset).map_err(self.files.io())?;
        Ok(NewCopy { chunk: self.id.chunk(), version, data: data.into(), checksums })
    }

    /// Durably turns a packed copy into clean ordinary files. For a copy that already has files, it only deletes a
    /// record that an earlier failure has left.
    pub(super) fn unpack(&self, state: &mut State) -> Result<(), StoreError> {
        if !state.packed {
            return self.drop_record(state);
        }
        let disk = self.disk;
        let id = self.id;
        let record = self.read_record()?;
        let bytes = record.data.len() as u64 + SIDECAR_SIZE;
        if !disk.has_space_to_unpack(bytes) {
            return Err(disk.space().refusal(id));
        }
        let number = disk.next_incoming();
        let staged = STAGED.map(|extension| disk.layout().incoming_path(id, number, extension));
        if let Err(error) = self.write_files(&staged, &record) {
            // Best effort: what is left over is found at the next start.
            let paths = staged.into_iter().chain([disk.layout().meta_path(id), disk.layout().data_path(id)]);
            for path in paths {
                drop(disk.layout().remove_if_exists(&path));
            }
            return Err(error);
        }
        disk.space().consume(bytes);
        disk.packs.unpacked.add(1);
        self.retire_record(state)
    }

    fn write_files(
        &self,
        [data_path, meta_path]: &[std::path::PathBuf; 2],
        record: &NewCopy,
    ) -> Result<(), StoreError> {
        let disk = self.disk;
        let home = self.disk.layout().paths(self.id);
        let staging = |source| disk.classify_staging_error(self.id, source);
        let failure = |source| self.files.disk_failure(source);
        let table = encode_table(&record.checksums);
        let header = self.files.fetched_header(record.version, &table, record.data.len() as u64);
        let data = disk.disk.open(data_path, OpenMode::CreateNew).map_err(staging)?;
        let meta = disk.disk.open(meta_path, OpenMode::CreateNew).map_err(staging)?;
        data.write_all_at(&record.data, 0)
            .and_then(|()| meta.set_len(SIDECAR_SIZE))
            .and_then(|()| meta.write_all_at(&table, TABLE_OFFSET))
            .and_then(|()| meta.write_all_at(&header.encode(), 0))
            .map_err(staging)?;
        data.sync_data().and_then(|()| meta.sync_data()).map_err(failure)?;
        disk.change_log.record(self.id).map_err(staging)?;
        // A crash must not pair the new data with a sidecar that a failed operation has left.
        match disk.disk.remove(&home.meta) {
            Ok(()) => disk.disk.sync_dir(&home.directory).map_err(failure)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(staging(error)),
        }
        disk.disk.rename(data_path, &home.data).map_err(staging)?;
        disk.disk.rename(meta_path, &home.meta).map_err(staging)?;
        disk.disk.sync_dir(&home.directory).map_err(failure)
    }

    /// Switches to the copy's durable files, and deletes its record if it has one. The switch holds after an error too,
    /// because a failed deletion may already have made the record unreadable.
    pub(super) fn retire_record(&self, state: &mut State) -> Result<(), StoreError> {
        state.record_remains |= state.packed;
        state.packed = false;
        self.drop_record(state)
    }

    /// Durably deletes the copy's record, if it has one.
    pub(super) fn drop_record(&self, state: &mut State) -> Result<(), StoreError> {
        if state.packed || state.record_remains {
            self.disk.change_packs(self.id, |packs| packs.delete(&[self.id.chunk()]))?;
            state.packed = false;
            state.record_remains = false;
        }
        Ok(())
    }

    /// Unpacks a damaged copy, so that its intact blocks can be salvaged. Without space it stays packed, because it may
    /// have the last of them.
    pub(super) fn unpack_damaged(&self, state: &mut State) -> Result<(), StoreError> {
        match self.unpack(state) {
            Err(StoreError::Broken { .. }) => {
                // The record is missing, so nothing can be salvaged. This creates an empty data file, which is then
                // moved to `damaged/` and keeps the copy broken across restarts.
                let marker = self.files.open_data(OpenMode::CreateNew);
                marker.map_err(self.files.io())?;
                self.drop_record(state)
            }
            unpacked => unpacked,
        }
    }

    /// Unpacks a surplus copy, so that it can be kept as files. Returns `false` if it was deleted instead for lack of
    /// space, as a quarantined copy would be at once.
    pub(super) fn unpack_or_delete(&self, state: &mut State) -> Result<bool, StoreError> {
        match self.unpack(state) {
            Err(StoreError::NoSpace { .. }) if state.packed => {
                self.drop_record(state)?;
                tracing::warn!(copy = %self.id, disk = %self.disk.root().display(), "low free space on the disk; deleted a surplus copy without quarantine");
                Ok(false)
            }
            unpacked => unpacked.map(|()| true),
        }
    }
}
