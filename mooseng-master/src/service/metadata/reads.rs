//! Handlers of the namespace requests that the leader answers without a log entry.

use mooseng_meta::{ConfineCommand, MetaState};
use mooseng_protocol::limits::{CONTENTS_MAX, GROUP_FILES_MAX, LISTING_MAX, RELEASE_MAX};
use mooseng_protocol::status::CallError;
use mooseng_protocol::{pb, schema};
use mooseng_types::permission::{SEARCH, is_trusted_attribute};
use mooseng_types::{FileKind, FileName, FormatVersion, FsError, InodeId};
use prost::Message;

use super::call::Call;
use super::operation::Operation;
use super::redirect;
use crate::lease::{Access, Rights};
use crate::service::action::{Action, respond};
use crate::service::decoding::{at_most, inode, session};
use crate::service::reply_parts::leased_attr_reply;
use crate::service::screen::{Screen, Screened};

/// The maximum size of one file's content in a listing, so that all fit into a frame. A chunk with many shards and
/// patches may exceed it.
const CONTENT_BYTES_MAX: usize = 8 << 10;

impl Operation for pb::LookupRequest {
    const SINCE: FormatVersion = FormatVersion::FIRST;

    fn serve(self, call: &mut Call<'_>) -> Result<Action, CallError> {
        let conn = call.conn;
        // The alias of `lost+found` stands for the one in the session's cell.
        let is_alias = inode(self.parent) == InodeId::LOST_AND_FOUND;
        let cell = if is_alias { session(self.session).cell() } else { inode(self.parent).cell() };
        let state = call.state_in(cell)?;
        let mut access = call.access(state, self.session);
        let parent = inode(self.parent);
        let parent_leased = access.entries(parent);
        if access.must_wait() {
            return Ok(access.wait());
        }
        let attr = match state.namespace().attributes_at(parent, &FileName::parse(&self.name)?) {
            Err(FsError::NotFound) if self.name == mooseng_types::snapshot::DIRECTORY => {
                let is_export = state
                    .session_table()
                    .confinement(session(self.session))
                    .is_some_and(|confinement| confinement.root == parent);
                state.trees().snapshot_directory(parent, is_export)?
            }
            found => found?,
        };
        let needs_length = call.needs_length(self.session, attr.inode);
        let mut access = call.access(state, self.session);
        // A session that makes do with the committed length does not access the object: it gets no lease, and waits for
        // nothing.
        let leased = needs_length && access.object(&attr);
        if access.must_wait() {
            return Ok(access.wait());
        }
        let attr = pb::Attr::from(attr);
        let content = if self.content && leased {
            call.locator(state, self.session).content(conn, &attr)
        } else {
            None
        };
        respond(&pb::AttrReply { attr: Some(attr), leased, parent_leased, content, ..Default::default() })
    }
}

impl Screened for pb::LookupRequest {
    fn session(&self) -> u64 {
        self.session
    }

    fn screen(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        screen.mask(&mut self.parent);
        Ok(())
    }

    fn check(&self, screen: &Screen<'_>) -> Result<(), FsError> {
        screen.view.check_search(inode(self.parent))
    }

    fn filter(&self, reply: &mut pb::AttrReply, screen: &Screen<'_>) -> Option<ConfineCommand> {
        if reply.content.as_ref().is_some_and(|content| !screen.may_read(content)) {
            reply.content = None;
        }
        screen.record(self.parent, reply.attr.iter().map(|attr| (attr.inode, &self.name)))
    }
}

impl Operation for pb::GetAttrRequest {
    const SINCE: FormatVersion = FormatVersion::FIRST;

    fn serve(self, call: &mut Call<'_>) -> Result<Action, CallError> {
        let state = call.state_of(self.inode)?;
        let attr = state.namespace().attributes(inode(self.inode))?;
        let now = call.now;
        let by = session(self.session);
        // A delegation that was asked for is withheld while another session's change of the object is pending. Unless
        // the object is a file, it also needs a session that may buffer new files there.
        let delegate = self.delegate
            && !call.pending.is_changed_by_other(attr.inode, by)
            && (attr.kind == FileKind::File
                || (state.session_table().session_exists(by)
                    && call.delegator(state.cell()).may_delegate(state, by, attr.inode, now.mono)));
        let needs_length = call.needs_length(self.session, attr.inode);
        let mut access = call.access(state, self.session);
        let rights = if needs_length { access.attributes(&attr, delegate) } else { Rights::NONE };
        access.reply(&leased_attr_reply(attr, rights))
    }
}

impl Screened for pb::GetAttrRequest {
    fn session(&self) -> u64 {
        self.session
    }

    fn screen(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        screen.mask(&mut self.inode);
        self.delegate = self.delegate && screen.may_buffer(self.inode);
        Ok(())
    }
}

impl Operation for pb::ReaddirRequest {
    const SINCE: FormatVersion = FormatVersion::FIRST;

    fn serve(self, call: &mut Call<'_>) -> Result<Action, CallError> {
        let conn = call.conn;
        let state = call.state_of(self.inode)?;
        let mut access = call.access(state, self.session);
        let entries_max = usize::try_from(self.entries_max).unwrap_or(LISTING_MAX).clamp(1, LISTING_MAX);
        let leased = access.entries(inode(self.inode));
        if access.must_wait() {
            return Ok(access.wait());
        }
        let listing = state.namespace().readdir(inode(self.inode), self.cookie, entries_max)?;
        let entries = listing.entries.into_iter().map(|entry| {
            let attr = if self.plus { state.namespace().attributes(entry.inode).ok() } else { None };
            let leased = attr.as_ref().is_some_and(|attr| access.listed(attr));
            pb::DirEntry {
                inode: entry.inode.raw(),
                name: entry.name.into_bytes().into(),
                kind: entry.kind.raw().into(),
                cookie: entry.cookie,
                attr: attr.map(Into::into),
                leased,
            }
        });
        let entries: Vec<pb::DirEntry> = entries.collect();
        if access.must_wait() {
            return Ok(access.wait());
        }
        let files = entries.iter().filter(|entry| entry.leased).filter_map(|entry| entry.attr.as_ref());
        let contents = files.filter_map(|attr| call.locator(state, self.session).content(conn, attr));
        let contents = contents.filter(|content| content.encoded_len() <= CONTENT_BYTES_MAX);
        let contents = contents.take(self.contents_max.min(CONTENTS_MAX) as usize).collect();
        respond(&pb::ReaddirReply {
            entries,
            end: listing.end,
            parent: listing.parent.raw(),
            leased,
            contents,
            reads_groups: state.format_version() >= FormatVersion::RESILIENCE,
        })
    }
}

impl Screened for pb::ReaddirRequest {
    fn session(&self) -> u64 {
        self.session
    }

    fn screen(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        screen.mask(&mut self.inode);
        self.plus = self.plus && screen.view.check_access(inode(self.inode), SEARCH).is_ok();
        Ok(())
    }

    fn check(&self, screen: &Screen<'_>) -> Result<(), FsError> {
        screen.view.check_list(inode(self.inode))
    }

    fn filter(&self, reply: &mut pb::ReaddirReply, screen: &Screen<'_>) -> Option<ConfineCommand> {
        reply.parent = screen.shown_parent(self.inode, reply.parent).unwrap_or(self.inode);
        reply.contents.retain(|content| screen.may_read(content));
        screen.record(self.inode, reply.entries.iter().map(|entry| (entry.inode, &entry.name)))
    }
}

impl Operation for pb::ReadlinkRequest {
    const SINCE: FormatVersion = FormatVersion::FIRST;

    fn serve(self, call: &mut Call<'_>) -> Result<Action, CallError> {
        let target = call.state_of(self.inode)?.namespace().readlink(inode(self.inode))?;
        respond(&pb::ReadlinkReply { target })
    }
}

impl Screened for pb::ReadlinkRequest {
    fn session(&self) -> u64 {
        0
    }

    fn screen(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        screen.mask(&mut self.inode);
        Ok(())
    }
}

impl Operation for pb::GetXattrRequest {
    const SINCE: FormatVersion = FormatVersion::FIRST;

    fn serve(self, call: &mut Call<'_>) -> Result<Action, CallError> {
        let value = call.state_of(self.inode)?.namespace().getxattr(inode(self.inode), &self.name)?;
        respond(&pb::GetXattrReply { value })
    }
}

impl Screened for pb::GetXattrRequest {
    fn session(&self) -> u64 {
        0
    }

    fn screen(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        screen.mask(&mut self.inode);
        Ok(())
    }

    fn check(&self, screen: &Screen<'_>) -> Result<(), FsError> {
        screen
            .view
            .check_rule(inode(self.inode), |actor, attr, acl| actor.check_get_xattr(attr, acl, &self.name))
    }
}

impl Operation for pb::ListXattrRequest {
    const SINCE: FormatVersion = FormatVersion::FIRST;

    fn serve(self, call: &mut Call<'_>) -> Result<Action, CallError> {
        let names = call.state_of(self.inode)?.namespace().listxattr(inode(self.inode))?;
        respond(&pb::ListXattrReply { names })
    }
}

impl Screened for pb::ListXattrRequest {
    fn session(&self) -> u64 {
        0
    }

    fn screen(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        screen.mask(&mut self.inode);
        Ok(())
    }

    fn filter(&self, reply: &mut pb::ListXattrReply, screen: &Screen<'_>) -> Option<ConfineCommand> {
        let is_squashed = screen.view.confinement().actor().is_some();
        reply.names.retain(|name| !(is_squashed && is_trusted_attribute(name)));
        None
    }
}

impl Operation for pb::GetParentRequest {
    const SINCE: FormatVersion = FormatVersion::FIRST;

    fn serve(self, call: &mut Call<'_>) -> Result<Action, CallError> {
        let state = call.state_of(self.inode)?;
        let parent = state.namespace().directory_of(inode(self.inode))?;
        let mut access = call.access(state, self.session);
        if let Some(parent) = parent {
            // Another session may have moved the object out of a delegated directory.
            access.entries(parent);
        }
        access.reply(&pb::GetParentReply { parent: parent.map(InodeId::raw) })
    }
}

impl Screened for pb::GetParentRequest {
    fn session(&self) -> u64 {
        self.session
    }

    fn screen(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        screen.mask(&mut self.inode);
        Ok(())
    }

    fn filter(&self, reply: &mut pb::GetParentReply, screen: &Screen<'_>) -> Option<ConfineCommand> {
        reply.parent = reply.parent.and_then(|parent| screen.shown_parent(self.inode, parent));
        None
    }
}

impl Operation for schema::OpenRequest {
    const SINCE: FormatVersion = FormatVersion::FIRST;

    fn serve(self, call: &mut Call<'_>) -> Result<Action, CallError> {
        let state = call.state_of(self.inode)?;
        call.may_use(session(self.session))?;
        let id = session(self.session);
        let target = inode(self.inode);
        if !state.session_table().session_is_active(id) {
            return Err(FsError::SessionExpired.into());
        }
        let attr = state.namespace().attributes(target)?;
        let cell = call.cells.state(state.cell());
        let tail = state.session_table().tails().get(&target).and_then(|tail| state.chunk(tail.chunk));
        // A report says that a program has the file open already. Any other first open of a file with an open tail that
        // the session does not hold must wait until the length is recovered, and the session is noted as an opener.
        if self.is_report {
            cell.leases.tails.forget_opener(target, id);
        } else if tail.is_some_and(|row| row.lease != Some(id)) && !cell.sessions.may_have_open(id, target) {
            cell.leases.tails.note_opener(state, target, id);
        }
        cell.sessions.touch(id, call.now.mono);
        cell.sessions.open(id, target, self.number);
        if self.is_report {
            return respond(&pb::OpenReply::default());
        }
        let inline = if attr.kind == FileKind::File { state.namespace().inline(target) } else { None };
        let reply = pb::OpenReply { attr: Some(attr.into()), inline };
        reply_with_content(call.access(state, self.session), state, self.inode, &reply)
    }
}

impl Screened for schema::OpenRequest {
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

impl Operation for pb::ReleaseRequest {
    const SINCE: FormatVersion = FormatVersion::FIRST;

    fn serve(self, call: &mut Call<'_>) -> Result<Action, CallError> {
        let Call { groups, now, .. } = *call;
        at_most(self.inodes.len(), RELEASE_MAX, "inodes")?;
        let group = groups.of_session(session(self.session))?;
        group.must_serve_reads(now.mono)?;
        call.may_use(session(self.session))?;
        let here = call.cells.state(group.cell());
        for raw in self.inodes {
            here.sessions.release(session(self.session), inode(raw), self.number);
            here.leases.release(session(self.session), inode(raw), Rights::BUFFER_CONTENT);
        }
        respond(&pb::Empty {})
    }
}

impl Screened for pb::ReleaseRequest {
    fn session(&self) -> u64 {
        self.session
    }

    /// It affects only what its session holds.
    fn screen(&mut self, _: &Screen<'_>) -> Result<(), CallError> {
        Ok(())
    }
}

impl Operation for schema::LocateRequest {
    const SINCE: FormatVersion = FormatVersion::FIRST;

    fn serve(self, call: &mut Call<'_>) -> Result<Action, CallError> {
        let conn = call.conn;
        // Only a leader with a lease may answer. A deposed one would name outdated versions.
        let state = call.state_of(self.inode)?;
        call.may_use(session(self.session))?;
        let mut reply = call.locator(state, self.session).locate(conn, &self)?;
        redirect::redirect(call, state, &self, &mut reply.chunks)?;
        // If another client has buffered changes of the file, the request waits for them and is served again.
        reply_with_content(call.access(state, self.session), state, self.inode, &reply)
    }
}

impl Screened for schema::LocateRequest {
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

impl Operation for pb::LocateFilesRequest {
    const SINCE: FormatVersion = FormatVersion::RESILIENCE;

    fn serve(self, call: &mut Call<'_>) -> Result<Action, CallError> {
        at_most(self.inodes.len(), GROUP_FILES_MAX, "inodes")?;
        let by = session(self.session);
        let conn = call.conn;
        let now = call.now.mono;
        let state = call.state_in(by.cell())?;
        call.may_use(by)?;
        let leases = &call.cells.state(state.cell()).leases;
        // A file is left out if another session may have buffered changes of it, or if it has an open tail, whose
        // length the leader does not know.
        let settled = self.inodes.into_iter().map(inode).filter(|file| {
            !leases.may_be_buffered(*file, by, now) && !state.session_table().tails().contains_key(file)
        });
        let files: Vec<pb::Attr> =
            settled.filter_map(|file| Some(state.namespace().attributes(file).ok()?.into())).collect();
        let contents = files.iter().filter_map(|attr| call.locator(state, self.session).content(conn, attr));
        respond(&pb::LocateFilesReply {
            contents: contents.filter(|content| content.encoded_len() <= CONTENT_BYTES_MAX).collect(),
        })
    }
}

impl Screened for pb::LocateFilesRequest {
    fn session(&self) -> u64 {
        self.session
    }

    fn screen(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        at_most(self.inodes.len(), GROUP_FILES_MAX, "inodes")?;
        self.inodes.retain(|raw| screen.admits(*raw) && screen.view.check_read(inode(*raw)).is_ok());
        Ok(())
    }
}

/// Returns the reply to an access to a file's content, or the action that waits if other sessions must first write back
/// their changes.
pub(super) fn reply_with_content(
    mut access: Access<'_>,
    state: &MetaState,
    raw: u64,
    reply: &impl Message,
) -> Result<Action, CallError> {
    access.object(&state.namespace().attributes(inode(raw))?);
    access.reply(reply)
}
