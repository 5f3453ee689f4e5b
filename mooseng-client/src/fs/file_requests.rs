//! Relays a [`FileRequest`] to the leader. The masters trust the mount, so the caller's identity is checked here.

use mooseng_protocol::pb;
use mooseng_types::{FsError, InodeId};
use prost::Message as _;

use super::Client;
use crate::file_request::{ERROR, FORBIDDEN, FileRequest, REPLY, VALUE_MAX};
use crate::{ClientError, Result};

/// Chunks per page. A page of erasure-coded chunks may be shorter, to fit an attribute.
const PAGE: u32 = 256;

impl Client {
    /// Returns the value of the request's attribute. Changes nothing.
    pub(crate) fn ask_about(
        &self,
        inode: InodeId,
        uid: Option<u32>,
        request: &FileRequest,
    ) -> Result<Vec<u8>> {
        match self.relay(inode, uid, request, true) {
            Ok(reply) => Ok([&[REPLY][..], &reply].concat()),
            // The error keeps only the text of a `CallError`.
            Err(ClientError::Rejected { message, .. }) => Ok(match message.strip_prefix("rejected: ") {
                None if message.starts_with("a client must not send") => vec![FORBIDDEN],
                reason => [&[ERROR], reason.unwrap_or(&message).as_bytes()].concat(),
            }),
            Err(error) => Err(error),
        }
    }

    /// Makes the change that a request names.
    pub(crate) fn apply_to(&self, inode: InodeId, uid: Option<u32>, request: &FileRequest) -> Result<()> {
        self.relay(inode, uid, request, false).map(drop)
    }

    fn relay(
        &self,
        inode: InodeId,
        uid: Option<u32>,
        request: &FileRequest,
        dry_run: bool,
    ) -> Result<Vec<u8>> {
        if uid != Some(0) && uid != Some(self.getattr_current(inode)?.0.uid) {
            return Err(FsError::NotPermitted.into());
        }
        let (masters, inodes) = (&self.masters, vec![inode.raw()]);
        Ok(match *request {
            FileRequest::Chunks { from_index } => {
                let mut page = self.chunk_page(inode, from_index, PAGE)?;
                while page.encoded_len() >= VALUE_MAX {
                    page.chunks.truncate(page.chunks.len() / 2);
                    page.end = false;
                }
                page.encode_to_vec()
            }
            FileRequest::Servers => {
                let status = masters.relay(&pb::ClusterStatusRequest {})?;
                let named = |it: pb::ServerStatus| pb::ServerStatus {
                    id: it.id,
                    name: it.name,
                    ..Default::default()
                };
                let servers = status.servers.into_iter().map(named).collect();
                pb::ClusterStatusReply { servers, ..Default::default() }.encode_to_vec()
            }
            FileRequest::Class => {
                let objects = masters.relay(&pb::ExplainClassRequest { inodes })?.objects;
                pb::ExplainClassReply { objects, ..Default::default() }.encode_to_vec()
            }
            FileRequest::SetClass(ref name) => {
                masters.relay(&pb::SetClassRequest { name: name.clone(), inodes, dry_run })?.encode_to_vec()
            }
            FileRequest::Rescue { index, force } => {
                // The caller names an index, never a chunk, which could be another file's.
                let found = self.chunk_page(inode, index, 1)?.chunks.into_iter().find(|it| it.index == index);
                let chunk = found.ok_or(FsError::NotFound)?.chunk;
                masters.relay(&pb::RescueChunkRequest { chunk, force, dry_run })?.encode_to_vec()
            }
        })
    }

    fn chunk_page(&self, inode: InodeId, from_index: u32, limit: u32) -> Result<pb::ListChunksReply> {
        self.masters.relay(&pb::ListChunksRequest {
            inode: inode.raw(),
            from_index,
            limit,
            ..Default::default()
        })
    }
}
