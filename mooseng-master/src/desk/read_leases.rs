//! Read leases: a session that has one on an object answers questions about it by itself, until it is told to forget what it knows. Pure.
//!
//! A change is answered when every other session that had a read lease on something that it has changed has confirmed that it believes nothing of
//! it any more, or may not believe anything any more: read leases count for [`TERM`] after a client has sent the last resume that was answered, by
//! its clock, and [`FENCE`] after that resume has come, by the leader's. So what a change has replaced is read by nobody once it is answered.
//!
//! A new file may be delegated to the session that has made it: it holds back the file's content until somebody else looks at the file. Then it is told to
//! forget the file like anybody else, and confirms that when the masters have the content. The same goes for a directory in which a session makes names.
//!
//! The next leader does not know the read leases that the last one gave. It waits until every session has said that it has none of those, or until
//! they are over.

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

/// For how long a client may go by its read leases after it has sent a resume that was answered.
pub(super) const TERM: Duration = Duration::from_secs(2);
/// For how long the leader takes them for good after that resume has come. Clocks may differ by a fifth.
const FENCE: Duration = Duration::from_millis(2500);
/// Read leases of one session. One more, and it has to begin anew.
const LEASES_MAX: usize = 1 << 18;
/// Objects that are delegated, and as many files of which the attributes are. One more is not. Directories have half of the room: the files that are made in
/// them need the rest.
const DELEGATIONS_MAX: usize = 1 << 16;
/// A directory of which a read lease was taken back is not leased for so long at first.
const LEASE_PAUSE_MS: u64 = 200;
/// A directory is left to nobody for so long after somebody else has looked at it: he may look again soon.
const LOOK_PAUSE_MS: u64 = 1500;
/// A client makes names in a directory for at most a minute after the leader has last permitted it; clocks may differ.
const NAMES_FOR: Duration = Duration::from_secs(90);
/// It changes attributes of a file for a second after it has asked for that, and tells of them much sooner than within this time.
const ATTRIBUTES_FOR: Duration = Duration::from_secs(5);

/// Under which epoch a session takes read leases that says this one, in a cluster of this level; 0: it takes none. A next leader of an earlier
/// release would not wait for them to be over.
pub(super) fn epoch_at(level: Level, said: u64) -> u64 {
    if level >= Level::LEASES { said } else { 0 }
}

/// What has to happen before a change is answered.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Waits {
    /// These sessions have confirmed up to these numbers of these epochs.
    heard: Vec<(SessionId, u64, u64)>,
    /// Nobody but this session may have read leases of an earlier leader.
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

/// The read leases that a leader has given for a cell.
#[derive(Debug, Default)]
pub(super) struct ReadLeases {
    readers: BTreeMap<SessionId, Reader>,
    /// Who has read leases on an object, and of which epochs.
    holders: BTreeMap<InodeId, Vec<(SessionId, u64)>>,
    /// Entries there that do not count any more, at most.
    spent: usize,
    /// Who has yet to confirm that it has forgotten an object, and the last number under which it was told.
    unconfirmed: BTreeMap<(InodeId, SessionId), u64>,
    pushes: Pushes,
    /// New files whose content a session may hold back, and directories in which one may make names.
    delegations: Delegations,
    /// Files whose attributes one may change by itself.
    attributes: Delegations,
    /// Objects of which a read lease was taken back.
    pauses: Pauses<LEASE_PAUSE_MS>,
    /// Directories at which others have looked. The kernel of each may go by what it has seen there for a while.
    looks: Pauses<LOOK_PAUSE_MS>,
    /// The same of files. There are many more of them, and none is to be in the way of directories.
    file_looks: Pauses<LOOK_PAUSE_MS>,
    /// Sessions that may have read leases of an earlier leader, and until when.
    strangers: BTreeSet<SessionId>,
    strangers_until: Duration,
    /// Sessions of which something was wanted and nothing was heard in time.
    silent: Vec<SessionId>,
}

impl ReadLeases {
    /// This master begins to lead a cell with these sessions.
    pub(super) fn begin(&mut self, sessions: impl IntoIterator<Item = SessionId>, now: Duration) {
        *self = Self {
            strangers: sessions.into_iter().collect(),
            strangers_until: now + FENCE,
            looks: Pauses::begin(now),
            file_looks: Pauses::begin(now),
            ..Self::default()
        };
    }

    /// A session was opened here, and has nothing of an earlier leader.
    pub(super) fn opened(&mut self, session: SessionId, epoch: u64, now: Duration) {
        if epoch > 0 {
            self.readers.insert(session, Reader::new(epoch, false, now));
        }
    }

    /// A session is resumed, and has read leases of no other epoch than this one; 0: it takes none. Returns whether they count.
    pub(super) fn resumed(&mut self, session: SessionId, epoch: u64, now: Duration) -> bool {
        let reader = self.readers.get_mut(&session);
        let Some(reader) = reader.filter(|reader| reader.epoch >= epoch && epoch > 0) else {
            return self.begin_epoch(session, epoch, now);
        };
        if reader.epoch > epoch {
            // It was long on its way.
            return false;
        }
        if reader.leases > LEASES_MAX {
            // The client has given them up when its next epoch begins, and may go by them until then.
            return false;
        }
        if !reader.is_over {
            reader.until = now + FENCE;
        }
        !reader.is_over
    }

    /// Whether a resume of this epoch would give up what the session has.
    pub(super) fn is_new_epoch(&self, session: SessionId, epoch: u64) -> bool {
        self.readers.get(&session).is_some_and(|reader| reader.epoch < epoch || epoch == 0)
    }

    /// The first resume of an epoch. What an unknown session has may be from an earlier leader, so it has to begin another one.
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

    /// A session that an earlier leader opened has come to light.
    pub(super) fn known(&mut self, session: SessionId) {
        self.strangers.insert(session);
    }

    /// A session has ended.
    pub(super) fn closed(&mut self, session: SessionId) {
        self.spent += self.readers.remove(&session).map_or(0, |reader| reader.leases);
        self.unconfirmed.retain(|(_, other), _| *other != session);
        self.end_delegations(session);
        self.strangers.remove(&session);
        self.sweep();
    }

    /// The session is being told of an object as it is now. Returns whether it has a read lease on it from here on.
    pub(super) fn grant(&mut self, session: SessionId, inode: InodeId, now: Duration) -> bool {
        self.grant_unless(self.pauses.has(inode, now), session, inode, now)
    }

    /// The same of a regular file, however often it changes: a kernel reads the pages of an open file without asking anybody.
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

    /// An entry has changed these objects and names, for `by` if it was a session's request. Its own read leases stay: the answer tells it.
    pub(super) fn changed(
        &mut self,
        inodes: &[InodeId],
        names: &[(InodeId, FileName)],
        by: Option<SessionId>,
        now: Duration,
    ) -> Waits {
        let mut waits = Waits::default();
        if inodes.is_empty() {
            // Nobody goes by anything that it has replaced.
            return waits;
        }
        let mut told = BTreeSet::new();
        for &inode in inodes {
            let is_held =
                |holders: &Vec<(SessionId, u64)>| holders.iter().any(|(holder, _)| Some(*holder) != by);
            if self.holders.get(&inode).is_some_and(is_held) && told.insert(inode) {
                self.tell_holders(inode, names, by, now);
            }
            // Also whoever has lost its lease by an earlier change, and may not know it yet.
            for (session, epoch, number) in
                self.unconfirmed(inode, now).filter(|(session, ..)| Some(*session) != by)
            {
                waits.hear(session, epoch, number);
            }
        }
        self.add_strangers(&mut waits, by, now);
        waits
    }

    /// Tells all holders of an object but `by` which of its names have changed, or takes their read leases back.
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

    /// The sessions that may still go by what they were told to forget of an object, each with its epoch and the number to be confirmed.
    fn unconfirmed(&self, inode: InodeId, now: Duration) -> impl Iterator<Item = (SessionId, u64, u64)> {
        let all = (inode, SessionId::from_raw(0))..=(inode, SessionId::from_raw(u64::MAX));
        self.unconfirmed.range(all).filter_map(move |(&(_, session), &number)| {
            let reader = self.readers.get(&session).filter(|reader| reader.is_live(now))?;
            Some((session, reader.epoch, number))
        })
    }

    /// Somebody is being told of a directory who has no read lease on it from here on.
    pub(super) fn looked(&mut self, directory: InodeId, now: Duration) {
        self.looks.extend(directory, now);
    }

    /// The same of a file.
    pub(super) fn looked_at_file(&mut self, file: InodeId, now: Duration) {
        self.file_looks.extend(file, now);
    }

    /// The session has made this file, and has a read lease on it. Returns whether it may hold back its content: not if somebody else knows the file.
    pub(super) fn delegate(&mut self, session: SessionId, inode: InodeId, now: Duration) -> bool {
        let delegation = Delegation { to: session, until: Duration::MAX };
        self.is_alone(session, inode, now) && self.delegations.put(inode, delegation, DELEGATIONS_MAX, now)
    }

    /// The session has made something in this directory, or the directory itself. Returns whether it may make names there by itself: not if somebody
    /// else knows the directory, or has looked at it lately.
    pub(super) fn delegate_names(&mut self, session: SessionId, directory: InodeId, now: Duration) -> bool {
        let delegation = Delegation { to: session, until: now + NAMES_FOR };
        !self.has_strangers(session, now)
            && self.is_alone(session, directory, now)
            && !self.looks.has(directory, now)
            && self.delegations.put(directory, delegation, DELEGATIONS_MAX / 2, now)
    }

    /// The session wants to change attributes of this file by itself, on which it has a read lease. Returns whether it may: as with names.
    pub(super) fn delegate_attributes(&mut self, session: SessionId, file: InodeId, now: Duration) -> bool {
        let delegation = Delegation { to: session, until: now + ATTRIBUTES_FOR };
        !self.has_strangers(session, now)
            && self.is_alone(session, file, now)
            && !self.looks.has(file, now)
            && !self.file_looks.has(file, now)
            && self.attributes.put(file, delegation, DELEGATIONS_MAX, now)
    }

    /// Whether nobody else may go by what he knows of an object.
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

    /// A session may hold nothing back any more.
    fn end_delegations(&mut self, session: SessionId) {
        self.delegations.end(session);
        self.attributes.end(session);
    }

    /// The session says under a new epoch that it holds something back of these objects.
    pub(super) fn holds_back(&mut self, session: SessionId, inodes: impl Iterator<Item = InodeId>) {
        self.delegations.said(session, inodes);
    }

    /// The session holds nothing back of a file any more.
    pub(super) fn undelegate(&mut self, session: SessionId, inode: InodeId) {
        self.delegations.remove(session, inode);
    }

    /// Somebody looks at a file, or wants to change it: `by` a session, if it is one. Whoever else may hold back its content is asked for it, and has to
    /// be waited for. `is_new`: nothing was ever written into it, as far as the masters know, so an earlier leader may have delegated it.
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
            // It has to begin anew, and has no delegations then.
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

    /// A request is answered once more. The first answer may still have to wait, and nobody knows for whom.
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

    /// Whether some session may have something of an earlier leader.
    pub(super) fn awaits_strangers(&self, now: Duration) -> bool {
        now < self.strangers_until && !self.strangers.is_empty()
    }

    fn has_strangers(&self, but: SessionId, now: Duration) -> bool {
        now < self.strangers_until && self.strangers.iter().any(|session| *session != but)
    }

    /// Whether a change may be answered.
    pub(super) fn may_answer(&self, waits: &Waits, now: Duration) -> bool {
        let is_heard = |&(session, epoch, number): &(SessionId, u64, u64)| {
            let reader =
                self.readers.get(&session).filter(|reader| reader.epoch == epoch && reader.is_live(now));
            reader.and_then(|reader| reader.told.front()).is_none_or(|first| first.number > number)
        };
        waits.heard.iter().all(is_heard) && waits.strangers.is_none_or(|but| !self.has_strangers(but, now))
    }

    /// What is to be told now; `conn` says where a session is.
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

    /// Sessions whose read leases have ended without a word of theirs since the last call.
    pub(super) fn take_silent(&mut self) -> Vec<SessionId> {
        std::mem::take(&mut self.silent)
    }

    /// What some session has yet to confirm that it has forgotten. It may have that open, and says so with its answer.
    pub(super) fn awaited(&self) -> BTreeSet<InodeId> {
        self.readers.values().flat_map(|reader| reader.told.iter().map(|told| told.inode)).collect()
    }

    /// The session believes nothing any more of what it was told to forget up to this number.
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

    /// Drops what does not count any more, once it is half of all.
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
