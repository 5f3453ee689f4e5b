//! Changes that this client has made by itself, until the masters know of them. Pure.
//!
//! The masters leave a directory to a client while nobody else looks at it (RFC 0019). They hear of what was changed there in the order in which it was
//! done, many changes at once, and before anything else that this client asks of them.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::time::Duration;

use mooseng_protocol::limits::{BATCH_MAX, HELD_BACK_MAX};
use mooseng_types::{FsError, InodeId};

use super::cache::MetaCache;
use super::changes::Asked;
use super::held_back::HELD_MAX;
use super::own_change::{OwnAnswer, OwnChange, RefusedChange, What};
use super::rejections::Rejections;

/// Changes of which the masters have not heard. One more is made by them. Each may be in two directories, and all are listed for a new leader.
const WAITING_MAX: usize = (HELD_BACK_MAX - HELD_MAX) / 2;
/// More numbers are reserved when fewer than these are left.
const NUMBERS_MIN: u64 = 2048;
/// While the masters have not answered for longer than this, nothing more is changed here. They may have given a directory to somebody else before long, and two
/// programs would think that each has made a lock file.
const PATIENCE: Duration = Duration::from_millis(200);
/// How long reserved inode numbers are used. The masters keep a reservation for at least twice as long.
const NUMBERS_FOR: Duration = Duration::from_hours(12);
/// After a loss every change is made by the masters for so long.
const CAREFUL_FOR: Duration = Duration::from_secs(30);

/// The changes, and what the masters are told once they know of them.
#[derive(Debug)]
pub struct OwnChanges<T> {
    delay: Duration,
    /// Reserved for objects to come, rising; each range with the time until which it may be used.
    numbers: VecDeque<(Range<u64>, Duration)>,
    rejections: Rejections,
    /// The masters have left some directory to this client.
    is_permitted: bool,
    waiting: VecDeque<OwnChange>,
    /// So many of the first are on their way.
    going: usize,
    /// When the first of them is to go.
    due: Duration,
    /// When the first of them was made, or the masters have answered last.
    since: Duration,
    /// Changes of which the masters know, of all that were ever made here.
    told: u64,
    confirmations: VecDeque<(u64, T)>,
    careful_until: Duration,
}

impl<T> OwnChanges<T> {
    /// None yet. Each waits for others for at most so long; with no time at all the masters make every change.
    #[must_use]
    pub fn new(delay: Duration) -> Self {
        Self {
            delay,
            numbers: VecDeque::new(),
            rejections: Rejections::default(),
            is_permitted: false,
            waiting: VecDeque::new(),
            going: 0,
            due: Duration::ZERO,
            since: Duration::ZERO,
            told: 0,
            confirmations: VecDeque::new(),
            careful_until: Duration::ZERO,
        }
    }

    /// Whether this client makes changes by itself where the masters let it.
    #[must_use]
    pub fn is_on(&self) -> bool {
        !self.delay.is_zero()
    }

    /// The masters have left a directory to this client. Returns whether numbers should be reserved now.
    pub fn permitted(&mut self) -> bool {
        !std::mem::replace(&mut self.is_permitted, true)
    }

    /// Whether more numbers should be reserved.
    #[must_use]
    pub fn wants_numbers(&self) -> bool {
        let left: u64 = self.numbers.iter().map(|(range, _)| range.end - range.start).sum();
        self.is_on() && self.is_permitted && left < NUMBERS_MIN
    }

    /// The masters have reserved these numbers.
    pub fn reserved(&mut self, first: InodeId, count: u32) {
        self.reserved_at(first, count, Duration::MAX);
    }

    /// The same with the time of the request. The masters give up old reservations, so the numbers expire.
    pub fn reserved_at(&mut self, first: InodeId, count: u32, now: Duration) {
        self.numbers
            .push_back((first.raw()..first.raw() + u64::from(count), now.saturating_add(NUMBERS_FOR)));
    }

    /// Drops the numbers that have expired.
    pub fn expire_numbers(&mut self, now: Duration) {
        self.numbers.retain(|(_, until)| now < *until);
    }

    /// Whether an `fsync` of the inode has to fail because the masters rejected an operation that concerned it. It does so once.
    pub fn take_rejection(&mut self, inode: InodeId) -> bool {
        self.rejections.take(inode)
    }

    /// Whether the masters have rejected any operation since the last call.
    pub fn take_any_rejection(&mut self) -> bool {
        self.rejections.take_any()
    }

    /// Whether a change may be made here.
    #[must_use]
    pub fn may_change(&self, now: Duration) -> bool {
        let is_in_touch = self.waiting.is_empty() || now < self.since + self.delay + PATIENCE;
        self.is_on() && is_in_touch && self.waiting.len() < WAITING_MAX && now >= self.careful_until
    }

    /// The number of the next object, if one may be made here.
    #[must_use]
    pub fn next_inode(&self, now: Duration) -> Option<InodeId> {
        let numbers = self.numbers.front().filter(|(_, until)| now < *until && self.may_change(now));
        numbers.map(|(range, _)| InodeId::from_raw(range.start))
    }

    /// A change was made; what was made has the next number. Returns whether what waits is due sooner than before.
    pub fn changed(&mut self, change: OwnChange, now: Duration) -> bool {
        if matches!(change.what, What::Make { .. })
            && let Some((range, _)) = self.numbers.front_mut()
        {
            range.start += 1;
            if range.is_empty() {
                self.numbers.pop_front();
            }
        }
        let is_urgent = change.is_urgent();
        self.waiting.push_back(change);
        let (is_first, are_enough) = (self.waiting.len() == 1, self.waiting.len() == BATCH_MAX);
        if is_first {
            (self.due, self.since) = (now + self.delay, now);
        }
        if are_enough || is_urgent {
            self.due = Duration::ZERO;
        }
        is_first || are_enough || is_urgent
    }

    /// When something is to be told; `None` while nothing waits.
    #[must_use]
    pub fn due(&self) -> Option<Duration> {
        let is_awaited = !self.confirmations.is_empty();
        (!self.waiting.is_empty()).then_some(if is_awaited { Duration::ZERO } else { self.due })
    }

    /// How many changes were ever made here. The masters know of all of them once they are [told](OwnChanges::is_told) up to there.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.told + self.waiting.len() as u64
    }

    /// Whether the masters know of so many.
    #[must_use]
    pub fn is_told(&self, count: u64) -> bool {
        self.told >= count
    }

    /// What is to be told next; `None` while something is on its way.
    pub fn begin(&mut self) -> Option<Vec<OwnChange>> {
        if self.going > 0 || self.waiting.is_empty() {
            return None;
        }
        self.going = self.waiting.len().min(BATCH_MAX);
        Some(self.waiting.iter().take(self.going).cloned().collect())
    }

    /// Whether something is on its way.
    #[must_use]
    pub fn is_going(&self) -> bool {
        self.going > 0
    }

    /// The masters have not answered: what was on its way goes again.
    pub fn failed(&mut self, now: Duration) {
        self.end(0, now);
    }

    /// The masters know of so many of those that were on their way. The rest goes again, with what is made until then.
    fn end(&mut self, done: usize, now: Duration) {
        self.going = 0;
        self.told += self.waiting.drain(..done.min(self.waiting.len())).count() as u64;
        if done > 0 {
            self.since = now;
            self.rejections.head_done();
        }
        let is_urgent = self.waiting.len() >= BATCH_MAX || self.waiting.iter().any(OwnChange::is_urgent);
        self.due = if is_urgent { Duration::ZERO } else { now + self.delay };
    }

    /// The masters have answered what was [begun](OwnChanges::begin), up to the first that they refuse, which is returned. What `cache` knows of the
    /// objects is brought in line before anybody else hears of them.
    pub fn answered(
        &mut self,
        cache: &mut MetaCache,
        answers: &[OwnAnswer],
        begun: Asked,
        now: Asked,
    ) -> Option<RefusedChange> {
        let refused = answers.last().and_then(|last| last.refused);
        let done = answers.len() - usize::from(refused.is_some());
        for (change, answer) in self.waiting.iter().zip(answers).take(done) {
            if !answer.delegated && change.may_hold_back() {
                cache.forget(change.inode, now.stamp, now.at);
            }
            if !matches!(change.what, What::Set { .. }) {
                for directory in change.directories() {
                    cache.told(directory, answer.names_delegated, begun.at);
                }
            }
        }
        if self
            .waiting
            .iter()
            .take(done)
            .any(|change| change.directories().contains(&InodeId::LOST_AND_FOUND))
        {
            // The root and lost+found have changed, and the masters invalidate nothing of a client's own change.
            cache.begin_anew();
        }
        self.end(done, now.at);
        let (error, head) = refused.zip(self.waiting.front())?;
        let [one, other] = head.directories();
        for inode in [head.inode, one, other] {
            cache.forget(inode, now.stamp, now.at);
        }
        self.refused(error, now.at)
    }

    /// Replaces the first waiting change by its fallback, or drops it.
    fn refused(&mut self, error: FsError, now: Duration) -> Option<RefusedChange> {
        self.careful_until = now + CAREFUL_FOR;
        let change = self.waiting.pop_front()?;
        let refused = self.rejections.rejected(change, error, &mut self.waiting);
        self.told += u64::from(refused.as_ref().is_some_and(|refused| refused.is_lost));
        refused
    }

    /// Whether the masters should be asked to leave this file or directory to this client, which is about to change it. Not while they lack another change
    /// of it: their answer would not have that.
    pub fn want_to_own(&self, cache: &mut MetaCache, object: InodeId, now: Duration) -> bool {
        let lack = || self.waiting.iter().any(|change| change.concerns(object));
        self.is_on() && cache.wants_to_own(object, now) && !lack()
    }

    /// The directories in which the masters lack changes, and the files of which they lack new attributes.
    #[must_use]
    pub fn directories(&self) -> BTreeSet<InodeId> {
        self.waiting.iter().flat_map(OwnChange::directories).collect()
    }

    /// The masters are to hear `what` when they know of everything that was changed until now.
    pub fn confirm(&mut self, what: T) {
        self.confirmations.push_back((self.count(), what));
    }

    /// What may be said now, in order.
    pub fn take_confirmed(&mut self) -> Vec<T> {
        let told = self.told;
        std::iter::from_fn(|| self.confirmations.pop_front_if(|(count, _)| *count <= told))
            .map(|(_, what)| what)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use mooseng_types::{FileKind, FileName, TimeNs};

    use super::*;
    use crate::fs::{Caller, NewNode};

    const MS: Duration = Duration::from_millis(1);

    fn changes() -> OwnChanges<&'static str> {
        let mut changes = OwnChanges::new(20 * MS);
        assert!(!changes.wants_numbers() && changes.permitted());
        assert!(changes.wants_numbers() && !changes.permitted());
        changes.reserved(InodeId::from_raw(4096), 4096);
        changes
    }

    fn make(changes: &mut OwnChanges<&'static str>, name: &str, now: Duration) -> Option<bool> {
        let (caller, kind) = (Caller::default(), FileKind::File);
        let change = OwnChange {
            inode: changes.next_inode(now)?,
            made: TimeNs::from_raw(1),
            what: What::Make {
                place: (InodeId::from_raw(7), FileName::parse(name.as_bytes()).unwrap()),
                node: NewNode { kind, mode: 0o644, rdev: 0, target: vec![], caller },
                open: None,
            },
        };
        Some(changes.changed(change, now))
    }

    #[test]
    fn changes_gather_for_a_moment_and_are_told_in_their_order() {
        let mut changes = changes();
        assert_eq!([0, 5].map(|ms| make(&mut changes, "n", ms * MS)), [Some(true), Some(false)]);
        assert_eq!((changes.due(), changes.count()), (Some(20 * MS), 2));
        let going = changes.begin().unwrap();
        assert_eq!(going.iter().map(|change| change.inode.raw()).collect::<Vec<_>>(), [4096, 4097]);
        make(&mut changes, "n", 6 * MS);
        assert_eq!(changes.begin(), None, "one after the other");
        changes.end(1, 7 * MS);
        assert!(changes.is_told(1) && !changes.is_told(2) && changes.due() == Some(27 * MS));
        assert_eq!(changes.begin().unwrap().len(), 2, "what was not done goes again");
        changes.failed(8 * MS);
        assert_eq!(changes.begin().unwrap().len(), 2);
        changes.end(2, MS);
        assert_eq!((changes.due(), changes.is_told(3)), (None, true));
    }

    #[test]
    fn many_do_not_wait_for_more_and_one_too_many_is_made_by_the_masters() {
        let mut changes = changes();
        let sooner = (0..WAITING_MAX).filter(|_| make(&mut changes, "n", MS).unwrap()).count();
        assert_eq!((sooner, changes.due()), (2, Some(Duration::ZERO)));
        assert!(make(&mut changes, "n", MS).is_none() && !changes.may_change(MS));
        assert!(!OwnChanges::<()>::new(Duration::ZERO).may_change(MS), "that is switched off");
    }

    #[test]
    fn while_the_masters_do_not_answer_nothing_more_is_changed_here() {
        let mut changes = changes();
        make(&mut changes, "n", MS);
        assert!(make(&mut changes, "n", 220 * MS).is_some() && make(&mut changes, "n", 221 * MS).is_none());
        changes.begin();
        changes.failed(300 * MS);
        assert!(!changes.may_change(300 * MS));
        changes.begin();
        changes.end(1, 400 * MS);
        assert!(changes.may_change(400 * MS) && !changes.may_change(620 * MS));
    }

    #[test]
    fn numbers_are_used_once_and_in_order_and_reserved_again_in_time() {
        let mut changes = changes();
        let mut last = 0;
        for _ in 0..4096 + 10 {
            let next = changes.next_inode(MS).unwrap().raw();
            assert!(next > last, "{next} after {last}");
            last = next;
            make(&mut changes, "n", MS);
            changes.end(1, MS);
            if changes.wants_numbers() {
                changes.reserved(InodeId::from_raw(20_480), 4096);
            }
        }
        assert_eq!(last, 20_480 + 9);
    }

    #[test]
    fn the_masters_hear_what_waits_when_they_know_of_all_that_was_changed_before() {
        let mut changes = changes();
        changes.confirm("at once");
        assert_eq!(changes.take_confirmed(), ["at once"]);
        make(&mut changes, "n", MS);
        changes.confirm("later");
        make(&mut changes, "m", MS);
        assert_eq!((changes.due(), changes.take_confirmed()), (Some(Duration::ZERO), vec![]));
        changes.end(1, MS);
        assert_eq!(changes.take_confirmed(), ["later"]);
    }

    #[test]
    fn after_a_rejection_the_masters_make_every_change_and_dropped_ones_count_as_sent() {
        let mut changes = changes();
        make(&mut changes, "m", MS);
        assert!(!changes.refused(FsError::NotFound, MS).unwrap().is_lost && !changes.is_told(1));
        assert_eq!(changes.next_inode(2 * MS), None);
        assert!(changes.refused(FsError::NotFound, MS).unwrap().is_lost);
        assert!(changes.is_told(1) && changes.directories().is_empty());
    }

    #[test]
    fn inode_numbers_are_not_used_after_the_masters_may_have_given_them_up() {
        let mut changes = OwnChanges::<()>::new(20 * MS);
        changes.permitted();
        changes.reserved_at(InodeId::from_raw(4096), 4096, MS);
        assert!(changes.next_inode(NUMBERS_FOR).is_some() && changes.next_inode(NUMBERS_FOR + MS).is_none());
        changes.expire_numbers(NUMBERS_FOR + MS);
        assert!(changes.wants_numbers());
    }
}
