//! The administrative RPCs behind a [`FileRequest`], and the query for the client's export.

use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::{pb, schema};
use mooseng_types::{Export, FsError, InodeId};
use prost::Message as _;

use super::MasterClient;
use crate::Result;
use crate::common::file_request::{FileRequest, VALUE_MAX};
use crate::runtime::export;

/// Chunks per page. A page of erasure-coded chunks may be shorter, because the reply must fit into an extended
/// attribute.
const PAGE: u32 = 256;

/// The administrative requests that a client makes or relays.
#[derive(Clone, Copy)]
pub(crate) struct AdminRequests<'a> {
    masters: &'a MasterClient,
}

impl MasterClient {
    pub(crate) fn admin(&self) -> AdminRequests<'_> {
        AdminRequests { masters: self }
    }
}

impl AdminRequests<'_> {
    /// Sends the request about `inode` to the leader, and returns the encoded reply.
    pub(crate) fn relay(&self, inode: InodeId, request: &FileRequest, dry_run: bool) -> Result<Vec<u8>> {
        let inodes = vec![inode.raw()];
        Ok(match *request {
            FileRequest::Chunks { from_index } => {
                let mut page = self.chunk_page(inode, from_index, PAGE)?;
                while page.encoded_len() >= VALUE_MAX {
                    page.chunks.truncate(page.chunks.len() / 2);
                    page.end = false;
                }
                page.encode_to_vec()
            }
            FileRequest::Servers => self.server_names()?.encode_to_vec(),
            FileRequest::Usage => {
                self.send_relayed(&pb::GetUsageRequest { inode: inode.raw() })?.encode_to_vec()
            }
            FileRequest::Quotas | FileRequest::DirectoryQuotas => self
                .send_relayed(&schema::GetQuotasRequest {
                    inode: inode.raw(),
                    owners: *request == FileRequest::Quotas,
                })?
                .encode_to_vec(),
            FileRequest::Original => self.original(inode)?.encode_to_vec(),
            FileRequest::Changes { other, ref cursor } => self
                .send_relayed(&pb::ListChangesRequest {
                    inode: inode.raw(),
                    other,
                    cursor: cursor.clone().into(),
                })?
                .encode_to_vec(),
            FileRequest::HoldSnapshot(token) | FileRequest::ReleaseSnapshot(token) => {
                let release = matches!(request, FileRequest::ReleaseSnapshot(_));
                self.send_relayed(&pb::HoldSnapshotRequest { inode: inode.raw(), token, release, dry_run })?
                    .encode_to_vec()
            }
            FileRequest::JobSource(_) | FileRequest::Job(_) => return Err(FsError::Invalid.into()),
            FileRequest::History { from, since_ns, ref path } => self
                .send_relayed(&schema::ListHistoryRequest {
                    directory: inode.raw(),
                    path: path.clone().into(),
                    from: from.map(|(epoch, index, ordinal)| schema::HistoryCursor { epoch, index, ordinal }),
                    since_ns,
                })?
                .encode_to_vec(),
            FileRequest::Class => {
                let objects = self.send_relayed(&pb::ExplainClassRequest { inodes })?.objects;
                pb::ExplainClassReply { objects, ..Default::default() }.encode_to_vec()
            }
            FileRequest::SetClass(ref name) => self
                .send_relayed(&pb::SetClassRequest { name: name.clone(), inodes, dry_run })?
                .encode_to_vec(),
            FileRequest::Rescue { index, force } => {
                // The caller names an index, never a chunk, which could be another file's.
                let found =
                    self.chunk_page(inode, index, 1)?.chunks.into_iter().find(|chunk| chunk.index == index);
                let chunk = found.ok_or(FsError::NotFound)?.chunk;
                self.send_relayed(&pb::RescueChunkRequest { chunk, force, dry_run })?.encode_to_vec()
            }
        })
    }

    /// Asks a mirror to start a round now.
    pub(crate) fn prompt_round(&self) -> Result<()> {
        self.masters
            .query_now("start a round", |_| pb::AwaitRoundRequest { inbound: true, ..Default::default() })
            .map(drop)
    }

    /// Relays a request about a job on a directory tree. The job's token in the request makes a repetition harmless.
    pub(crate) fn tree_job(&self, request: &schema::TreeJobRequest) -> Result<Vec<u8>> {
        Ok(self.send_relayed(request)?.encode_to_vec())
    }

    /// Returns what a snapshot does not show of an object.
    pub(crate) fn original(&self, inode: InodeId) -> Result<schema::GetOriginalReply> {
        self.masters.query_now("describe", |_| schema::GetOriginalRequest { inode: inode.raw() })
    }

    pub(crate) fn class_of(&self, inode: InodeId) -> Result<String> {
        Ok(self.send_relayed(&pb::GetOriginalRequest { inode: inode.raw() })?.class)
    }

    /// Returns the export of a client that is confined.
    pub(crate) fn get_export(&self) -> Result<Export> {
        export::decode(&self.masters.query_now("read the export", |_| pb::GetExportRequest {})?)
    }

    fn server_names(&self) -> Result<pb::ClusterStatusReply> {
        let status = self.send_relayed(&pb::ClusterStatusRequest {})?;
        let named = |server: pb::ServerStatus| pb::ServerStatus {
            id: server.id,
            name: server.name,
            address: server.address,
            ..Default::default()
        };
        let servers = status.servers.into_iter().map(named).collect();
        Ok(pb::ClusterStatusReply { servers, ..Default::default() })
    }

    fn chunk_page(&self, inode: InodeId, from_index: u32, limit: u32) -> Result<pb::ListChunksReply> {
        self.send_relayed(&pb::ListChunksRequest {
            inode: inode.raw(),
            from_index,
            limit,
            ..Default::default()
        })
    }

    /// Sends a relayed request. It needs no sequence number, because repeating it is harmless.
    fn send_relayed<R: Rpc + Clone>(&self, request: &R) -> Result<R::Reply> {
        self.masters.query(R::NAME, |_| request.clone())
    }
}
