//! Encodes a view of a cell's store, which is its rows at one moment, as the records of an archive.

use std::io::Write as _;
use std::sync::Arc;

use bytes::{BufMut as _, Bytes};
use flate2::Compression;
use flate2::write::DeflateEncoder;
use mooseng_meta::cells::CellPhase;
use mooseng_meta::{BASE, MetaState, StoreView};
use mooseng_protocol::backup::{BackupKey, hash};
use mooseng_protocol::pb;
use mooseng_types::{CellId, ClusterId, TimeNs};

/// The row bytes at which a page is full.
pub(super) const PAGE_BYTES: usize = 2 << 20;
/// The maximum number of chunkservers that a header names. Each of them knows all others.
pub(crate) const HEADER_SERVERS_MAX: usize = 64;

/// One cell's part of a backup in progress.
pub(crate) struct Pages {
    pub(crate) view: Arc<dyn StoreView>,
    pub(crate) cell: CellId,
    pub(crate) cluster: ClusterId,
    pub(crate) created: TimeNs,
    pub(crate) servers: Vec<String>,
    pub(crate) key: BackupKey,
}

impl Pages {
    /// Reads a page from the store. This blocks.
    pub(crate) fn read(
        &self,
        request: &pb::ExportMetadataRequest,
    ) -> anyhow::Result<pb::ExportMetadataReply> {
        let page = self.build(request);
        // The view may be revoked during the read, which invalidates the page. So this check comes last.
        anyhow::ensure!(
            !self.view.is_revoked(),
            "the master has ended this backup, because its disk is short of space or has failed a write: free some space, and repeat the backup"
        );
        page
    }

    fn build(&self, request: &pb::ExportMetadataRequest) -> anyhow::Result<pb::ExportMetadataReply> {
        let mut reply = pb::ExportMetadataReply::default();
        if request.number == 0 {
            let state = MetaState::of_view(Arc::clone(&self.view), self.cell)?;
            // Progress counts the rows of inodes (`i`), directory entries (`d`) and chunks (`c`). The estimate assumes
            // one entry for each inode.
            reply.objects_expected = 2 * state.totals().inodes + state.totals().chunks;
            if self.cell == CellId::ROOT {
                reply.header = self.key.header(&self.header(&request.id, &state));
            }
        }
        let mut rows = Vec::new();
        // The scan stops at the first row that does not fit, whose key becomes `next`. It leaves out the row `BASE`,
        // which is local to each replica.
        self.view.scan(&request.from, &mut |key, value| {
            if rows.len() >= PAGE_BYTES {
                reply.next = Bytes::copy_from_slice(key);
            } else if key != BASE {
                reply.objects += u64::from(matches!(key.first(), Some(b'i' | b'd' | b'c')));
                for part in [key, value] {
                    rows.put_u32_le(part.len() as u32);
                    rows.put_slice(part);
                }
            }
            reply.next.is_empty()
        });
        let mut encoder = DeflateEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(&rows)?;
        reply.page = self.key.record(&pb::BackupPage {
            id: request.id.clone(),
            cell: self.cell.raw().into(),
            number: request.number,
            rows: encoder.finish()?.into(),
            last: reply.next.is_empty(),
        });
        Ok(reply)
    }

    fn header(&self, id: &str, root: &MetaState) -> pb::BackupHeader {
        // A cell that is being created has no files, and may have no leader.
        let cells = root.cell_map().cells.values().filter(|cell| cell.phase != CellPhase::Creating);
        let masters = root.membership().members.iter().map(|member| pb::JoinPeer {
            id: member.id.number(),
            name: member.name.clone(),
            address: member.address.clone(),
        });
        pb::BackupHeader {
            id: id.to_owned(),
            cluster_id: Bytes::copy_from_slice(&self.cluster.bytes()),
            created_ns: self.created.raw(),
            format_version: root.format_version().raw().into(),
            epoch: root.membership().epoch,
            // The root cell, 0, comes first.
            cells: [0].into_iter().chain(cells.map(|cell| cell.id.raw().into())).collect(),
            masters: masters.collect(),
            servers: self.servers.clone(),
            secret_hash: hash(&self.key.secret(id)),
        }
    }
}
