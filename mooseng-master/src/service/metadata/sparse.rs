//! Handlers for ranges of files: the map of their data, `fallocate` and its check of free space, and shared chunks.

use mooseng_meta::{ContentCommand, Fallocate, ShareChunks};
use mooseng_protocol::status::CallError;
use mooseng_protocol::{pb, schema};
use mooseng_types::{ChunkIndex, ClassState, FormatVersion, FsError, Goal, Strictness};

use super::call::Call;
use super::operation::{Change, Operation};
use super::reads::reply_with_content;
use crate::service::action::{Action, ChangeRequest, Context, respond};
use crate::service::decoding::{inode, session_of};
use crate::service::screen::{Screen, Screened};
use crate::service::space::Trash;

impl Change for pb::FallocateRequest {
    const SINCE: FormatVersion = FormatVersion::POSIX;

    fn meta(&self) -> Option<pb::RequestMeta> {
        self.meta
    }

    fn confine(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        screen.mask(&mut self.inode);
        Ok(())
    }

    fn command(self, call: &mut Call<'_>) -> Result<ChangeRequest, CallError> {
        call.state_to_change(self.inode)?;
        let pb::FallocateRequest { offset, length, keep_size, punch, .. } = self;
        let session = session_of(self.meta);
        let inode = inode(self.inode);
        let first = ChunkIndex::of_offset(offset).ok_or(FsError::FileTooLarge)?;
        let command =
            ContentCommand::Fallocate(Fallocate { session, inode, offset, length, keep_size, punch });
        Ok(ChangeRequest::new(self.meta, command, Context::Recalling(inode, first)))
    }
}

impl Change for pb::ShareChunksRequest {
    const SINCE: FormatVersion = FormatVersion::RESILIENCE;

    fn meta(&self) -> Option<pb::RequestMeta> {
        self.meta
    }

    fn confine(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        screen.mask(&mut self.inode);
        screen.mask(&mut self.source);
        Ok(())
    }

    fn command(self, call: &mut Call<'_>) -> Result<ChangeRequest, CallError> {
        call.state_to_change(self.inode)?;
        let from = (inode(self.source), ChunkIndex::from_raw(self.source_index));
        let to = (inode(self.inode), ChunkIndex::from_raw(self.index));
        Ok(ChangeRequest::new(
            self.meta,
            ContentCommand::Share(ShareChunks { from, to, length: self.length }),
            Context::Attr,
        ))
    }
}

impl Operation for pb::CheckSpaceRequest {
    const SINCE: FormatVersion = FormatVersion::POSIX;

    /// Refuses a range whose holes cannot fit. Any of the file's allocated bytes are taken to be in the range, so a range
    /// that fits is never refused.
    fn serve(self, call: &mut Call<'_>) -> Result<Action, CallError> {
        let now = call.now.mono;
        let state = call.state_of(self.inode)?;
        let mut placer = call.cells.state(state.cell()).placer(call.cluster, call.out);
        let attr = state.namespace().attributes(inode(self.inode))?;
        let within_size = attr.size.saturating_sub(self.offset).min(self.length);
        let needed = self.length - within_size.min(attr.allocated().unwrap_or(attr.size));
        let fits = |trash| needed <= placer.space().free_bytes_for(state, attr.inode, trash);
        // The range may fit only once the trash is purged. This request reserves nothing, so the trash stays until the
        // writes need its space.
        if fits(Trash::Kept) || fits(Trash::Purged) {
            return respond(&pb::Empty {});
        }
        if placer.cluster.is_young(now) && placer.cluster.registry.awaits(&[]) {
            let message = "some chunkservers have not reported their free space to this master yet".into();
            return Err(CallError::Unavailable { message });
        }
        // An absent server that has never reported may have any size.
        let free = placer
            .cluster
            .registry
            .of_cell(state)
            .map(|(_, server)| server.heard.map_or(u64::MAX, |_| server.free_bytes()));
        let may_fit = needed <= free.fold(0, u64::saturating_add);
        if may_fit && placer.space().awaits_servers(state, attr.inode, now) {
            return Err(CallError::Unavailable {
                message: "chunkservers of the storage class are down".into(),
            });
        }
        let index = ChunkIndex::of_offset(self.offset).ok_or(FsError::FileTooLarge)?;
        // Waiting for deletions helps only if the range is within the total size of the disks.
        if needed <= placer.cluster.registry.capacity(now).0
            && placer.awaits_space(state, (attr.inode, index), now)
        {
            return Err(CallError::Unavailable {
                message: "the space of deleted files is being freed".into(),
            });
        }
        Err(FsError::NoSpace.into())
    }
}

impl Screened for pb::CheckSpaceRequest {
    fn session(&self) -> u64 {
        0
    }

    fn screen(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        screen.mask(&mut self.inode);
        Ok(())
    }
}

impl Operation for schema::StatFsRequest {
    const SINCE: FormatVersion = FormatVersion::FIRST;

    fn serve(self, call: &mut Call<'_>) -> Result<Action, CallError> {
        let state = call.state_in(call.out.cell_of(call.conn))?;
        let class =
            state.goals().class_for(if self.inode == 0 { state.cell().root() } else { inode(self.inode) });
        let (goal, strictness) = class.map_or((Goal::any(1), Strictness::default()), |class| {
            (class.goal(ClassState::Keep).clone(), class.strictness)
        });
        let (total_bytes, free_bytes) =
            call.cluster.registry.space_at(state, goal, strictness, call.now.mono);
        let totals = state.totals();
        respond(&pb::StatFsReply {
            total_bytes,
            free_bytes,
            inodes: totals.inodes,
            used_bytes: totals.used_bytes,
        })
    }
}

impl Screened for schema::StatFsRequest {
    fn session(&self) -> u64 {
        0
    }

    fn screen(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        screen.mask(&mut self.inode);
        Ok(())
    }
}

impl Operation for pb::MapDataRequest {
    const SINCE: FormatVersion = FormatVersion::FIRST;

    fn serve(self, call: &mut Call<'_>) -> Result<Action, CallError> {
        let state = call.state_of(self.inode)?;
        let first = ChunkIndex::of_offset(self.offset).ok_or(FsError::FileTooLarge)?;
        let map = state.namespace().map_data(inode(self.inode), first)?;
        let reply = pb::MapDataReply {
            attr: Some(state.namespace().attributes(inode(self.inode))?.into()),
            data: map.data.iter().map(|range| pb::FileRange { from: range.start, to: range.end }).collect(),
            next: map.next,
            inline: map.is_inline,
        };
        reply_with_content(call.access(state, self.session), state, self.inode, &reply)
    }
}

impl Screened for pb::MapDataRequest {
    fn session(&self) -> u64 {
        self.session
    }

    fn screen(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        screen.mask(&mut self.inode);
        Ok(())
    }

    fn check(&self, screen: &Screen<'_>) -> Result<(), FsError> {
        screen.view.check_read(inode(self.inode))
    }
}
