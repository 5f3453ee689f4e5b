//! A look at objects of a cell: what it gives read leases on, and whose content it has to wait for.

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

/// Requests that wait for content that is held back. One more is refused, and its sender asks again.
const REQUESTS_MAX: usize = 4096;

/// A file without content that is older than this is no new one, and in a directory that has not changed for so long nobody makes names by himself. A
/// client goes by either for a minute only; the rest is for clocks that differ.
const NEW_FOR: Duration = Duration::from_mins(10);

/// Whether an earlier leader may have delegated the object, by what the masters know of it.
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

/// Somebody looks at objects.
pub(super) struct Look<'a> {
    leases: &'a mut ReadLeases,
    state: &'a MetaState,
    /// Who, if it is a session that may have read leases.
    by: Option<SessionId>,
    now: Now,
    waits: Waits,
}

impl Look<'_> {
    /// At the names in a directory. Returns whether the session has a read lease on it from here on.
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

    /// At an object's attributes, or its content; as [`Look::names`].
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

    /// Whether others hold something back: what the state says may not be told.
    pub(super) fn must_wait(&self) -> bool {
        !self.waits.is_empty()
    }

    /// At an object's attributes and nothing else. With `delegate` the session wants to change those of a file by itself, or the names
    /// of a directory.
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

    /// The request is answered when the masters have everything.
    pub(super) fn wait(self) -> Answer {
        Answer::Await(self.state.cell(), self.waits)
    }

    /// What comes of it: the reply, or that content has to be waited for.
    pub(super) fn reply(self, reply: &impl Message) -> Result<Answer, CallError> {
        if self.must_wait() { Ok(self.wait()) } else { answer(reply) }
    }
}

/// A request that is answered when the masters have what others hold back.
#[derive(Debug)]
pub(crate) struct HeldRequest {
    pub(crate) from: Principal,
    pub(crate) conn: ConnId,
    pub(crate) header: Header,
    pub(crate) body: Bytes,
    waits: Waits,
}

/// Those of a cell, in the order in which they came.
#[derive(Debug, Default)]
pub(super) struct HeldRequests(Vec<HeldRequest>);

impl HeldRequests {
    /// A connection ended: nobody waits for the answers to its requests.
    pub(super) fn forget(&mut self, conn: ConnId) {
        self.0.retain(|held| held.conn != conn);
    }

    /// All: this master leads no more.
    pub(super) fn take_all(&mut self) -> Vec<HeldRequest> {
        std::mem::take(&mut self.0)
    }
}

impl Desk {
    /// A look at a state, for this session if it may be one of the caller's.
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

    /// What a command has to wait for before it is proposed: others may hold back content of files, or names in directories, that it changes or takes away.
    pub(super) fn delegated_to_others(
        &mut self,
        state: &MetaState,
        command: &Command,
        by: Option<SessionId>,
        now: Now,
    ) -> Waits {
        let mut waits = Waits::default();
        // The request of a session that has ended is refused. Its client may hold the file back under its next one, until it has this answer.
        if state.level() < Level::DELEGATIONS
            || by.is_some_and(|by| state.session_has_ended(by) || state.session_lapsed_at(by).is_some())
        {
            return waits;
        }
        let leases = &mut self.cell(state.cell()).read_leases;
        // What a client has changed by itself an earlier leader had left to it. Clients tell that before they come forward: they would wait for each other.
        let awaits_strangers = leases.awaits_strangers(now.mono) && !command.is_own();
        let mut look = |inode| {
            let is_new =
                || state.getattr(inode).is_ok_and(|attr| may_be_delegated(&attr, state.level(), now));
            leases.look((inode, awaits_strangers && is_new()), by, now.mono, &mut waits);
        };
        command.each_object(&mut look);
        command.each_name(&mut |directory, name| {
            // What is in a file does not matter any more.
            if let Ok(attr) = state.lookup(directory, name)
                && attr.kind == FileKind::Directory
            {
                look(attr.inode);
            }
        });
        waits
    }

    /// Keeps a request until nobody holds anything back that it is about.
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

    /// Requests that need not wait any more.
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
