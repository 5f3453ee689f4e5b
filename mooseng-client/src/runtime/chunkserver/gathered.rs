//! Sends several pieces along a chain in one request, without copying them. Both calls need format version 19.

use std::io::IoSlice;

use mooseng_types::ChunkId;

use super::{ChunkClient, SYNC_TIMEOUT, WRITE_TIMEOUT};
use crate::pure::chunk::{Fault, Grant};
use crate::runtime::messages::{WriteOptions, gathered};

impl ChunkClient {
    /// Creates small chunks of a reservation, durable on every server of its chain. The caller keeps to
    /// `RESERVED_CHUNKS_MAX` chunks and `PACKED_BYTES_MAX` bytes. After a fault, any server may have any of them.
    pub(crate) fn write_packed(&self, reservation: &Grant, chunks: &[(ChunkId, &[u8])]) -> Result<(), Fault> {
        let payload: Vec<_> = chunks.iter().map(|(_, data)| IoSlice::new(data)).collect();
        self.chain_call(reservation, &gathered::write_packed(reservation, chunks), &payload, SYNC_TIMEOUT)
    }

    /// Writes ascending extents of one chunk on every server of the chain. The caller keeps to `EXTENTS_MAX` extents and
    /// `EXTENTS_BYTES_MAX` bytes.
    pub(crate) fn write_extents(
        &self,
        grant: &Grant,
        extents: &[(u64, &[u8])],
        how: WriteOptions,
    ) -> Result<(), Fault> {
        let payload: Vec<_> = extents.iter().map(|(_, data)| IoSlice::new(data)).collect();
        let timeout = if how.sync { SYNC_TIMEOUT } else { WRITE_TIMEOUT };
        self.chain_call(grant, &gathered::write_extents(grant, extents, how), &payload, timeout)
    }
}
