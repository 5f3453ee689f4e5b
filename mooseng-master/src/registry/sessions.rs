//! The leader's view of client sessions: which are alive, and which inodes each has open. This is soft state. After a
//! leader change every session reports its open files again, and no unlinked file is reaped until all have done so or
//! timed out. A session that times out lapses: it keeps its open files and write leases, but delays no other client.

mod exports;
mod held;
mod open_files;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

pub(crate) use mooseng_meta::session::display_name;
use mooseng_protocol::principal::Credential;
use mooseng_types::{ChunkIndex, ExportId, InodeId, SessionId};

pub(crate) use self::exports::{export_of, stored_client, stored_client_of};
use self::open_files::OpenFiles;
use crate::conn::ConnId;

/// How long a mount reported as dead has to show activity. A live one reconnects well within this time.
const REPLACED_AFTER: Duration = Duration::from_secs(2);

/// The most lapsed sessions that are kept, for each export and for unconfined clients. Beyond it the oldest ones end.
const LAPSED_MAX: usize = 1024;
/// The most revocations that are queued. A request that still waits queues its revocation again.
const REVOCATIONS_MAX: usize = 1024;

/// The random identity of a client.
pub type ClientId = [u8; 16];

#[derive(Debug)]
struct Session {
    /// The client that owns the session.
    client: ClientId,
    conn: Option<ConnId>,
    heard: Duration,
    /// When its connection ended.
    left: Duration,
    /// Whether a mount of the same name has reported this one as dead.
    replaced: bool,
    /// Whether this leader's record of its open files is current. Unlike `listed`, it is cleared when the list must be
    /// sent again.
    confirmed: bool,
    /// It has sent this leader its open files at least once.
    listed: bool,
    files: OpenFiles,
    lapse: Option<Lapse>,
    /// Write-back failures that its client reports.
    losses: u64,
    /// The source address of its last closed connection.
    address: Option<IpAddr>,
    /// The credential of that connection.
    credential: Option<Credential>,
    /// Whether it is about to be evicted, so that its leases must not be renewed.
    evicted: bool,
    traffic: Option<Traffic>,
    machine: Machine,
    /// The last that it has reported. A client without one ignores rate limits.
    rate_use: Option<RateUse>,
}

/// How a client uses its rate limits.
#[derive(Debug)]
pub(crate) struct RateUse {
    pub(crate) is_throttled: bool,
    /// The limited exports that a gateway is serving.
    pub(crate) exports: Vec<ExportId>,
}

/// What is wrong with a client's machine, as of its last keep-alive.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub(crate) struct Machine {
    /// How far its clock is ahead, if it is far off.
    pub(crate) clock_skew_s: i64,
    /// The numbers of its `MountHazard`s.
    pub(crate) hazards: Vec<i32>,
}

/// The chunk data that a client has transferred, as of its last keep-alive.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Traffic {
    /// Bytes read since the client started.
    pub read_bytes: u64,
    /// Bytes written since then.
    pub written_bytes: u64,
    /// The client's monotonic clock at that moment.
    pub clock_ms: u64,
}

/// A session had been lapsed for `before` at the time `at`.
#[derive(Clone, Copy, Debug)]
struct Lapse {
    at: Duration,
    before: Duration,
}

impl Session {
    fn new(client: ClientId, now: Duration, confirmed: bool) -> Self {
        let files = OpenFiles::default();
        Self {
            client,
            conn: None,
            heard: now,
            left: Duration::ZERO,
            replaced: false,
            confirmed,
            listed: confirmed,
            files,
            lapse: None,
            losses: 0,
            address: None,
            credential: None,
            evicted: false,
            traffic: None,
            machine: Machine::default(),
            rate_use: None,
        }
    }

    fn is_silent(&self, now: Duration, timeout: Duration) -> bool {
        now.saturating_sub(self.heard) > timeout
    }

    /// Whether another mount has reported this one as dead, and it has shown no activity for `REPLACED_AFTER`.
    fn is_replaced(&self, now: Duration) -> bool {
        self.replaced && self.conn.is_none() && now.saturating_sub(self.heard.max(self.left)) > REPLACED_AFTER
    }

    fn lapsed_for(&self, now: Duration) -> Duration {
        self.lapse.map_or(Duration::ZERO, |lapse| lapse.before + now.saturating_sub(lapse.at))
    }
}

/// All sessions.
#[derive(Debug, Default)]
pub struct Sessions {
    sessions: BTreeMap<SessionId, Session>,
    /// Write leases of lapsed sessions that another client or repair waits for.
    revocations: BTreeSet<(InodeId, ChunkIndex)>,
    /// Some of the deleted files that the previous leader left.
    inherited: Vec<InodeId>,
}

impl Sessions {
    /// Resets the table when this master becomes leader. The stored sessions get their full timeout to resume.
    pub fn begin(&mut self, now: Duration, sessions: impl IntoIterator<Item = (SessionId, ClientId)>) {
        self.sessions =
            sessions.into_iter().map(|(id, client)| (id, Session::new(client, now, false))).collect();
        self.revocations.clear();
    }

    /// Adds a session that an earlier leader opened. It gets its full timeout to report its open files.
    pub fn known(&mut self, id: SessionId, client: ClientId, now: Duration) {
        self.sessions.entry(id).or_insert(Session::new(client, now, false));
    }

    /// Adds a new session, which has no open files.
    pub fn opened(&mut self, id: SessionId, client: ClientId, now: Duration) {
        self.sessions.entry(id).or_insert(Session::new(client, now, true)).heard = now;
    }

    /// A session has lapsed, `before` ago. It may not have read leases until its client reclaims it.
    pub fn lapsed(&mut self, id: SessionId, before: Duration, now: Duration) {
        if let Some(session) = self.sessions.get_mut(&id) {
            session.lapse.get_or_insert(Lapse { at: now, before });
        }
    }

    /// Records that the client has reopened its session. After a lapse it must list its open files again.
    pub fn reclaimed(&mut self, id: SessionId, now: Duration) {
        if let Some(session) = self.sessions.get_mut(&id)
            && session.lapse.is_some()
        {
            session.lapse = None;
            session.confirmed = false;
            session.heard = now;
            session.replaced = false;
        }
    }

    /// Whether the session has lapsed, or this leader has proposed that it does.
    #[must_use]
    pub fn is_lapsed(&self, id: SessionId) -> bool {
        self.sessions.get(&id).is_some_and(|session| session.lapse.is_some())
    }

    /// Queues the revocation of a lapsed session's write lease.
    pub fn revoke(&mut self, inode: InodeId, index: ChunkIndex) {
        if self.revocations.len() < REVOCATIONS_MAX {
            self.revocations.insert((inode, index));
        }
    }

    /// Takes the queued revocations.
    pub fn take_revocations(&mut self) -> BTreeSet<(InodeId, ChunkIndex)> {
        std::mem::take(&mut self.revocations)
    }

    /// Records how many recent write-back failures a client reports.
    pub fn set_losses(&mut self, id: SessionId, losses: u64) {
        if let Some(session) = self.sessions.get_mut(&id) {
            session.losses = losses;
        }
    }

    pub(crate) fn set_machine(&mut self, id: SessionId, machine: Machine) {
        if let Some(session) = self.sessions.get_mut(&id) {
            session.machine = machine;
        }
    }

    pub(crate) fn set_rate_use(&mut self, id: SessionId, report: RateUse) {
        if let Some(session) = self.sessions.get_mut(&id) {
            session.rate_use = Some(report);
        }
    }

    pub(crate) fn rate_use(&self, id: SessionId) -> Option<&RateUse> {
        self.sessions.get(&id)?.rate_use.as_ref()
    }

    /// Returns the machine of a connected client, if something is wrong with it.
    pub(crate) fn faulty_machine(&self, id: SessionId) -> Option<&Machine> {
        let connected = self.sessions.get(&id).filter(|session| session.conn.is_some())?;
        Some(&connected.machine).filter(|machine| **machine != Machine::default())
    }

    /// Records the byte counters that a client reports.
    pub fn set_traffic(&mut self, id: SessionId, traffic: Traffic) {
        if let Some(session) = self.sessions.get_mut(&id) {
            session.traffic = Some(traffic);
        }
    }

    /// The byte counters that a client last reported to this leader.
    #[must_use]
    pub fn traffic(&self, id: SessionId) -> Option<Traffic> {
        self.sessions.get(&id)?.traffic
    }

    /// The recent write-back failures of an active session.
    #[must_use]
    pub fn losses(&self, id: SessionId) -> u64 {
        self.sessions.get(&id).filter(|session| session.lapse.is_none()).map_or(0, |session| session.losses)
    }

    /// Marks a session as about to be evicted, or removes the mark.
    pub fn set_evicted(&mut self, id: SessionId, evicted: bool) {
        if let Some(session) = self.sessions.get_mut(&id) {
            session.evicted = evicted;
        }
    }

    /// Whether the session is about to be evicted.
    #[must_use]
    pub fn is_evicted(&self, id: SessionId) -> bool {
        self.sessions.get(&id).is_some_and(|session| session.evicted)
    }

    /// Keeps the source address of a connection that is closing, for the sessions that use it.
    pub fn remember_address(&mut self, conn: ConnId, address: Option<IpAddr>) {
        self.remember_peer(conn, address, None);
    }

    /// Returns the credentials of the sessions that have been disconnected and silent for longer than `silence`.
    pub(crate) fn departed(&self, now: Duration, silence: Duration) -> Vec<(SessionId, Credential)> {
        let gone = self
            .sessions
            .iter()
            .filter(|(_, session)| session.conn.is_none() && session.is_silent(now, silence));
        gone.filter_map(|(id, session)| Some((*id, session.credential.clone()?))).collect()
    }

    /// Like [`Sessions::remember_address`], and keeps the peer's credential too.
    pub(crate) fn remember_peer(
        &mut self,
        conn: ConnId,
        address: Option<IpAddr>,
        credential: Option<&Credential>,
    ) {
        for session in self.sessions.values_mut().filter(|session| session.conn == Some(conn)) {
            session.address = address.or(session.address);
            session.credential = credential.cloned();
        }
    }

    /// Returns the source address of the session's last closed connection.
    #[must_use]
    pub fn last_address(&self, id: SessionId) -> Option<IpAddr> {
        self.sessions.get(&id)?.address
    }

    /// Returns the time since the session was last heard from.
    #[must_use]
    pub fn idle(&self, id: SessionId, now: Duration) -> Duration {
        self.sessions.get(&id).map_or(Duration::ZERO, |session| now.saturating_sub(session.heard))
    }

    /// Returns the session's open files, or `None` until it has sent them to this leader.
    #[must_use]
    pub fn open_files(&self, id: SessionId) -> Option<impl ExactSizeIterator<Item = InodeId>> {
        Some(self.sessions.get(&id).filter(|session| session.listed)?.files.inodes())
    }

    /// Whether a session has a file open, or has not sent its list to this leader.
    pub(crate) fn may_have_open(&self, id: SessionId, inode: InodeId) -> bool {
        self.sessions.get(&id).is_none_or(|session| !session.listed || session.files.is_open(inode))
    }

    /// Removes an ended session.
    pub fn closed(&mut self, id: SessionId) {
        self.sessions.remove(&id);
    }

    /// Records that a session is alive and receives pushes over `conn`.
    pub fn resumed(&mut self, id: SessionId, conn: ConnId, now: Duration) {
        self.touch(id, now);
        if let Some(session) = self.sessions.get_mut(&id) {
            session.conn = Some(conn);
        }
    }

    /// Marks a session's open files as unknown until it reports them.
    pub fn mark_unconfirmed(&mut self, id: SessionId) {
        if let Some(session) = self.sessions.get_mut(&id) {
            session.confirmed = false;
        }
    }

    /// Records all open files of a session, as of its open or release numbered `as_of`.
    pub fn list_open(&mut self, id: SessionId, as_of: u64, open: impl IntoIterator<Item = InodeId>) {
        if let Some(session) = self.sessions.get_mut(&id) {
            session.files.list(as_of, open);
            session.confirmed = true;
            session.listed = true;
        }
    }

    /// Records that a request of the session has arrived.
    pub fn touch(&mut self, id: SessionId, now: Duration) {
        if let Some(session) = self.sessions.get_mut(&id) {
            session.heard = now;
            session.replaced = false;
        }
    }

    /// Records that the session opened an inode. `number` orders its opens and releases.
    pub fn open(&mut self, id: SessionId, inode: InodeId, number: u64) {
        if let Some(session) = self.sessions.get_mut(&id) {
            session.files.open(inode, number);
        }
    }

    /// Records that the session closed an inode, unless it has opened it under a higher number.
    pub fn release(&mut self, id: SessionId, inode: InodeId, number: u64) {
        if let Some(session) = self.sessions.get_mut(&id) {
            session.files.release(inode, number);
        }
    }

    /// Records that another mount claims to replace this session's dead mount. The session ends unless it shows
    /// activity soon.
    pub fn replaced(&mut self, id: SessionId) {
        if let Some(session) = self.sessions.get_mut(&id).filter(|session| session.conn.is_none()) {
            session.replaced = true;
        }
    }

    /// Handles a closed connection. The session stays, since its client may reconnect.
    pub fn disconnected(&mut self, conn: ConnId, now: Duration) {
        for session in self.sessions.values_mut().filter(|session| session.conn == Some(conn)) {
            session.conn = None;
            session.left = now;
        }
    }

    /// Returns the client that owns a session, or `None` if the session is unknown here.
    #[must_use]
    pub fn client(&self, id: SessionId) -> Option<ClientId> {
        Some(self.sessions.get(&id)?.client)
    }

    /// Returns the connection for pushes to the session.
    #[must_use]
    pub fn conn(&self, id: SessionId) -> Option<ConnId> {
        self.sessions.get(&id)?.conn
    }

    /// Returns the connections of all sessions that have one.
    pub(crate) fn conns(&self) -> impl Iterator<Item = ConnId> {
        self.sessions.values().filter_map(|session| session.conn)
    }

    /// Sessions that are to end: those that another mount has replaced, those that are silent and lapsed more than `reclaim` ago, and the
    /// oldest of too many lapsed ones.
    pub fn due_to_end(&self, now: Duration, timeout: Duration, reclaim: Duration) -> Vec<SessionId> {
        let mut by_age: Vec<_> = self.sessions.iter().collect();
        // The active sessions sort first, and then the lapsed ones from the most recent to the oldest.
        by_age.sort_by_key(|(_, session)| session.lapse.map(|_| session.lapsed_for(now)));
        let mut lapsed = BTreeMap::new();
        let mut due = Vec::new();
        for (id, session) in by_age {
            // The lapsed sessions of each export are counted from the one that has lapsed last.
            let rank: &mut usize = lapsed.entry(export_of(&session.client)).or_default();
            *rank += usize::from(session.lapse.is_some());
            let is_too_old = session.lapsed_for(now) >= reclaim || *rank > LAPSED_MAX;
            if session.is_replaced(now) || (session.is_silent(now, timeout) && is_too_old) {
                due.push(*id);
            }
        }
        due
    }

    /// Sessions that have lapsed, or have been silent for `timeout` and should.
    pub fn timed_out(&self, now: Duration, timeout: Duration) -> Vec<SessionId> {
        let is_out = |session: &Session| session.lapse.is_some() || session.is_silent(now, timeout);
        self.sessions.iter().filter(|(_, session)| is_out(session)).map(|(id, _)| *id).collect()
    }

    /// Whether the open files of every active, unconfined session are known.
    #[cfg(test)]
    pub(crate) fn all_confirmed(&self) -> bool {
        !self.unconfirmed().is_unconfined
    }

    /// Whether every session, lapsed ones too, has sent this leader its open files.
    #[must_use]
    pub fn all_listed(&self) -> bool {
        self.sessions.values().all(|session| session.listed)
    }

    /// Whether some session has the inode open.
    #[must_use]
    pub fn is_open(&self, inode: InodeId) -> bool {
        self.sessions.values().any(|session| session.files.is_open(inode))
    }

    /// Returns the number of sessions.
    #[must_use]
    pub fn len(&self) -> usize {
        self.sessions.len()
    }

    /// Whether there are no sessions.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.sessions.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn new_leader_waits_for_open_file_lists() {
        let mut sessions = Sessions::default();
        let a = SessionId::from_raw(1);
        let b = SessionId::from_raw(2);
        sessions.begin(SECOND, [(a, [1; 16]), (b, [2; 16])]);
        assert_eq!([a, b].map(|id| sessions.client(id)), [Some([1; 16]), Some([2; 16])]);
        sessions.resumed(a, ConnId::Framed(1), SECOND);
        assert!(!sessions.all_confirmed());
        sessions.list_open(a, 7, [InodeId::from_raw(9)]);
        assert!(!sessions.all_confirmed());
        assert_eq!(sessions.due_to_end(10 * SECOND, 5 * SECOND, Duration::ZERO), [a, b]);
        sessions.touch(a, 9 * SECOND);
        assert_eq!(sessions.due_to_end(10 * SECOND, 5 * SECOND, Duration::ZERO), [b]);
        sessions.closed(b);
        assert!(sessions.all_confirmed());
        assert!(sessions.is_open(InodeId::from_raw(9)));
        sessions.release(a, InodeId::from_raw(9), 8);
        assert!(!sessions.is_open(InodeId::from_raw(9)));
        sessions.disconnected(ConnId::Framed(1), 10 * SECOND);
        assert_eq!(sessions.conn(a), None);
    }

    #[test]
    fn remount_replaces_only_dead_session() {
        let mut sessions = Sessions::default();
        let dead = SessionId::from_raw(1);
        let alive = SessionId::from_raw(2);
        let connected = SessionId::from_raw(3);
        sessions.begin(SECOND, [dead, alive, connected].map(|id| (id, [0; 16])));
        sessions.resumed(connected, ConnId::Framed(3), SECOND);
        for id in [dead, alive, connected] {
            sessions.replaced(id);
        }
        assert_eq!(
            sessions.due_to_end(2 * SECOND, 60 * SECOND, Duration::ZERO),
            [],
            "this leader is too young to know"
        );
        sessions.resumed(alive, ConnId::Framed(2), 2 * SECOND);
        assert_eq!(sessions.due_to_end(4 * SECOND, 60 * SECOND, Duration::ZERO), [dead]);
        sessions.disconnected(ConnId::Framed(2), 100 * SECOND);
        sessions.replaced(alive);
        assert_eq!(
            sessions.due_to_end(101 * SECOND, 600 * SECOND, Duration::ZERO),
            [dead],
            "it may be on its way back"
        );
        assert_eq!(sessions.due_to_end(103 * SECOND, 600 * SECOND, Duration::ZERO), [dead, alive]);
    }

    #[test]
    fn lapsed_session_keeps_files_until_reclaim_expires() {
        let mut sessions = Sessions::default();
        let id = SessionId::from_raw(1);
        let file = InodeId::from_raw(9);
        let timeout = 10 * SECOND;
        let reclaim = 100 * SECOND;
        sessions.opened(id, [1; 16], Duration::ZERO);
        sessions.open(id, file, 1);
        sessions.mark_unconfirmed(id);
        assert_eq!(sessions.timed_out(11 * SECOND, timeout), [id]);
        sessions.lapsed(id, Duration::ZERO, 11 * SECOND);
        assert!(sessions.is_open(file) && sessions.all_confirmed());
        assert_eq!(sessions.due_to_end(110 * SECOND, timeout, reclaim), []);
        assert_eq!(sessions.due_to_end(111 * SECOND, timeout, reclaim), [id]);
        sessions.reclaimed(id, 111 * SECOND);
        assert!(!sessions.all_confirmed() && sessions.timed_out(112 * SECOND, timeout).is_empty());
    }

    #[test]
    fn lapsed_sessions_are_bounded() {
        let mut sessions = Sessions::default();
        let ids = (0..=LAPSED_MAX as u32).map(|number| (number, SessionId::from_raw(number.into())));
        sessions.begin(Duration::ZERO, ids.clone().map(|(_, id)| (id, [0; 16])));
        for (number, id) in ids {
            sessions.lapsed(id, number * SECOND, Duration::ZERO);
        }
        let expired = sessions.due_to_end(11 * SECOND, 10 * SECOND, Duration::MAX);
        assert_eq!(expired, [SessionId::from_raw(LAPSED_MAX as u64)]);
    }
}
