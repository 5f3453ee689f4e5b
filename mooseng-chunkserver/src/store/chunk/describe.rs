//! Returns what masters may lack about a copy after their metadata was restored: its length, and a shard's encoding.

use std::sync::Arc;

use mooseng_env::disk::OpenMode;
use mooseng_protocol::pb;
use mooseng_types::ChunkVersion;

use super::Chunk;
use crate::store::error::StoreError;
use crate::store::sidecar::{self, HEADER_SIZE};

impl Chunk {
    /// Returns the copy's version, its length in bytes, and whether it is in doubt.
    pub(crate) fn measure(self: &Arc<Self>) -> Result<(ChunkVersion, u64, bool), StoreError> {
        let mut state = self.lock_for_read();
        self.check_present(&state)?;
        let length = self.body(&mut state, |length, _| length).map(|(_, length)| length);
        self.handle_error(&mut state, length).map(|length| (state.version, length, state.in_doubt))
    }

    /// Reads a shard's encoding from its sidecar.
    pub(crate) fn describe(&self) -> Result<pb::DescribedShard, StoreError> {
        let id = self.id();
        let mut state = self.lock_for_read();
        self.check_present(&state)?;
        let read = || {
            let meta = self.files().open_sidecar(OpenMode::Read).map_err(self.io())?;
            let mut sector = [0; HEADER_SIZE];
            let header = self.disk.read_header_into(id, &*meta, &mut sector).map_err(self.io())?;
            Ok(pb::DescribedShard {
                chunk: id.chunk().raw(),
                index: id.index().into(),
                version: header.map_err(|why| StoreError::Broken { part: id, why })?.version.raw(),
                encoding: Some(sidecar::encoding(&sector)),
            })
        };
        self.handle_error(&mut state, read())
    }
}
