//! The master's requests about file data in the fake cluster.

use super::*;

impl State {
    fn addresses(&self, servers: &[u32]) -> Vec<pb::ServerAddress> {
        let address = |server: &u32| self.servers[server].address.clone();
        servers
            .iter()
            .map(|server| pb::ServerAddress {
                server: *server,
                address: address(server),
                region: String::new(),
            })
            .collect()
    }

    pub(super) fn locate(&mut self, request: &pb::LocateRequest) -> CallResult {
        let node = self.node(request.inode)?;
        let (attr, inline) = (node.attr, node.inline.clone().map(Into::into));
        let wanted = request.first_index..request.first_index + request.count;
        let chunks: Vec<_> =
            node.chunks.range(wanted).map(|(index, chunk)| (*index, chunk.clone())).collect();
        let chunks = chunks
            .into_iter()
            .filter(|(_, chunk)| chunk.committed)
            .map(|(index, chunk)| pb::ChunkLocation {
                below: None,
                index,
                chunk: chunk.id,
                version: chunk.version,
                valid_length: chunk.valid_length,
                servers: self.addresses(&chunk.servers),
                token: Bytes::new(),
                nearest: 0,
                differs: false,
                data_parts: 0,
            })
            .collect();
        reply(&pb::LocateReply { attr: Some(attr), inline, chunks })
    }

    pub(super) fn grant(&mut self, request: &pb::GrantWriteRequest) -> CallResult {
        let session = request.meta.as_ref().unwrap().session;
        self.granted.push(request.failed_servers.clone());
        let all: Vec<u32> = self.servers.keys().copied().collect();
        let id = self.id();
        let node = self.node(request.inode)?;
        let inline = node.inline.clone().map(Into::into);
        let fresh = !node.chunks.contains_key(&request.index);
        let chunk =
            node.chunks.entry(request.index).or_insert(Chunk { id, servers: all, ..Chunk::default() });
        if chunk.lease.is_some_and(|holder| holder != session) {
            return Err(FsError::LeaseHeld.into());
        }
        // The last server is never excluded.
        if chunk.servers.iter().any(|server| !request.failed_servers.contains(server)) {
            chunk.servers.retain(|server| !request.failed_servers.contains(server));
        }
        chunk.version += 1;
        chunk.lease = Some(session);
        let chunk = chunk.clone();
        reply(&pb::GrantWriteReply {
            chunk: chunk.id,
            version: chunk.version,
            servers: self.addresses(&chunk.servers),
            valid_length: chunk.valid_length,
            inline,
            token: Bytes::new(),
            fresh,
            attr: None,
            ..Default::default()
        })
    }

    pub(super) fn commit(&mut self, request: &pb::CommitWriteRequest) -> CallResult {
        let session = request.meta.as_ref().unwrap().session;
        let node = self.node(request.inode)?;
        for committed in &request.chunks {
            let chunk = node.chunks.get_mut(&committed.index).ok_or(FsError::LeaseLost)?;
            if chunk.lease != Some(session) || chunk.version != committed.version {
                return Err(FsError::LeaseLost.into());
            }
            chunk.committed = true;
            let inside = request.size_at_least.saturating_sub(u64::from(committed.index) * CHUNK_SIZE);
            chunk.valid_length = chunk.valid_length.max(inside.min(CHUNK_SIZE) as u32);
            if committed.release {
                chunk.lease = None;
            }
            node.inline = None;
        }
        node.attr.size = node.attr.size.max(request.size_at_least);
        self.changed(request.inode)
    }

    pub(super) fn write_inline(&mut self, request: &pb::WriteInlineRequest) -> CallResult {
        let node = self.node(request.inode)?;
        let offset = if request.append { node.attr.size as usize } else { request.offset as usize };
        let end = offset + request.data.len();
        if !node.chunks.is_empty() || end as u64 > INLINE_MAX {
            return Err(FsError::Invalid.into());
        }
        let content = node.inline.get_or_insert_default();
        content.resize(content.len().max(end), 0);
        content[offset..end].copy_from_slice(&request.data);
        node.attr.size = content.len() as u64;
        self.changed(request.inode)
    }
}
