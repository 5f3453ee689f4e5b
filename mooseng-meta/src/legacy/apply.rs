//! Applies converted entries with the rules of the legacy release.
//!
//! A client has received the result of each committed entry, so a replay must not refuse a command that succeeded, or the reverse.
//! The current commands do the work. This file handles the cases in which they decide differently.

use bytes::Bytes;
use mooseng_types::{
    FILE_SIZE_MAX, FsError, InodeId, NAME_MAX, ServerId, SessionId, TimeNs, XATTR_VALUE_MAX,
};

use super::{LoggedEntry, STORED_REPLY, normalize_chunk};
use crate::chunk::FULL_LENGTH;
use crate::codec::v1::row::Digest;
use crate::command::{AttrCommand, Command, ContentCommand, Entry, Request, XattrMode};
use crate::digest::RollingHash;
use crate::key;
use crate::op::grant;
use crate::reply::Reply;
use crate::response::Response;
use crate::state::MetaState;
use crate::tables::Tables;

impl MetaState {
    /// Like [`MetaState::apply`], for an entry that may be a converted legacy entry.
    pub fn apply_logged(&mut self, index: u64, logged: &LoggedEntry) -> Response {
        self.apply_committed(index, logged).into()
    }

    /// Does the work of [`MetaState::apply_logged`], which only converts the result. The masters call this function,
    /// because a `Reply` has all attributes, whereas a `Response` has only those of the public API.
    #[doc(hidden)]
    pub fn apply_committed(&mut self, index: u64, logged: &LoggedEntry) -> Reply {
        if !logged.is_legacy {
            // A digest of 0 is `RollingHash::UNKNOWN`. The row `RESTART` shows that the legacy conversion has made it
            // unknown. The hash then starts again at the first current entry, which is the same one on all replicas.
            if self.digest() == 0 && self.tables.row(&key::DIGEST) == Some(Digest::RESTART) {
                self.tables.rows.digest = RollingHash::START;
            }
            return self.apply_for(index, &logged.entry, &logged.users);
        }
        // Replicas that were converted at different indexes would disagree on the rolling hash.
        self.tables.rows.digest = RollingHash::UNKNOWN;
        self.tables.rows.put_local(&key::DIGEST, Digest::RESTART.encode().into());
        self.skip(index);
        match logged.entry.request {
            None => run(&mut self.tables, &logged.entry),
            Some(request) => self.run_legacy_once(request, &logged.entry),
        }
    }

    /// Runs a numbered request, unless it has a stored reply. Unlike the current release, the legacy release did not
    /// limit the number of unacknowledged requests.
    fn run_legacy_once(&mut self, request: Request, entry: &Entry) -> Reply {
        let Request { id, acked_below } = request;
        let Some(window) = self.tables.windows.get(&id.session) else {
            return Reply::Refused(FsError::SessionExpired);
        };
        if id.seq < window.acked_below || acked_below > id.seq {
            return Reply::Refused(FsError::Invalid);
        }
        if let Some(reply) = self.session_table().stored_reply(id) {
            return reply;
        }
        let response = run(&mut self.tables, entry);
        // `LeaseHeld` is not final: the same request runs again once the lease has ended.
        if response != Reply::Refused(FsError::LeaseHeld) {
            store_reply(&mut self.tables, request);
        }
        response
    }
}

/// Records that a request has run, and drops the replies that its client has acknowledged.
fn store_reply(tables: &mut Tables, Request { id, acked_below }: Request) {
    // The command may have closed the session.
    let Some(window) = tables.windows.get_mut(&id.session) else { return };
    let first = key::response(id.session, window.acked_below);
    window.acked_below = window.acked_below.max(acked_below);
    window.highest = window.highest.max(id.seq);
    window.dirty = true;
    let mut acknowledged = Vec::new();
    tables.rows.scan(&key::responses(id.session), &first, &mut |key, _| {
        // The key is the table byte, the session and the sequence number.
        let seq = key::number_at(key, 9);
        let is_acknowledged = seq < acked_below;
        if is_acknowledged {
            acknowledged.push(key.to_vec());
        }
        is_acknowledged
    });
    for key in &acknowledged {
        tables.rows.delete_written_once(key);
    }
    tables.rows.put(&key::response(id.session, id.seq), STORED_REPLY.encode().into());
}

/// Runs a command, and leaves the rows that it changed as the converter would write them.
fn run(tables: &mut Tables, entry: &Entry) -> Reply {
    // The command appends the ids of the rows that it changes to these two lists.
    let inodes_before = tables.touched.inodes.len();
    let chunks_before = tables.touched.chunks.len();
    let result = run_command(tables, &entry.command, entry.stamp);
    let is_commit = matches!(entry.command, Command::Content(ContentCommand::CommitWrite { .. }));
    // `split_off` takes those ids from a list, and `put_inode` or `put_chunk` appends them again.
    for inode in tables.touched.inodes.split_off(inodes_before) {
        if let Some(mut row) = tables.inode(inode) {
            // A legacy inode has no content version, so the converter sets it to 0.
            row.content = 0;
            tables.put_inode(inode, &row);
        }
    }
    for chunk in tables.touched.chunks.split_off(chunks_before) {
        let Some(mut row) = tables.chunk(chunk) else {
            // The command has deleted the chunk. No `put_chunk` follows, but its id must stay in the list.
            tables.touched.chunks.push(chunk);
            continue;
        };
        // In the legacy release, a commit made the whole chunk valid.
        if is_commit {
            row.valid_length = FULL_LENGTH;
        }
        normalize_chunk(&mut row);
        tables.put_chunk(chunk, &row);
    }
    result.unwrap_or_else(Reply::Refused)
}

fn run_command(tables: &mut Tables, command: &Command, stamp: TimeNs) -> Result<Reply, FsError> {
    match command {
        Command::Content(ContentCommand::GrantWrite {
            session, inode, index, candidates, failed, ..
        }) => {
            grant_write(tables, *session, grant::Place { inode: *inode, index: *index }, candidates, failed)
        }
        Command::Attr(AttrCommand::SetXattr { inode, name, value, mode }) => {
            set_xattr(tables, stamp, *inode, name, value, *mode)
        }
        Command::Attr(AttrCommand::SetAttr { inode, change, session }) => {
            if let Some(size) = change.size {
                extend(tables, *inode, size, *session)?;
            }
            command.run(tables, stamp)
        }
        _ => command.run(tables, stamp),
    }
}

/// The legacy release let a file grow while another session held a write lease on it, which the current `SetAttr` may
/// refuse. This function grows the file first, so that `SetAttr` finds the size unchanged.
fn extend(tables: &mut Tables, inode: InodeId, size: u64, session: Option<SessionId>) -> Result<(), FsError> {
    session.map_or(Ok(()), |session| tables.need_session(session))?;
    let mut row = tables.need_file(inode)?;
    if row.size < size && size <= FILE_SIZE_MAX {
        tables.set_size(&mut row, size);
        tables.put_inode(inode, &row);
    }
    Ok(())
}

/// The legacy release dropped failed servers whether or not the others were up, and refused the grant if no server
/// would be left.
fn grant_write(
    tables: &mut Tables,
    session: SessionId,
    place: grant::Place,
    candidates: &[ServerId],
    failed: &[ServerId],
) -> Result<Reply, FsError> {
    tables.need_session(session)?;
    let have_failed = |servers: &[ServerId]| servers.iter().all(|server| failed.contains(server));
    let mut copies = Vec::new();
    if let Some((_, row)) = tables.chunk_at(place.inode, place.index) {
        copies = row.layout.copies()?.to_vec();
        if row.held_by_another(Some(session)).is_none() && have_failed(&copies) {
            if !row.is_uncommitted() {
                return Err(FsError::Io);
            }
            if have_failed(candidates) {
                return Err(FsError::NoSpace);
            }
        }
    }
    // The current `grant` drops failed servers only if another one is up, so all servers with a copy are passed as up.
    let servers = grant::Servers { candidates, failed, up: &copies, nothing_written: false, renew: false };
    grant::grant(tables, session, place, servers)
}

/// Sets an extended attribute as the legacy release did, which had no limit on the length of an inode's name list.
fn set_xattr(
    tables: &mut Tables,
    stamp: TimeNs,
    inode: InodeId,
    name: &Bytes,
    value: &Bytes,
    mode: XattrMode,
) -> Result<Reply, FsError> {
    let mut row = tables.need(inode)?;
    if name.is_empty() || name.len() > NAME_MAX {
        return Err(FsError::Invalid);
    }
    if value.len() > XATTR_VALUE_MAX {
        return Err(FsError::AttributeTooBig);
    }
    let key = key::xattr(inode, name);
    match (mode, tables.rows.contains(&key)) {
        (XattrMode::Create, true) => return Err(FsError::Exists),
        (XattrMode::Replace, false) => return Err(FsError::NoAttribute),
        (_, true) => {}
        // In the name list, each name ends with a NUL byte.
        (_, false) => row.xattr_names = row.xattr_names.saturating_add(name.len() as u32 + 1),
    }
    tables.rows.put(&key, value.clone());
    row.ctime = stamp;
    tables.put_inode(inode, &row);
    Ok(Reply::Done)
}
