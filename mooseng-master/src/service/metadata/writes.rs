//! The operations that grant, commit and release write leases, and that write inline data.

use mooseng_meta::{Command, CommittedChunk, ContentCommand, DeferredChange};
use mooseng_protocol::convert::ranges;
use mooseng_protocol::limits::{COMMIT_MAX, INDEXES_MAX};
use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;
use mooseng_types::allocation::BlockChanges;
use mooseng_types::{ChunkId, ChunkIndex, ChunkVersion, FormatVersion, FsError, TimeNs};

use super::call::Call;
use super::operation::Change;
use crate::service::action::{ChangeRequest, Context};
use crate::service::decoding::{at_most, inode, request, session_of};
use crate::service::screen::Screen;

impl Change for pb::GrantWriteRequest {
    const SINCE: FormatVersion = FormatVersion::FIRST;

    fn meta(&self) -> Option<pb::RequestMeta> {
        self.meta
    }

    /// Checks the permission early. Otherwise it would be checked only when the command is applied, after the handler
    /// has counted a blocked write against a region.
    fn confine(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        screen.mask(&mut self.inode);
        let is_repeated =
            screen.state.session_table().stored_reply(request(self.meta.as_ref())?.id).is_some();
        match screen.view.check_write(inode(self.inode)) {
            // A request that has been applied before must get its stored reply, and not a refusal.
            Err(FsError::ReadOnly) if !is_repeated => return Err(FsError::ReadOnly.into()),
            // Another client's buffered change may yet permit the write, so the request is not refused here. Its failed
            // servers are ignored, and the writer tries the same servers again under a new version.
            Err(_) if !self.failed_servers.is_empty() => {
                self.failed_servers.clear();
                self.renew = true;
            }
            _ => {}
        }
        Ok(())
    }

    fn command(self, call: &mut Call<'_>) -> Result<ChangeRequest, CallError> {
        let state = call.state_to_change(self.inode)?;
        let mut placer = call.cells.state(state.cell()).placer(call.cluster, call.out);
        placer.grant_write(state, call.now, call.conn, self)
    }
}

impl Change for pb::CommitWriteRequest {
    const SINCE: FormatVersion = FormatVersion::FIRST;

    fn meta(&self) -> Option<pb::RequestMeta> {
        self.meta
    }

    fn confine(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        screen.mask_unless_leased(&mut self.inode, self.chunks.iter().map(|chunk| chunk.index).take(1));
        Ok(())
    }

    fn command(self, call: &mut Call<'_>) -> Result<ChangeRequest, CallError> {
        at_most(self.chunks.len(), COMMIT_MAX, "chunks")?;
        let inode = inode(self.inode);
        // Older format versions cannot log the block changes.
        let has_holes = call.supports(inode.cell(), FormatVersion::POSIX);
        let has_tails = call.supports(inode.cell(), FormatVersion::RESILIENCE);
        let tail = match self.chunks.last() {
            Some(last) if last.opens_tail && has_tails => Some(ChunkId::from_raw(last.chunk)),
            _ => None,
        };

        let mut chunks = Vec::with_capacity(self.chunks.len());
        for committed in &self.chunks {
            let chunk = ChunkId::from_raw(committed.chunk);
            chunks.push(CommittedChunk {
                index: ChunkIndex::from_raw(committed.index),
                chunk,
                version: ChunkVersion::from_raw(committed.version),
                release: committed.release,
                opens_tail: tail == Some(chunk),
                written: ranges(&committed.written)?,
                blocks: match &committed.blocks {
                    Some(blocks) if has_holes => Some(block_changes(blocks)?),
                    _ => None,
                },
            });
        }

        if let Ok(group) = call.groups.of_inode(inode)
            && let Ok(before) = group.state().namespace().attributes(inode)
        {
            call.cells.state(group.cell()).recent.growth.expect(&before, &chunks);
        }

        let command = ContentCommand::CommitWrite {
            session: session_of(self.meta),
            inode,
            size_at_least: self.size_at_least,
            mtime: self.mtime_ns.map(TimeNs::from_raw),
            chunks,
        };
        let context = tail.map_or(Context::Attr, Context::Tail);
        Ok(ChangeRequest::new(self.meta, command, context))
    }
}

fn block_changes(changes: &pb::BlockChanges) -> Result<BlockChanges, CallError> {
    Ok(BlockChanges::new(ranges(&changes.written)?, ranges(&changes.punched)?))
}

impl Change for pb::WriteInlineRequest {
    const SINCE: FormatVersion = FormatVersion::FIRST;

    fn meta(&self) -> Option<pb::RequestMeta> {
        self.meta
    }

    fn confine(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        screen.mask(&mut self.inode);
        Ok(())
    }

    fn command(self, _: &mut Call<'_>) -> Result<ChangeRequest, CallError> {
        let pb::WriteInlineRequest { meta, offset, data, append, content_version, made_ns, .. } = self;
        let mut command =
            Command::from(ContentCommand::WriteInline { inode: inode(self.inode), offset, append, data });
        if content_version.is_some() {
            command = DeferredChange::new(command, TimeNs::from_raw(made_ns), content_version)?.into();
        }
        Ok(ChangeRequest::new(meta, command, Context::Recalling(inode(self.inode), ChunkIndex::from_raw(0))))
    }
}

impl Change for pb::ReleaseLeaseRequest {
    const SINCE: FormatVersion = FormatVersion::FIRST;

    fn meta(&self) -> Option<pb::RequestMeta> {
        self.meta
    }

    fn confine(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        at_most(self.indexes.len(), mooseng_protocol::limits::INDEXES_MAX, "indexes")?;
        screen.mask_unless_leased(&mut self.inode, self.indexes.iter().copied());
        Ok(())
    }

    fn command(self, _: &mut Call<'_>) -> Result<ChangeRequest, CallError> {
        at_most(self.indexes.len(), INDEXES_MAX, "indexes")?;
        let indexes = self.indexes.iter().map(|index| ChunkIndex::from_raw(*index)).collect();
        let session = session_of(self.meta);
        let command = ContentCommand::ReleaseLease { session, inode: inode(self.inode), indexes };
        Ok(ChangeRequest::new(self.meta, command, Context::Empty))
    }
}
