//! Reconciles a chunk: the copy that the masters chose among possibly differing ones becomes authoritative.

use std::sync::Arc;
use std::time::Duration;

use mooseng_env::BufferPool;
use mooseng_env::disk::READ_MAX;
use mooseng_types::allocation::blocks_touching;
use mooseng_types::{BLOCK_SIZE, ByteRanges, ChunkVersion};

use super::read::{ReadBytes, ReadRequest};
use super::staging::is_zeros;
use super::{Chunk, State};
use crate::copy_events::CopyEvent;
use crate::store::error::StoreError;
use crate::store::sidecar::HeaderFlags;

impl Chunk {
    /// Adopts a version that the masters gave only to this copy, fencing all earlier writers and accepting any lost
    /// data. Reports the copy to the leader, also if it is already as new.
    pub(crate) fn reconcile(
        self: &Arc<Self>,
        now: Duration,
        version: ChunkVersion,
    ) -> Result<(), StoreError> {
        let mut state = self.lock_for_write()?;
        let done = self.reconcile_locked(&mut state, now, version);
        self.handle_error(&mut state, done)
    }

    /// Returns the blocks of `holes` in which the copy has only zeros. It reads them instead of comparing checksums,
    /// because other data can have the checksum of zeros.
    pub(crate) fn find_zeros(
        self: &Arc<Self>,
        now: Duration,
        version: ChunkVersion,
        holes: &ByteRanges,
    ) -> Result<ByteRanges, StoreError> {
        let buffers = BufferPool::new(0);
        let blocks: ByteRanges = holes.iter().cloned().map(blocks_touching).collect();
        let mut zeros = blocks.clone();
        for range in blocks {
            for start in range.clone().step_by(READ_MAX as usize) {
                let request = ReadRequest {
                    oldest: version,
                    offset: start.into(),
                    length: READ_MAX.min((range.end - start).into()),
                    verify: true,
                    intact: true,
                    not_in_doubt: true,
                };
                match self.read(now, &request, &buffers)?.bytes {
                    ReadBytes::Memory { buffer, from, length } => {
                        remove_data(&mut zeros, start, &buffer[from..from + length]);
                    }
                    // The copy ends before this range.
                    ReadBytes::Nothing => break,
                    ReadBytes::File(_) => unreachable!("a verified read passes through memory"),
                }
            }
        }
        Ok(zeros)
    }

    fn reconcile_locked(
        self: &Arc<Self>,
        state: &mut State,
        now: Duration,
        version: ChunkVersion,
    ) -> Result<(), StoreError> {
        self.check_present(state)?;
        if state.version >= version {
            self.report_again(state);
            return Ok(());
        }
        self.opened(state, now)?;
        self.begin_change(state);
        let flags = HeaderFlags { version, interrupted: false, in_doubt: false };
        let Some(copy) = state.open.as_mut() else { return Err(StoreError::NotFound { part: self.id() }) };
        // Make the copy clean before reporting: a crash would leave a dirty copy in doubt, and the others may be stale
        // by then.
        self.files().sync_data_file(copy)?;
        self.files().store_clean(copy, flags)?;
        state.in_doubt = false;
        self.set_version(state, version);
        self.disk.events.record(self.id(), CopyEvent::Present { version, in_doubt: false, verified: false });
        Ok(())
    }
}

/// Removes from `zeros` the blocks of `bytes` that hold data. They begin at the offset `start` of the chunk.
fn remove_data(zeros: &mut ByteRanges, start: u32, bytes: &[u8]) {
    let mut offset = start;
    for block in bytes.chunks(BLOCK_SIZE as usize) {
        let end = offset + BLOCK_SIZE as u32;
        if !is_zeros(block) {
            zeros.remove(offset..end);
        }
        offset = end;
    }
}
