//! Open files and their chunks: one typed function for each request.

use std::ops::Range;

use mooseng_protocol::convert::{self, BadMessage};
use mooseng_protocol::pb::batch_change::Change;
use mooseng_protocol::{pb, schema};
use mooseng_types::{Attributes, ChunkIndex, InodeId, SetAttr, TimeNs};

use super::MasterClient;
use super::attempts::Limits;
use crate::Result;
use crate::pure::chunk::{Granted, Located, Opened};
use crate::pure::file::{ChainReport, CommitJob, DataMap, GrantParams, InlineJob, LocateJob};
use crate::pure::rpc::Kind;
use crate::pure::writeback::OpQueue;
use crate::runtime::held_slot::SmallFile;
use crate::runtime::messages;
use crate::runtime::messages::small_file::combined_result;

/// The requests about open files: their chunks, write leases and commits.
#[derive(Clone, Copy)]
pub(crate) struct FileRequests<'a> {
    masters: &'a MasterClient,
}

impl MasterClient {
    pub(crate) fn files(&self) -> FileRequests<'_> {
        FileRequests { masters: self }
    }

    pub(crate) fn close_session(&self) -> Result<()> {
        self.mutate_bound("close the session", |meta| pb::CloseSessionRequest { meta: Some(meta) })?;
        Ok(())
    }
}

impl FileRequests<'_> {
    pub(crate) fn open(&self, inode: InodeId, number: u64) -> Result<Opened<Attributes>> {
        let reply = self.masters.query_about(inode, "open", |session| pb::OpenRequest {
            session,
            inode: inode.raw(),
            number,
        })?;
        Ok(messages::parse_open(reply)?)
    }

    /// Reports a file that was opened from the cache. Unlike an open, this does not wait for the file's length.
    pub(crate) fn report_open(&self, inode: InodeId, number: u64) -> Result<()> {
        let request = |session| schema::OpenRequest { session, inode: inode.raw(), number, is_report: true };
        self.masters.query_about(inode, "open", request).map(drop)
    }

    pub(crate) fn release(&self, inodes: &[InodeId], number: u64) -> Result<()> {
        let inodes: Vec<u64> = inodes.iter().map(|inode| inode.raw()).collect();
        if !self.masters.op_queue.read(OpQueue::orders_contents) {
            self.masters.flush_ops()?;
        }
        self.masters.query_now("release", |session| pb::ReleaseRequest {
            session,
            inodes: inodes.clone(),
            number,
        })?;
        Ok(())
    }

    pub(crate) fn locate(
        &self,
        inode: InodeId,
        job: &LocateJob,
    ) -> Result<(Opened<Attributes>, Vec<Located>)> {
        let reply = self.masters.query("locate", |session| messages::locate(session, inode, job))?;
        Ok(messages::parse_locate(reply)?)
    }

    /// Reports that no server could supply a chunk. Returns its location once the masters have asked the other cells.
    pub(crate) fn locate_unreadable(&self, inode: InodeId, index: ChunkIndex) -> Result<Option<Located>> {
        let reply = self.masters.query("locate", |session| schema::LocateRequest {
            session,
            inode: inode.raw(),
            first_index: index.raw(),
            count: 1,
            unreadable: true,
        })?;
        let (_, mut located) = messages::parse_locate(reply)?;
        Ok(located.pop())
    }

    pub(crate) fn grant_write(
        &self,
        inode: InodeId,
        index: ChunkIndex,
        params: &GrantParams,
        report: &ChainReport,
    ) -> Result<Granted<Attributes>> {
        self.masters.flush_ops()?;
        // If no written data is at risk, the request gives up early and the file's state machine retries it, which
        // frees the thread between attempts.
        let timers = self.masters.timers();
        let total = if params.nothing_written {
            self.masters.retry.min(timers.grant_try())
        } else {
            self.masters.retry
        };
        // The leader refuses with `LeaseHeld` to drop a failed server that has a region's last copy. If that can
        // happen, the wait is short, so that the file tries the server again, which may be back.
        let may_drop_last_copy = timers.is_wan() && !params.failed.is_empty();
        let limit = Limits {
            total,
            lease_held: if may_drop_last_copy { timers.grant_try() } else { total },
            ..total.into()
        };
        let request = |meta| messages::with_chain_report(messages::grant(meta, inode, index, params), report);
        let reply = self.masters.numbered_within(limit, Kind::Bound, "grant a write lease", request)?;
        messages::check_space(&reply, report)?;
        Ok(messages::parse_grant(reply)?)
    }

    pub(crate) fn commit_write(&self, inode: InodeId, commit: &mut CommitJob) -> Result<Attributes> {
        let reply = self
            .masters
            .mutate_bound("commit a write", |meta| messages::sparse::commit(meta, inode, commit))?;
        commit.is_tail_open = reply.is_tail_open;
        Ok(convert::attributes(reply.attr)?)
    }

    /// Writes to an inline file and optionally changes its attributes. `expected` is the content version that the write
    /// requires.
    pub(crate) fn write_inline(
        &self,
        inode: InodeId,
        job: &InlineJob,
        change: Option<SetAttr>,
        expected: impl Fn() -> Option<u64>,
    ) -> Result<Attributes> {
        let what = "write a small file";
        let request =
            |meta| messages::guarded_write_inline(meta, inode, job, expected(), self.masters.clock.wall());
        let Some(change) = change else {
            let reply = self.masters.mutate_bound(what, request)?;
            return Ok(convert::attributes(reply.attr)?);
        };
        let changes = |meta| {
            let write = Change::WriteInline(request(meta));
            let set = Change::SetAttr(pb::SetAttrRequest::new(meta, inode, change));
            [write, set].map(|change| pb::BatchChange { change: Some(change), ..Default::default() }).into()
        };
        let reply = self
            .masters
            .mutate_bound(what, |meta| pb::BatchRequest { meta: Some(meta), changes: changes(meta) })?;
        self.masters.charge_batch(&reply);
        let mut results = reply.answers.into_iter();
        let written = results.next().ok_or(BadMessage { field: "answers" })?;
        combined_result(inode, written, results.next())
    }

    /// Stores small new files inline. The masters stop at the first refusal, so the results end with that file; there
    /// is at least one.
    pub(crate) fn save_small<'a>(
        &self,
        files: impl Iterator<Item = &'a SmallFile> + Clone,
    ) -> Result<Vec<Result<Attributes>>> {
        // A retry under another session is safe: it is refused if another client has written meanwhile.
        let reply = self.masters.mutate("save small files", |meta| pb::BatchRequest {
            meta: Some(meta),
            changes: files.clone().flat_map(|file| file.changes(meta)).collect(),
        })?;
        self.masters.charge_batch(&reply);
        let mut results = reply.answers.into_iter();
        let saved: Vec<_> = files.map_while(|file| file.result(&mut results)).collect();
        if saved.is_empty() { Err(BadMessage { field: "answers" }.into()) } else { Ok(saved) }
    }

    /// Sends the first commit of a new file with its unsent attributes, dated `timestamp`.
    pub(crate) fn commit_new(
        &self,
        inode: InodeId,
        commit: &CommitJob,
        timestamp: TimeNs,
        change: Option<SetAttr>,
    ) -> Result<Attributes> {
        let backdated = |change| pb::BatchChange {
            change: Some(change),
            made_ns: Some(timestamp.raw()),
            content_version: None,
            ..Default::default()
        };
        let reply = self.masters.mutate_bound("commit a new file", |meta| {
            let commit = Change::CommitWrite(messages::sparse::commit(meta, inode, commit));
            let set = change.map(|change| Change::SetAttr(pb::SetAttrRequest::new(meta, inode, change)));
            pb::BatchRequest {
                meta: Some(meta),
                changes: [commit].into_iter().chain(set).map(backdated).collect(),
            }
        })?;
        self.masters.charge_batch(&reply);
        let mut results = reply.answers.into_iter();
        let committed = results.next().ok_or(BadMessage { field: "answers" })?;
        combined_result(inode, committed, results.next())
    }

    /// Fails with `ENOSPC` if the holes in a range of the file exceed the free space of its class.
    pub(crate) fn check_space(&self, inode: InodeId, offset: u64, length: u64) -> Result<()> {
        self.masters.query("check free space", |_| pb::CheckSpaceRequest {
            inode: inode.raw(),
            offset,
            length,
        })?;
        Ok(())
    }

    pub(crate) fn fallocate(
        &self,
        inode: InodeId,
        range: &Range<u64>,
        keep_size: bool,
        punch: bool,
    ) -> Result<Attributes> {
        let inode = inode.raw();
        let offset = range.start;
        let length = range.end - range.start;
        let reply = self.masters.mutate("fallocate", |meta| pb::FallocateRequest {
            meta: Some(meta),
            inode,
            offset,
            length,
            keep_size,
            punch,
        })?;
        Ok(convert::attributes(reply.attr)?)
    }

    /// Makes a range of one file share the chunks of another. `from` and `to` are each a file and the offset of a chunk
    /// in it.
    pub(crate) fn share_chunks(
        &self,
        from: (InodeId, u64),
        to: (InodeId, u64),
        length: u64,
    ) -> Result<Attributes> {
        let (source, source_offset) = from;
        let (target, target_offset) = to;
        let index = |offset: u64| (offset / mooseng_types::CHUNK_SIZE) as u32;
        let reply = self.masters.mutate("share chunks", |meta| pb::ShareChunksRequest {
            meta: Some(meta),
            inode: target.raw(),
            index: index(target_offset),
            source: source.raw(),
            source_index: index(source_offset),
            length,
        })?;
        Ok(convert::attributes(reply.attr)?)
    }

    pub(crate) fn map_data(&self, inode: InodeId, offset: u64) -> Result<DataMap> {
        let reply = self.masters.query("map data", |session| pb::MapDataRequest {
            session,
            inode: inode.raw(),
            offset,
        })?;
        Ok(messages::sparse::data_map(reply, offset)?)
    }

    pub(crate) fn release_leases(&self, inode: InodeId, indexes: &[ChunkIndex]) -> Result<()> {
        self.masters
            .mutate_bound("release a lease", |meta| messages::release_leases(meta, inode, indexes))?;
        Ok(())
    }
}
