//! Reads the intact blocks of replicas that were moved aside as damaged.
//!
//! One bad block takes a whole replica out of use, but its other blocks may be the last ones left. They stay readable, each verified
//! against the stored checksum, so that clients and repair can combine replicas that are damaged in different blocks.

use std::io;
use std::sync::Arc;

use mooseng_env::BufferPool;
use mooseng_env::disk::OpenMode;
use mooseng_protocol::checksum;
use mooseng_types::{BLOCK_SIZE, ReplicaId};

use super::Store;
use super::chunk::read::{ReadBytes, ReadRequest, ReadResult};
use super::chunk::{Chunk, Phase};
use super::disk::ChunkDisk;
use super::disk::damaged::Salvageable;
use super::error::StoreError;
use super::name::{DATA, META};
use super::sidecar::TABLE_OFFSET;
use crate::copy_events::CopyEvent;

impl Store {
    /// The damaged replica of `replica` that can be read block by block, unless this server has a good one.
    pub(crate) fn salvageable(&self, replica: ReplicaId) -> Option<Salvageable> {
        let (_, damaged_copy) = self.find_salvageable(replica)?;
        let has_good_copy = self.find(replica).is_some_and(|chunk| chunk.published().is_some());
        if has_good_copy { None } else { Some(damaged_copy) }
    }

    /// All such replicas, for a full report.
    pub(crate) fn list_salvageable(&self) -> Vec<(ReplicaId, Salvageable)> {
        let broken = self.disks().iter().flat_map(|disk| disk.damaged().list());
        broken.filter_map(|replica| Some((replica, self.salvageable(replica)?))).collect()
    }

    fn find_salvageable(&self, replica: ReplicaId) -> Option<(&ChunkDisk, Salvageable)> {
        let disks = self.disks().iter().filter(|disk| !disk.failed());
        let found = disks.filter_map(|disk| Some((&**disk, disk.damaged().salvageable(replica)?)));
        found.max_by_key(|(_, damaged_copy)| damaged_copy.version)
    }

    /// Reads whole blocks of the damaged replica for which `chunk` stands. Fails with [`StoreError::Broken`] if any of them is bad;
    /// returns `None` if the replica is not salvageable or has the wrong version.
    pub(crate) fn read_salvaged(
        &self,
        chunk: &Chunk,
        request: &ReadRequest,
        buffers: &Arc<BufferPool>,
    ) -> Option<Result<ReadResult, StoreError>> {
        let replica = chunk.id();
        let (disk, damaged_copy) = self.find_salvageable(replica)?;
        request
            .check_range(replica)
            .and_then(|()| request.check_version(replica, damaged_copy.version))
            .ok()?;
        let (is_new_damage, why) = match read_blocks(disk, replica, &damaged_copy, request, buffers) {
            Ok(Ok(result)) => return Some(Ok(result)),
            Ok(Err(block)) => {
                let why = format!("block {block} does not match its checksum");
                (disk.damaged().record_bad_block(replica, block), why)
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                (disk.damaged().mark_unsalvageable(replica), "one of its files is missing".to_owned())
            }
            Err(error) => return Some(Err(disk.classify_staging_error(replica, error))),
        };
        // The event `Lost` is recorded under the chunk's lock. Otherwise it could follow the report of a repaired
        // replica, and the masters would count that one as lost.
        let state = chunk.lock();
        if state.phase != Phase::Broken {
            return Some(Err(StoreError::Busy {
                part: replica,
                why: "the damaged replica has just been replaced",
            }));
        }
        if is_new_damage {
            disk.events.record(replica, CopyEvent::Lost);
        }
        Some(Err(StoreError::Broken { part: replica, why }))
    }
}

/// Reads and verifies blocks. The inner error is the first bad block; a truncated checksum counts as bad.
/// Bytes beyond the end of the file are tried as zeros, because release 0.2.0 left out the final hole of some shards.
fn read_blocks(
    disk: &ChunkDisk,
    replica: ReplicaId,
    damaged_copy: &Salvageable,
    request: &ReadRequest,
    buffers: &Arc<BufferPool>,
) -> io::Result<Result<ReadResult, u32>> {
    let version = damaged_copy.version;
    let copy_length = damaged_copy.length;
    let result = |offset, checksums, bytes| ReadResult { version, copy_length, offset, checksums, bytes };
    let from = request.offset.min(copy_length);
    let to = (request.offset + request.length).min(copy_length);
    if from >= to {
        return Ok(Ok(result(from, Vec::new(), ReadBytes::Nothing)));
    }
    let open =
        |extension| disk.disk.open(&disk.damaged().path_of(replica, damaged_copy, extension), OpenMode::Read);
    let data = open(DATA)?;
    let meta = open(META)?;
    let start = from / BLOCK_SIZE * BLOCK_SIZE;
    let end = to.next_multiple_of(BLOCK_SIZE).min(copy_length);
    let mut buffer = buffers.take((end - start) as usize);
    let mut checksums = Vec::new();
    let file_length = data.len()?;
    for (block, bytes) in ((start / BLOCK_SIZE) as u32..).zip(buffer.chunks_mut(BLOCK_SIZE as usize)) {
        let mut stored = [0; 4];
        let offset = u64::from(block) * BLOCK_SIZE;
        let (stored_bytes, hole) =
            bytes.split_at_mut(bytes.len().min(file_length.saturating_sub(offset) as usize));
        hole.fill(0);
        let read = data.read_exact_at(stored_bytes, offset);
        match read.and_then(|()| meta.read_exact_at(&mut stored, TABLE_OFFSET + 4 * u64::from(block))) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(Err(block)),
            read => read?,
        }
        let stored = u32::from_le_bytes(stored);
        if checksum::of_section(replica, block, bytes) != stored {
            return Ok(Err(block));
        }
        checksums.push(stored);
    }
    let length = buffer.len();
    Ok(Ok(result(start, checksums, ReadBytes::Memory { buffer, from: 0, length })))
}
