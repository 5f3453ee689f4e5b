//! The chunkserver requests of the fake cluster.

use super::*;

impl State {
    pub(super) fn chunk_request(
        &mut self,
        id: u32,
        frame: &Frame,
        payload: &[u8],
        back: &mut Vec<u8>,
    ) -> CallResult {
        match frame.header.kind {
            pb::WriteChunkRequest::KIND => {
                let request: pb::WriteChunkRequest = decode_request(frame);
                let chunk = ReplicaId::full_copy(ChunkId::from_raw(request.chunk));
                let offset = request.offset.into();
                assert!(checksum::matches(chunk, offset, payload, &request.checksums));
                self.along_chain(id, &request.chain, |server| {
                    let copy = server.adopt(request.chunk, request.version)?;
                    let end = request.offset as usize + payload.len();
                    set_length(copy, copy.len().max(end));
                    copy[request.offset as usize..end].copy_from_slice(payload);
                    if request.sync {
                        server.synced.insert(request.chunk);
                    } else {
                        server.synced.remove(&request.chunk);
                    }
                    Ok(())
                })?;
                reply(&pb::WriteChunkReply {})
            }
            pb::SyncChunkRequest::KIND => {
                let request: pb::SyncChunkRequest = decode_request(frame);
                self.along_chain(id, &request.chain, |server| {
                    server.adopt(request.chunk, request.version)?;
                    server.synced.insert(request.chunk);
                    Ok(())
                })?;
                reply(&pb::SyncChunkReply {})
            }
            pb::TruncateChunkRequest::KIND => {
                let request: pb::TruncateChunkRequest = decode_request(frame);
                self.along_chain(id, &request.chain, |server| {
                    set_length(server.adopt(request.chunk, request.version)?, request.length as usize);
                    Ok(())
                })?;
                reply(&pb::TruncateChunkReply {})
            }
            _ => self.read(id, &decode_request(frame), back),
        }
    }

    fn along_chain(
        &mut self,
        first: u32,
        behind: &[pb::ServerAddress],
        mut act: impl FnMut(&mut Server) -> Result<(), ChunkCause>,
    ) -> Result<(), CallError> {
        for id in std::iter::once(first).chain(behind.iter().map(|server| server.server)) {
            let server = self.servers.get_mut(&id).unwrap();
            let outcome = match (server.broken, server.full) {
                (true, _) => Err(ChunkCause::DiskFailed),
                (_, true) => Err(ChunkCause::Full),
                _ => act(server),
            };
            outcome.map_err(|cause| CallError::Chunk {
                server: (id != first).then_some(ServerId::from_raw(id)),
                cause,
                message: String::new(),
            })?;
        }
        Ok(())
    }

    fn read(&mut self, id: u32, request: &pb::ReadChunkRequest, back: &mut Vec<u8>) -> CallResult {
        let server = &self.servers[&id];
        if server.broken {
            return Err(fault(ChunkCause::DiskFailed));
        }
        let (version, copy) = server.copies.get(&request.chunk).ok_or_else(|| fault(ChunkCause::NoCopy))?;
        if *version < request.version {
            return Err(fault(ChunkCause::Stale));
        }
        let block = BLOCK_SIZE as usize;
        let from = (request.offset as usize / block * block).min(copy.len());
        let to = ((request.offset + request.length) as usize).next_multiple_of(block).min(copy.len());
        back.extend_from_slice(&copy[from..to]);
        let checksums =
            checksum::of_range(ReplicaId::full_copy(ChunkId::from_raw(request.chunk)), from as u64, back);
        if server.damaged
            && let Some(byte) = back.first_mut()
        {
            *byte ^= 1;
        }
        reply(&pb::ReadChunkReply {
            version: *version,
            copy_length: copy.len() as u32,
            offset: from as u32,
            checksums,
        })
    }
}

/// Unoptimised, `Vec::resize` takes seconds to fill a chunk, during which no fake server replies.
fn set_length(copy: &mut Vec<u8>, length: usize) {
    let mut resized = vec![0; length];
    let kept = length.min(copy.len());
    resized[..kept].copy_from_slice(&copy[..kept]);
    *copy = resized;
}

impl Server {
    fn adopt(&mut self, chunk: u64, version: u32) -> Result<&mut Vec<u8>, ChunkCause> {
        let (mine, copy) = self.copies.entry(chunk).or_default();
        if *mine > version {
            return Err(ChunkCause::Fenced);
        }
        *mine = version;
        Ok(copy)
    }
}
