//! The read lease table. A session with a read lease on an object serves it from its cache until it receives an
//! invalidation. Pure.
//!
//! The reply to a change is sent once every other session with a read lease on a changed object has acknowledged the
//! invalidation, or its leases have expired. Read leases last [`TERM`] after the client sent its last successful
//! resume, by its clock, and [`FENCE`] after that resume arrived, by the leader's. So no client reads the replaced
//! state after the reply.
//!
//! A new file may be delegated to the session that created it, which buffers the content until another client accesses
//! the file. The session then gets an ordinary invalidation, and acknowledges it once the masters have the content. The
//! same applies to a directory in which a session creates entries.
//!
//! A new leader does not know the read leases that its predecessor granted. It waits until every session has reported
//! holding none of them, or until they expire.

mod pushes;
mod reader;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mooseng_types::{FileName, InodeId, Level, SessionId};

use self::pushes::Pushes;
pub(super) use self::reader::Forget;
use self::reader::{Reader, Told};
use super::delegations::{Delegation, Delegations};
use super::pauses::Pauses;
use crate::conn::ConnId;

/// How long a client may use its read leases after sending a resume that succeeded.
pub(super) const TERM: Duration = Duration::from_secs(2);
/// How long the leader honors read leases after that resume arrived. This allows clock rates to differ by a fifth.
const FENCE: Duration = Duration::from_millis(2500);
/// The maximum number of read leases per session. A session that exceeds it must start a new epoch.
const LEASES_MAX: usize = 1 << 18;
/// The maximum number of delegated objects, and separately of attribute delegations. Directories may use half; the
/// files created in them need the rest.
const DELEGATIONS_MAX: usize = 1 << 16;
/// The initial time for which a directory is not leased after a read lease on it was recalled.
const LEASE_PAUSE_MS: u64 = 200;
/// How long a directory is not delegated after another client accessed it, since that client may return soon.
const LOOK_PAUSE_MS: u64 = 1500;
/// The duration of a directory delegation. A client uses it for at most a minute after the last grant; the rest is a
/// margin for clock differences.
const NAMES_FOR: Duration = Duration::from_secs(90);
/// The duration of an attribute delegation. A client uses it for a second after requesting it, and writes the changes
/// back well within this time.
const ATTRIBUTES_FOR: Duration = Duration::from_secs(5);

/// Returns the lease epoch of a session that requests epoch `said` at this cluster level; 0 means no read leases. A
/// later leader of an earlier release would not wait for them to expire.
pub(super) fn epoch_at(level: Level, said: u64) -> u64 {
    if level >= Level::LEASES { said } else { 0 }
}

/// The conditions that must hold before the reply to a change is sent.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Waits {
    /// The sessions that must acknowledge, each with its epoch and invalidation number.
    heard: Vec<(SessionId, u64, u64)>,
    /// If set, no session except this one may still hold read leases from an earlier leader.
    strangers: Option<SessionId>,
}

impl Waits {
    pub(super) fn is_empty(&self) -> bool {
        self.heard.is_empty() && self.strangers.is_none()
    }

    fn hear(&mut self, session: SessionId, epoch: u64, number: u64) {
        match self.heard.iter_mut().find(|(other, ..)| *other == session) {
            Some(heard) => *heard = (session, epoch, number.max(heard.2)),
            None => self.heard.push((session, epoch, number)),
        }
    }
}

/// The read leases that a leader has granted for a cell.
#[derive(Debug, Default)]
pub(super) struct ReadLeases {
    readers: BTreeMap<SessionId, Reader>,
    /// The holders of read leases on each object, with their epochs.
    holders: BTreeMap<InodeId, Vec<(SessionId, u64)>>,
    /// An upper bound on the stale entries in `holders`.
    spent: usize,
    /// The unacknowledged invalidations by object and session, with the latest invalidation number.
    unconfirmed: BTreeMap<(InodeId, SessionId), u64>,
    pushes: Pushes,
    /// Delegations of the content of new files, and of the entries of directories.
    delegations: Delegations,
    /// Delegations of file attributes.
    attributes: Delegations,
    /// Objects on which a read lease was recalled.
    pauses: Pauses<LEASE_PAUSE_MS>,
    /// Directories that other clients accessed. Their kernels may cache the results for a while.
    looks: Pauses<LOOK_PAUSE_MS>,
    /// Files that other clients accessed. They are far more numerous, and must not displace directories.
    file_looks: Pauses<LOOK_PAUSE_MS>,
    /// Sessions that may hold read leases from an earlier leader, and when those expire.
    strangers: BTreeSet<SessionId>,
    strangers_until: Duration,
    /// Sessions that did not respond to an invalidation in time.
    silent: Vec<SessionId>,
}

impl ReadLeases {
    /// Resets the table when this master starts leading a cell with these sessions.
    pub(super) fn begin(&mut self, sessions: impl IntoIterator<Item = SessionId>, now: Duration) {
        *self = Self {
            strangers: sessions.into_iter().collect(),
            strangers_until: now + FENCE,
            looks: Pauses::begin(now),
            file_looks: Pauses::begin(now),
            ..Self::default()
        };
    }

    /// Registers a session opened by this leader, which holds nothing from an earlier one.
    pub(super) fn opened(&mut self, session: SessionId, epoch: u64, now: Duration) {
        if epoch > 0 {
            self.readers.insert(session, Reader::new(epoch, false, now));
        }
    }

    /// Handles the resume of a session whose read leases are all of this epoch; 0 means that it takes none. Returns
    /// whether the leases are valid.
    pub(super) fn resumed(&mut self, session: SessionId, epoch: u64, now: Duration) -> bool {
        let reader = self.readers.get_mut(&session);
        let Some(reader) = reader.filter(|reader| reader.epoch >= epoch && epoch > 0) else {
            return self.begin_epoch(session, epoch, now);
        };
        if reader.epoch > epoch {
            // This is a delayed resume of an old epoch.
            return false;
        }
        if reader.leases > LEASES_MAX {
            // The client may use its leases until it starts the next epoch and gives them up.
            return false;
        }
        if !reader.is_over {
            reader.until = now + FENCE;
        }
        !reader.is_over
    }

    /// Whether a resume with this epoch would give up the session's leases.
    pub(super) fn is_new_epoch(&self, session: SessionId, epoch: u64) -> bool {
        self.readers.get(&session).is_some_and(|reader| reader.epoch < epoch || epoch == 0)
    }

    /// Handles the first resume of an epoch. An unknown session may hold leases from an earlier leader, so it must
    /// start another epoch.
    fn begin_epoch(&mut self, session: SessionId, epoch: u64, now: Duration) -> bool {
        let old = self.readers.remove(&session);
        self.unconfirmed.retain(|(_, other), _| *other != session);
        self.end_delegations(session);
        self.spent += old.as_ref().map_or(0, |old| old.leases);
        self.sweep();
        if old.is_some() || epoch == 0 {
            self.strangers.remove(&session);
        }
        if epoch > 0 {
            self.readers.insert(session, Reader::new(epoch, old.is_none(), now));
        }
        old.is_some()
    }

    /// Registers a session that an earlier leader opened.
    pub(super) fn known(&mut self, session: SessionId) {
        self.strangers.insert(session);
    }

    /// Removes an ended session.
    pub(super) fn closed(&mut self, session: SessionId) {
        self.spent += self.readers.remove(&session).map_or(0, |reader| reader.leases);
        self.unconfirmed.retain(|(_, other), _| *other != session);
        self.end_delegations(session);
        self.strangers.remove(&session);
        self.sweep();
    }

    /// Grants a read lease on an object whose current state is being sent to the session. Returns whether it was
    /// granted.
    pub(super) fn grant(&mut self, session: SessionId, inode: InodeId, now: Duration) -> bool {
        self.grant_unless(self.pauses.has(inode, now), session, inode, now)
    }

    /// Grants a read lease on a regular file, however often it changes, because a kernel reads cached pages of an open
    /// file without any request.
    pub(super) fn grant_file(&mut self, session: SessionId, inode: InodeId, now: Duration) -> bool {
        self.grant_unless(false, session, inode, now)
    }

    fn grant_unless(&mut self, is_paused: bool, session: SessionId, inode: InodeId, now: Duration) -> bool {
        let reader = self.readers.get_mut(&session).filter(|reader| reader.is_live(now));
        let Some(reader) = reader.filter(|reader| reader.leases <= LEASES_MAX) else { return false };
        let holders = self.holders.get_mut(&inode);
        let own = holders.and_then(|holders| holders.iter_mut().find(|(holder, _)| *holder == session));
        if own.as_ref().is_some_and(|(_, epoch)| *epoch == reader.epoch) {
            return true;
        }
        if is_paused {
            return false;
        }
        match own {
            Some((_, epoch)) => *epoch = reader.epoch,
            None => self.holders.entry(inode).or_default().push((session, reader.epoch)),
        }
        reader.leases += 1;
        true
    }

    /// Invalidates the objects and names that an entry changed. `by` is the requesting session, if any; it keeps its
    /// read leases, because the reply updates it.
    pub(super) fn changed(
        &mut self,
        inodes: &[InodeId],
        names: &[(InodeId, FileName)],
        by: Option<SessionId>,
        now: Duration,
    ) -> Waits {
        let mut waits = Waits::default();
        if inodes.is_empty() {
            // No cached state was replaced.
            return waits;
        }
        let mut told = BTreeSet::new();
        for &inode in inodes {
            let is_held =
                |holders: &Vec<(SessionId, u64)>| holders.iter().any(|(holder, _)| Some(*holder) != by);
            if self.holders.get(&inode).is_some_and(is_held) && told.insert(inode) {
                self.tell_holders(inode, names, by, now);
            }
            // Also wait for sessions that lost their lease to an earlier change and may not know it yet.
            for (session, epoch, number) in
                self.unconfirmed(inode, now).filter(|(session, ..)| Some(*session) != by)
            {
                waits.hear(session, epoch, number);
            }
        }
        self.add_strangers(&mut waits, by, now);
        waits
    }

    /// Sends all holders of an object except `by` the names that changed, or recalls their read leases.
    fn tell_holders(
        &mut self,
        inode: InodeId,
        names: &[(InodeId, FileName)],
        by: Option<SessionId>,
        now: Duration,
    ) {
        let Some(holders) = self.holders.get_mut(&inode) else { return };
        let pushed = self.pushes.names(inode, names, holders.len(), now);
        let (is_recalled, mut is_told) = (pushed.is_empty(), false);
        holders.retain(|&(session, epoch)| {
            if Some(session) == by {
                return true;
            }
            let Some(reader) = self.readers.get_mut(&session).filter(|reader| reader.epoch == epoch) else {
                return false;
            };
            if !reader.is_live(now) {
                reader.end();
                self.silent.push(session);
                return false;
            }
            is_told = true;
            reader.leases = reader.leases.saturating_sub(is_recalled.into());
            self.unconfirmed.insert((inode, session), reader.tell(inode, pushed.clone()));
            !is_recalled
        });
        if holders.is_empty() {
            self.holders.remove(&inode);
        }
        if is_told {
            self.looks.extend(inode, now);
        }
        if is_told && is_recalled {
            self.pauses.add(inode, now);
        }
    }

    /// Returns the sessions with an unacknowledged invalidation of an object, each with its epoch and the number to
    /// acknowledge.
    fn unconfirmed(&self, inode: InodeId, now: Duration) -> impl Iterator<Item = (SessionId, u64, u64)> {
        let all = (inode, SessionId::from_raw(0))..=(inode, SessionId::from_raw(u64::MAX));
        self.unconfirmed.range(all).filter_map(move |(&(_, session), &number)| {
            let reader = self.readers.get(&session).filter(|reader| reader.is_live(now))?;
            Some((session, reader.epoch, number))
        })
    }

    /// Records that a directory is being returned to a client without a read lease.
    pub(super) fn looked(&mut self, directory: InodeId, now: Duration) {
        self.looks.extend(directory, now);
    }

    /// Records that a file is being returned to a client without a read lease.
    pub(super) fn looked_at_file(&mut self, file: InodeId, now: Duration) {
        self.file_looks.extend(file, now);
    }

    /// Delegates the content of a file to its creator, which holds a read lease on it. Returns `false` if another
    /// client knows the file.
    pub(super) fn delegate(&mut self, session: SessionId, inode: InodeId, now: Duration) -> bool {
        let delegation = Delegation { to: session, until: Duration::MAX };
        self.is_alone(session, inode, now) && self.delegations.put(inode, delegation, DELEGATIONS_MAX, now)
    }

    /// Delegates a directory to a session that created it or an entry in it. Returns `false` if another client knows
    /// the directory or accessed it recently.
    pub(super) fn delegate_names(&mut self, session: SessionId, directory: InodeId, now: Duration) -> bool {
        let delegation = Delegation { to: session, until: now + NAMES_FOR };
        !self.has_strangers(session, now)
            && self.is_alone(session, directory, now)
            && !self.looks.has(directory, now)
            && self.delegations.put(directory, delegation, DELEGATIONS_MAX / 2, now)
    }

    /// Delegates a file's attributes to a session that holds a read lease on it, under the same conditions as for
    /// directories. Returns whether it did.
    pub(super) fn delegate_attributes(&mut self, session: SessionId, file: InodeId, now: Duration) -> bool {
        let delegation = Delegation { to: session, until: now + ATTRIBUTES_FOR };
        !self.has_strangers(session, now)
            && self.is_alone(session, file, now)
            && !self.looks.has(file, now)
            && !self.file_looks.has(file, now)
            && self.attributes.put(file, delegation, DELEGATIONS_MAX, now)
    }

    /// Whether no other session may have the object cached.
    fn is_alone(&self, session: SessionId, inode: InodeId, now: Duration) -> bool {
        let counts = |(holder, epoch): &(SessionId, u64)| {
            self.readers.get(holder).is_some_and(|reader| reader.epoch == *epoch && reader.is_live(now))
        };
        self.unconfirmed(inode, now).next().is_none()
            && self.holders.get(&inode).is_some_and(|holders| {
                holders
                    .iter()
                    .all(|holder| if holder.0 == session { counts(holder) } else { !counts(holder) })
            })
    }

    /// Ends all delegations of a session.
    fn end_delegations(&mut self, session: SessionId) {
        self.delegations.end(session);
        self.attributes.end(session);
    }

    /// Records the objects for which the session reports buffered changes under a new epoch.
    pub(super) fn holds_back(&mut self, session: SessionId, inodes: impl Iterator<Item = InodeId>) {
        self.delegations.said(session, inodes);
    }

    /// Ends the session's delegation of a file.
    pub(super) fn undelegate(&mut self, session: SessionId, inode: InodeId) {
        self.delegations.remove(session, inode);
    }

    /// Handles a read or change of a file; `by` is the session, if any. Recalls another session's delegation and adds
    /// it to `waits`. `is_new` means that the masters know of no write to the file, so an earlier leader may have
    /// delegated it.
    pub(super) fn look(
        &mut self,
        (inode, is_new): (InodeId, bool),
        by: Option<SessionId>,
        now: Duration,
        waits: &mut Waits,
    ) {
        let attributes = self.attributes.of(inode, now);
        let Some(Delegation { to: holder, until }) = self.delegations.of(inode, now).or(attributes) else {
            if is_new && waits.strangers.is_none() {
                self.add_strangers(waits, by, now);
            }
            return;
        };
        if Some(holder) == by {
            return;
        }
        let Some(reader) = self.readers.get_mut(&holder) else { return };
        if !reader.is_live(now) {
            // The holder must start a new epoch, which ends its delegations.
            reader.end();
            self.silent.push(holder);
            self.end_delegations(holder);
            return;
        }
        if attributes.is_some() {
            self.file_looks.add(inode, now);
        } else if until < Duration::MAX {
            self.looks.add(inode, now);
        }
        let number = *self.unconfirmed.entry((inode, holder)).or_insert_with(|| {
            if let Some(holders) = self.holders.get_mut(&inode) {
                let before = holders.len();
                holders.retain(|(other, _)| *other != holder);
                reader.leases = reader.leases.saturating_sub(before - holders.len());
            }
            reader.tell(inode, Vec::new())
        });
        waits.hear(holder, reader.epoch, number);
    }

    /// Returns the waits for a repeated reply. The first reply may still be waiting, and for which sessions is unknown.
    pub(super) fn again(&self, by: Option<SessionId>, now: Duration) -> Waits {
        let mut waits = Waits::default();
        let waiting =
            self.readers.iter().filter(|(session, reader)| Some(**session) != by && !reader.told.is_empty());
        waits.heard = waiting.map(|(session, reader)| (*session, reader.epoch, reader.last)).collect();
        self.add_strangers(&mut waits, by, now);
        waits
    }

    fn add_strangers(&self, waits: &mut Waits, by: Option<SessionId>, now: Duration) {
        // No session has the number 0.
        let by = by.unwrap_or(SessionId::from_raw(0));
        waits.strangers = self.has_strangers(by, now).then_some(by);
    }

    /// Whether some session may hold leases from an earlier leader.
    pub(super) fn awaits_strangers(&self, now: Duration) -> bool {
        now < self.strangers_until && !self.strangers.is_empty()
    }

    fn has_strangers(&self, but: SessionId, now: Duration) -> bool {
        now < self.strangers_until && self.strangers.iter().any(|session| *session != but)
    }

    /// Whether the reply to a change may be sent.
    pub(super) fn may_answer(&self, waits: &Waits, now: Duration) -> bool {
        let is_heard = |&(session, epoch, number): &(SessionId, u64, u64)| {
            let reader =
                self.readers.get(&session).filter(|reader| reader.epoch == epoch && reader.is_live(now));
            reader.and_then(|reader| reader.told.front()).is_none_or(|first| first.number > number)
        };
        waits.heard.iter().all(is_heard) && waits.strangers.is_none_or(|but| !self.has_strangers(but, now))
    }

    /// Returns the invalidations to send now. `conn` maps a session to its connection.
    pub(super) fn due(
        &mut self,
        now: Duration,
        conn: impl Fn(SessionId) -> Option<ConnId>,
    ) -> Vec<(ConnId, Forget)> {
        let mut due = Vec::new();
        for (&session, reader) in self.readers.iter_mut().filter(|(_, reader)| !reader.told.is_empty()) {
            if !reader.is_live(now) {
                reader.end();
                self.silent.push(session);
                continue;
            }
            let Some(conn) = conn(session) else { continue };
            due.extend(reader.due(session, conn, now).into_iter().map(|forget| (conn, forget)));
        }
        due
    }

    /// Returns the sessions whose read leases expired without a response since the last call.
    pub(super) fn take_silent(&mut self) -> Vec<SessionId> {
        std::mem::take(&mut self.silent)
    }

    /// Returns the objects with unacknowledged invalidations. A session may have them open, and reports that in its
    /// acknowledgement.
    pub(super) fn awaited(&self) -> BTreeSet<InodeId> {
        self.readers.values().flat_map(|reader| reader.told.iter().map(|told| told.inode)).collect()
    }

    /// Records an acknowledgement of all invalidations up to this number.
    #[cfg(test)]
    pub(super) fn confirmed(&mut self, session: SessionId, epoch: u64, number: u64) {
        self.confirmed_retaining(session, (epoch, number), &[]);
    }

    /// Records an acknowledgement of all invalidations up to `number`. The session keeps the delegations of the `retained` files, so a
    /// request for one of them recalls it again and goes on waiting.
    pub(super) fn confirmed_retaining(
        &mut self,
        session: SessionId,
        (epoch, number): (u64, u64),
        retained: &[InodeId],
    ) {
        if let Some(reader) = self.readers.get_mut(&session).filter(|reader| reader.epoch == epoch) {
            while let Some(Told { inode, .. }) = reader.told.pop_front_if(|first| first.number <= number) {
                if self.unconfirmed.get(&(inode, session)).is_some_and(|last| *last <= number) {
                    self.unconfirmed.remove(&(inode, session));
                }
                if !retained.contains(&inode) {
                    self.delegations.remove(session, inode);
                }
                self.attributes.remove(session, inode);
            }
        }
    }

    /// Drops stale entries once they make up half of the table.
    fn sweep(&mut self) {
        if self.spent < 1024 || self.spent < self.holders.len() / 2 {
            return;
        }
        let readers = &self.readers;
        self.holders.retain(|_, holders| {
            holders
                .retain(|(session, epoch)| readers.get(session).is_some_and(|reader| reader.epoch == *epoch));
            !holders.is_empty()
        });
        self.spent = 0;
    }
}

#[cfg(test)]
mod tests;
