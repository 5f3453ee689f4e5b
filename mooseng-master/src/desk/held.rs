//! Delays the reply to a change until no other session caches the state that it replaced ([`super::read_leases`]).

use std::time::Duration;

use mooseng_meta::Touched;
use mooseng_protocol::frame::Header;
use mooseng_protocol::limits::{FORGET_MAX, HELD_BACK_MAX};
use mooseng_protocol::pb;
use mooseng_protocol::principal::Principal;
use mooseng_protocol::status::CallError;
use mooseng_types::{CellId, InodeId, SessionId};

use super::read_leases::{Forget, Waits};
use super::requests::{Answer, answer, at_most};
use super::{CellDesk, Desk, changes};
use crate::conn::ConnId;
use crate::group::Groups;

/// The delayed replies of a cell, in the order of the changes.
#[derive(Debug, Default)]
pub(super) struct HeldAnswers(Vec<Held>);

#[derive(Debug)]
struct Held {
    conn: ConnId,
    to: Header,
    answer: Result<Vec<u8>, CallError>,
    waits: Waits,
}

impl HeldAnswers {
    /// Drops the delayed replies for a closed connection.
    pub(super) fn forget(&mut self, conn: ConnId) {
        self.0.retain(|held| held.conn != conn);
    }

    /// Removes all replies and returns their destinations, when this master loses leadership.
    pub(super) fn take_all(&mut self) -> Vec<(ConnId, Header)> {
        std::mem::take(&mut self.0).into_iter().map(|held| (held.conn, held.to)).collect()
    }
}

impl CellDesk {
    /// Marks unresponsive sessions as in doubt, since they may have unreported open files. No file is permanently
    /// deleted until they report them.
    fn doubt_silent(&mut self) {
        for session in self.read_leases.take_silent() {
            self.sessions.doubt(session);
        }
    }
}

impl Desk {
    /// Sends other sessions invalidations for an applied entry. `by` is the requesting session, if any. Returns what
    /// the reply must wait for.
    pub(super) fn forget_changed(
        &mut self,
        cell: CellId,
        touched: &Touched,
        by: Option<SessionId>,
        now: Duration,
    ) -> Waits {
        let here = self.cell(cell);
        if !here.leads {
            return Waits::default();
        }
        let leases = &mut here.read_leases;
        let waits = if touched.again {
            leases.again(by, now)
        } else {
            leases.changed(&touched.inodes, &touched.names, by, now)
        };
        here.doubt_silent();
        if !waits.is_empty() {
            self.tell_to_forget(cell, now);
        }
        waits
    }

    /// Replies to a change, immediately or once all waits are satisfied.
    pub(super) fn answer_change(
        &mut self,
        cell: CellId,
        (conn, to): (ConnId, Header),
        answer: Result<Vec<u8>, CallError>,
        waits: Waits,
    ) {
        if waits.is_empty() {
            self.out.reply(conn, to, answer.as_deref());
        } else {
            self.cell(cell).held.0.push(Held { conn, to, answer, waits });
        }
    }

    /// Sends the invalidations that are due.
    pub(super) fn tell_to_forget(&mut self, cell: CellId, now: Duration) {
        let Some(cell) = self.cells.get_mut(&cell) else { return };
        let due = cell.read_leases.due(now, |session| cell.sessions.conn(session));
        cell.doubt_silent();
        for (conn, forget) in due {
            let Forget { session, epoch, number, inodes, changed } = forget;
            let changed = changed.into_iter().map(|(directory, names)| pb::ChangedNames {
                directory: directory.raw(),
                names: names.into_iter().map(|name| name.into_bytes().into()).collect(),
            });
            let inodes = inodes.iter().map(|inode| inode.raw()).collect();
            self.out.push(
                conn,
                &pb::Forget {
                    session: session.raw(),
                    number,
                    inodes,
                    read_epoch: epoch,
                    changed: changed.collect(),
                },
            );
        }
    }

    /// Sends due invalidations and replies, after time has passed or a session has responded.
    pub(super) fn look_after_held(&mut self, cell: CellId, now: Duration) {
        self.tell_to_forget(cell, now);
        let Some(cell) = self.cells.get_mut(&cell) else { return };
        let leases = &cell.read_leases;
        for held in cell.held.0.extract_if(.., |held| leases.may_answer(&held.waits, now)) {
            self.out.reply(held.conn, held.to, held.answer.as_deref());
        }
    }

    /// Handles a session's acknowledgement of invalidations.
    pub(super) fn confirm_forgotten(
        &mut self,
        groups: &Groups,
        now: Duration,
        from: &Principal,
        it: &pb::AcknowledgeForgetRequest,
    ) -> Result<Answer, CallError> {
        at_most(it.open_inodes.len(), FORGET_MAX, "open_inodes")?;
        at_most(it.still_delegated.len(), HELD_BACK_MAX, "still_delegated")?;
        let session = changes::session(it.session);
        let cell = groups.of_session(session)?.cell();
        self.may_use(from, session)?;
        let here = self.cell(cell);
        for raw in &it.open_inodes {
            here.sessions.open(session, InodeId::from_raw(*raw), it.open_number);
        }
        let retained: Vec<InodeId> = it.still_delegated.iter().copied().map(InodeId::from_raw).collect();
        here.read_leases.confirmed_retaining(session, (it.read_epoch, it.number), &retained);
        self.look_after_held(cell, now);
        answer(&pb::Empty {})
    }
}

#[cfg(test)]
mod tests {
    use mooseng_protocol::rpc::Rpc as _;

    use super::*;
    use crate::core::testing::{Leader, number};

    /// Opens a session that takes read leases, over connection `client`.
    fn reader(leader: &mut Leader, client: u8) -> u64 {
        let session = leader.open(client);
        let counts_for = [1, 2].map(|read_epoch| {
            let resume =
                pb::ResumeSessionRequest { session, read_epoch, list_follows: true, ..Default::default() };
            leader.ask(client.into(), &resume).unwrap().read_lease_ms
        });
        assert_eq!(counts_for, [Some(0), Some(2000)]);
        session
    }

    #[test]
    fn a_change_is_answered_when_the_other_session_has_forgotten_what_it_replaces() {
        let mut leader = Leader::new();
        let [writer, looker] = [1, 2].map(|client| reader(&mut leader, client));
        let look = pb::GetAttrRequest { inode: 1, session: looker, delegate: false };
        assert!(leader.ask(2, &look).unwrap().leased);
        leader.pushed.clear();

        let meta = Some(pb::RequestMeta { session: writer, seq: 1, acked_below: 1 });
        let make = pb::CreateRequest { meta, parent: 1, name: "a".into(), kind: 4, ..Default::default() };
        assert_eq!(leader.send(1, 7, &make), []);
        assert_eq!(leader.pass(Duration::from_millis(100)), []);
        let [(conn, frame)] = &leader.pushed[..] else { panic!("{:?}", leader.pushed) };
        assert_eq!((number(*conn), frame.header.kind), (2, pb::Forget::KIND));

        let confirm =
            pb::AcknowledgeForgetRequest { session: looker, number: 1, read_epoch: 2, ..Default::default() };
        let answers = leader.send(2, 8, &confirm);
        let answered: Vec<_> = answers.iter().map(|(conn, it)| (number(*conn), it.header.request)).collect();
        assert_eq!(answered, [(1, 7), (2, 8)]);
        let others = Leader::read::<pb::CreateRequest>(&answers[0].1).unwrap().directories.unwrap().others;
        assert_eq!(others.len(), 1, "what was made is named");
        assert!(leader.ask(2, &look).unwrap().attr.unwrap().nlink == 3);
    }

    #[test]
    fn a_removed_file_that_a_silent_session_may_have_open_is_kept_until_it_has_spoken() {
        let mut leader = Leader::new();
        let [writer, looker] = [1, 2].map(|client| reader(&mut leader, client));
        let meta = |seq| Some(pb::RequestMeta { session: writer, seq, acked_below: seq });
        let make =
            pb::CreateRequest { meta: meta(1), parent: 1, name: "a".into(), kind: 8, ..Default::default() };
        let file = leader.ask(1, &make).unwrap().attr.unwrap().inode;
        let look = pb::GetAttrRequest { inode: file, session: looker, delegate: false };
        assert!(leader.ask(2, &look).unwrap().leased);
        let remove = pb::UnlinkRequest { meta: meta(2), parent: 1, name: "a".into(), ..Default::default() };
        assert_eq!(leader.send(1, 7, &remove), []);
        let answers = leader.pass(Duration::from_secs(3));
        assert_eq!(answers.len(), 1, "it is not waited for any longer");
        assert!(leader.ask(2, &look).is_ok(), "it may have it open");

        let resume = pb::ResumeSessionRequest {
            session: looker,
            list_follows: true,
            as_of: 9,
            read_epoch: 3,
            ..Default::default()
        };
        leader.ask(2, &resume).unwrap();
        leader.pass(Duration::from_secs(1));
        assert!(leader.ask(2, &look).is_err(), "nobody has it open");
    }
}
