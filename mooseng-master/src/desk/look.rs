//! Checks accesses to a cell's objects for delegation conflicts, and grants read leases.

use std::time::Duration;

use bytes::Bytes;
use mooseng_meta::{Command, MetaState};
use mooseng_protocol::frame::Header;
use mooseng_protocol::pb;
use mooseng_protocol::principal::Principal;
use mooseng_protocol::status::CallError;
use mooseng_types::{Attr, CellId, FileKind, InodeId, Level, SessionId, TimeNs};
use prost::Message;

use super::read_leases::{ReadLeases, Waits};
use super::requests::{Answer, answer, attr_reply};
use super::{Desk, changes};
use crate::conn::ConnId;
use crate::group::Now;

/// The maximum number of requests that wait for write-back. Further ones are refused, and their senders retry.
const REQUESTS_MAX: usize = 4096;

/// The age after which an empty file is not new, and an unchanged directory is not delegated. A client uses either
/// delegation for only a minute; the rest is a margin for clock skew.
const NEW_FOR: Duration = Duration::from_mins(10);

/// Whether an earlier leader may have delegated the object, judging by its stored attributes.
fn may_be_delegated(attr: &Attr, level: Level, now: Now) -> bool {
    let is_young = |since: TimeNs| {
        let age = now.wall.raw().saturating_sub(since.raw());
        i128::from(age) < NEW_FOR.as_nanos() as i128
    };
    match attr.kind {
        FileKind::File if level >= Level::OWN_ATTRIBUTES => true,
        FileKind::File => level >= Level::DELEGATIONS && attr.content_version == 0 && is_young(attr.btime),
        FileKind::Directory if level >= Level::OWN_DIRECTORIES => true,
        FileKind::Directory => level >= Level::OWN_CHANGES && is_young(attr.ctime),
        _ => false,
    }
}

/// An access to objects.
pub(super) struct Look<'a> {
    leases: &'a mut ReadLeases,
    state: &'a MetaState,
    /// The accessing session, if it may hold read leases.
    by: Option<SessionId>,
    now: Now,
    waits: Waits,
}

impl Look<'_> {
    /// Accesses the entries of a directory. Returns whether the session now has a read lease on it.
    pub(super) fn names(&mut self, directory: InodeId) -> bool {
        let (state, now) = (self.state, self.now);
        let is_new =
            || state.getattr(directory).is_ok_and(|attr| may_be_delegated(&attr, state.level(), now));
        let is_new = self.leases.awaits_strangers(now.mono) && is_new();
        let leased = self.at((directory, is_new), FileKind::Directory);
        if !leased && !self.must_wait() {
            self.leases.looked(directory, now.mono);
        }
        leased
    }

    /// Accesses an object's attributes or content; otherwise like [`Look::names`].
    pub(super) fn object(&mut self, attr: &Attr) -> bool {
        let leased = self.at((attr.inode, may_be_delegated(attr, self.state.level(), self.now)), attr.kind);
        if !leased && !self.must_wait() && attr.kind == FileKind::File {
            self.leases.looked_at_file(attr.inode, self.now.mono);
        }
        leased
    }

    fn at(&mut self, object: (InodeId, bool), kind: FileKind) -> bool {
        if self.state.level() >= Level::DELEGATIONS {
            self.leases.look(object, self.by, self.now.mono, &mut self.waits);
        }
        let grant = if kind == FileKind::File { ReadLeases::grant_file } else { ReadLeases::grant };
        !self.must_wait() && self.by.is_some_and(|by| grant(self.leases, by, object.0, self.now.mono))
    }

    /// Whether other sessions may have buffered changes, so that the stored state must not be returned.
    pub(super) fn must_wait(&self) -> bool {
        !self.waits.is_empty()
    }

    /// Accesses only an object's attributes. With `delegate`, the session asks for a delegation of a file's attributes
    /// or a directory's entries.
    pub(super) fn attributes(mut self, attr: Attr, delegate: bool) -> Result<Answer, CallError> {
        let leased = self.object(&attr);
        let (level, now) = (self.state.level(), self.now.mono);
        let by = self.by.filter(|_| delegate && leased && attr.nlink > 0);
        let delegated = by.is_some_and(|by| match attr.kind {
            FileKind::File => {
                level >= Level::OWN_ATTRIBUTES && self.leases.delegate_attributes(by, attr.inode, now)
            }
            FileKind::Directory => {
                level >= Level::OWN_DIRECTORIES && self.leases.delegate_names(by, attr.inode, now)
            }
            _ => false,
        });
        self.reply(&pb::AttrReply { delegated, ..attr_reply(attr, leased) })
    }

    /// Defers the request until the buffered changes have reached the masters.
    pub(super) fn wait(self) -> Answer {
        Answer::Await(self.state.cell(), self.waits)
    }

    /// Returns the reply, or defers the request if it must wait for write-back.
    pub(super) fn reply(self, reply: &impl Message) -> Result<Answer, CallError> {
        if self.must_wait() { Ok(self.wait()) } else { answer(reply) }
    }
}

/// A request that is deferred until other sessions' buffered changes have reached the masters.
#[derive(Debug)]
pub(crate) struct HeldRequest {
    pub(crate) from: Principal,
    pub(crate) conn: ConnId,
    pub(crate) header: Header,
    pub(crate) body: Bytes,
    waits: Waits,
}

/// The deferred requests of a cell, in arrival order.
#[derive(Debug, Default)]
pub(super) struct HeldRequests(Vec<HeldRequest>);

impl HeldRequests {
    /// Drops the deferred requests of a closed connection.
    pub(super) fn forget(&mut self, conn: ConnId) {
        self.0.retain(|held| held.conn != conn);
    }

    /// Removes and returns all requests, when this master loses leadership.
    pub(super) fn take_all(&mut self) -> Vec<HeldRequest> {
        std::mem::take(&mut self.0)
    }
}

impl Desk {
    /// Starts an access to a state, on behalf of this session if the caller may use it.
    pub(super) fn look<'a>(
        &'a mut self,
        state: &'a MetaState,
        from: &Principal,
        session: u64,
        now: Now,
    ) -> Look<'a> {
        let (cell, session) = (state.cell(), changes::session(session));
        let may =
            state.level() >= Level::LEASES && session.cell() == cell && self.may_use(from, session).is_ok();
        Look {
            leases: &mut self.cell(cell).read_leases,
            state,
            by: may.then_some(session),
            now,
            waits: Waits::default(),
        }
    }

    /// Returns what a command must wait for before it is proposed. Other sessions may have buffered file content or
    /// directory entries that it changes or removes.
    pub(super) fn delegated_to_others(
        &mut self,
        state: &MetaState,
        command: &Command,
        by: Option<SessionId>,
        now: Now,
    ) -> Waits {
        let mut waits = Waits::default();
        // A request of an ended session is refused. Its client may hold the file's delegation under its next session
        // until it gets this reply.
        if state.level() < Level::DELEGATIONS
            || by.is_some_and(|by| state.session_has_ended(by) || state.session_lapsed_at(by).is_some())
        {
            return waits;
        }
        let leases = &mut self.cell(state.cell()).read_leases;
        // A delegated operation was permitted by an earlier leader. Clients send such operations before they resume, so
        // they would wait for each other.
        let awaits_strangers = leases.awaits_strangers(now.mono) && !command.is_own();
        let mut look = |inode| {
            let is_new =
                || state.getattr(inode).is_ok_and(|attr| may_be_delegated(&attr, state.level(), now));
            leases.look((inode, awaits_strangers && is_new()), by, now.mono, &mut waits);
        };
        command.each_object(&mut look);
        command.each_name(&mut |directory, name| {
            // The content of a file is irrelevant at this point.
            if let Ok(attr) = state.lookup(directory, name)
                && attr.kind == FileKind::Directory
            {
                look(attr.inode);
            }
        });
        waits
    }

    /// Defers a request until no session has buffered changes that affect it.
    pub(super) fn hold_request(
        &mut self,
        cell: CellId,
        now: Duration,
        from: &Principal,
        (conn, header, body): (ConnId, Header, Bytes),
        waits: Waits,
    ) {
        self.tell_to_forget(cell, now);
        let held = &mut self.cell(cell).held_requests.0;
        if held.len() >= REQUESTS_MAX {
            let message = "too many requests wait for what other clients hold back".to_owned();
            return self.out.reply(conn, header, Err(&CallError::Unavailable { message }));
        }
        held.push(HeldRequest { from: from.clone(), conn, header, body, waits });
    }

    /// Removes and returns the requests that no longer need to wait.
    pub(crate) fn take_ready(&mut self, now: Duration) -> Vec<HeldRequest> {
        let mut ready = Vec::new();
        for cell in self.cells.values_mut().filter(|cell| !cell.held_requests.0.is_empty()) {
            let leases = &cell.read_leases;
            ready.extend(cell.held_requests.0.extract_if(.., |held| leases.may_answer(&held.waits, now)));
        }
        ready
    }
}

#[cfg(test)]
mod tests;
