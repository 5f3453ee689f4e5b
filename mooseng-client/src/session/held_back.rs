//! Closed new files awaiting write-back, and the acknowledgements that wait for them. Pure.
//!
//! Such a file is delegated to this client. When another client accesses it, the masters recall it and wait until this
//! client acknowledges that its data is written back. Files are batched briefly, so that many go to the masters at
//! once.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use mooseng_types::InodeId;

/// Maximum number of files awaiting write-back. Beyond it, a close waits for its data.
pub(super) const HELD_MAX: usize = 256;
/// A batch of this many files is sent at once.
const ENOUGH: usize = 32;
/// After a data loss, closes are synchronous for this long.
const CAREFUL_FOR: Duration = Duration::from_secs(30);
/// How long an acknowledgement waits for a stalled file.
const STALLED_WAIT: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Held {
    /// Due at this time.
    Until(Duration),
    /// In flight to the masters.
    Going,
    /// Its chunkservers do not reply; write-back keeps retrying.
    Stalled,
}

/// An acknowledgement to send once certain files are written back.
#[derive(Debug)]
struct Confirmation<T> {
    number: (u64, u64),
    awaits: Vec<InodeId>,
    what: T,
    /// When it was first seen waiting for nothing but stalled files.
    stalled_since: Option<Duration>,
}

/// The files, and the acknowledgements that wait for them.
#[derive(Debug)]
pub struct HeldFiles<T> {
    delay: Duration,
    files: BTreeMap<InodeId, Held>,
    /// The chunkserver space that each file needs, if any.
    sizes: BTreeMap<InodeId, u64>,
    /// The space that the masters have reserved for these files.
    reserved_bytes: u64,
    confirmations: VecDeque<Confirmation<T>>,
    /// After a closed file has lost data, every close until this time waits and reports errors.
    careful_until: Duration,
}

impl<T> HeldFiles<T> {
    /// Creates an empty queue. A file waits at most `delay` to be batched; zero disables deferred write-back.
    #[must_use]
    pub fn new(delay: Duration) -> Self {
        Self {
            delay,
            files: BTreeMap::new(),
            sizes: BTreeMap::new(),
            reserved_bytes: 0,
            confirmations: VecDeque::new(),
            careful_until: Duration::ZERO,
        }
    }

    /// Records the session's reservation from a keep-alive reply. `None`: the master is of a release without reservations.
    pub fn set_reserved(&mut self, bytes: Option<u64>) {
        self.reserved_bytes = bytes.unwrap_or(u64::MAX);
    }

    /// As [`HeldFiles::hold`], for a file that needs `bytes` on chunkservers. They must fit into the reservation, and no write-back may be stalled.
    pub fn hold_sized(&mut self, inode: InodeId, bytes: u64, now: Duration) -> bool {
        if bytes == 0 {
            return self.hold(inode, now);
        }
        let fits = self.sizes.values().sum::<u64>() + bytes <= self.reserved_bytes;
        let is_held = fits && self.stalled().next().is_none() && self.hold(inode, now);
        if is_held {
            self.sizes.insert(inode, bytes);
        }
        is_held
    }

    /// Marks the write-back of this file as stalled.
    pub fn stall(&mut self, inode: InodeId) {
        if let Some(held) = self.files.get_mut(&inode) {
            *held = Held::Stalled;
        }
    }

    /// The files whose write-back has stalled.
    pub fn stalled(&self) -> impl Iterator<Item = InodeId> {
        self.files.keys().copied().filter(|inode| self.is_stalled(*inode))
    }

    /// Whether the write-back of this file has stalled.
    #[must_use]
    pub fn is_stalled(&self, inode: InodeId) -> bool {
        self.files.get(&inode) == Some(&Held::Stalled)
    }

    /// Releases acknowledgements that have waited only for stalled files for a while: each blocks all later ones, and
    /// with them other clients' unrelated changes. The caller must name the [stalled](HeldFiles::stalled) files in
    /// them, so that they stay delegated.
    pub fn stop_awaiting_stalled(&mut self, now: Duration) {
        if self.reserved_bytes == u64::MAX {
            // A master of an earlier release would end the delegations.
            return;
        }
        let files = &self.files;
        for confirmation in &mut self.confirmations {
            let is_stuck = confirmation
                .awaits
                .iter()
                .all(|inode| files.get(inode).is_none_or(|held| *held == Held::Stalled));
            if is_stuck && now >= *confirmation.stalled_since.get_or_insert(now) + STALLED_WAIT {
                confirmation.awaits.clear();
            }
        }
    }

    /// Queues a closed file for write-back. Returns `false` if the close must wait for it.
    pub fn hold(&mut self, inode: InodeId, now: Duration) -> bool {
        let may = !self.delay.is_zero()
            && now >= self.careful_until
            && self.files.len() < HELD_MAX
            && !self.files.contains_key(&inode);
        if may {
            self.files.insert(inode, Held::Until(now + self.delay));
        }
        may
    }

    /// Whether this file is queued or in flight.
    #[must_use]
    pub fn holds(&self, inode: InodeId) -> bool {
        self.files.contains_key(&inode)
    }

    /// Returns all files awaiting write-back.
    pub fn iter(&self) -> impl Iterator<Item = InodeId> {
        self.files.keys().copied()
    }

    /// Returns when the next file is due; `None` if none is queued.
    #[must_use]
    pub fn due(&self) -> Option<Duration> {
        let waiting = || {
            self.files.values().filter_map(|held| if let Held::Until(at) = held { Some(*at) } else { None })
        };
        if waiting().count() >= ENOUGH { Some(Duration::ZERO) } else { waiting().min() }
    }

    /// Takes all queued files if any is due.
    pub fn take(&mut self, now: Duration) -> Vec<InodeId> {
        if self.due().is_none_or(|due| now < due) {
            return Vec::new();
        }
        let waiting = self.files.iter_mut().filter(|(_, held)| matches!(held, Held::Until(_)));
        waiting
            .map(|(inode, held)| {
                *held = Held::Going;
                *inode
            })
            .collect()
    }

    /// Makes the selected files due at once. Returns those that await write-back.
    pub fn hurry(&mut self, which: impl Fn(InodeId) -> bool) -> Vec<InodeId> {
        let mut held_back = Vec::new();
        for (inode, held) in self.files.iter_mut().filter(|(inode, _)| which(**inode)) {
            if let Held::Until(at) = held {
                *at = Duration::ZERO;
            }
            held_back.push(*inode);
        }
        held_back
    }

    /// Records that a closed file lost data without its program being notified; the next closes are synchronous.
    pub fn lost(&mut self, now: Duration) {
        self.careful_until = now + CAREFUL_FOR;
    }

    /// Removes a file that no longer awaits write-back.
    pub fn settled(&mut self, inode: InodeId) {
        self.files.remove(&inode);
        self.sizes.remove(&inode);
    }

    /// Queues the acknowledgement `what`, identified by `number`, until these files are written back. Acknowledgements
    /// are cumulative, so none overtakes another. Returns whether any of the files awaits write-back.
    pub fn confirm(&mut self, number: (u64, u64), inodes: impl Iterator<Item = InodeId>, what: T) -> bool {
        let asked: Vec<InodeId> = inodes.collect();
        let awaits = self.hurry(|inode| asked.contains(&inode));
        let is_awaited = !awaits.is_empty();
        // The masters resend a recall after a while.
        if !self.confirmations.iter().any(|waiting| waiting.number == number) {
            self.confirmations.push_back(Confirmation { number, awaits, what, stalled_since: None });
        }
        is_awaited
    }

    /// Takes the acknowledgements that can be sent now, in order.
    pub fn take_confirmed(&mut self) -> Vec<T> {
        let files = &self.files;
        let mut confirmed = Vec::new();
        while let Some(first) = self
            .confirmations
            .pop_front_if(|first| !first.awaits.iter().any(|inode| files.contains_key(inode)))
        {
            confirmed.push(first.what);
        }
        confirmed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn inode(raw: u64) -> InodeId {
        InodeId::from_raw(raw)
    }

    fn held(count: u64) -> HeldFiles<&'static str> {
        let mut files = HeldFiles::new(20 * MS);
        (0..count).for_each(|raw| assert!(files.hold(inode(raw), raw as u32 * MS)));
        files
    }

    #[test]
    fn contents_gather_for_a_moment_and_go_together() {
        let mut files = held(3);
        assert_eq!((files.due(), files.take(19 * MS)), (Some(20 * MS), vec![]));
        assert_eq!(files.take(20 * MS), [0, 1, 2].map(inode));
        assert_eq!((files.due(), files.take(90 * MS)), (None, vec![]), "once");
        assert!(files.holds(inode(0)) && !files.hold(inode(0), 21 * MS), "it is on its way");
        files.settled(inode(0));
        assert!(files.hold(inode(0), 21 * MS));
    }

    #[test]
    fn many_do_not_wait_for_more_and_one_too_many_is_not_held_back() {
        let mut files = held(ENOUGH as u64);
        assert_eq!(files.take(Duration::ZERO).len(), ENOUGH);
        (100..).take_while(|raw| files.hold(inode(*raw), MS)).for_each(drop);
        assert_eq!(files.iter().count(), HELD_MAX);
        assert!(!HeldFiles::<()>::new(Duration::ZERO).hold(inode(1), MS), "that is switched off");
    }

    #[test]
    fn a_file_with_a_chunk_is_closed_early_only_within_the_reservation() {
        let mut files = held(0);
        assert!(!files.hold_sized(inode(1), 5000, MS) && files.hold_sized(inode(2), 0, MS));
        files.set_reserved(Some(8000));
        assert!(files.hold_sized(inode(1), 5000, MS) && !files.hold_sized(inode(3), 5000, MS));
        files.settled(inode(1));
        assert!(files.hold_sized(inode(3), 5000, MS));
    }

    #[test]
    fn a_stalled_file_delays_acknowledgements_only_briefly_and_stays_delegated() {
        let mut files = held(1);
        files.confirm((1, 5), [inode(0)].into_iter(), "stalled");
        files.confirm((1, 6), [inode(77)].into_iter(), "unrelated");
        files.stall(inode(0));
        files.stop_awaiting_stalled(MS);
        assert_eq!(files.take_confirmed(), [""; 0]);
        files.stop_awaiting_stalled(MS + STALLED_WAIT);
        assert_eq!(files.take_confirmed(), ["stalled", "unrelated"]);
        assert_eq!(files.stalled().collect::<Vec<_>>(), [inode(0)]);
    }

    #[test]
    fn after_a_loss_every_close_waits_for_a_while_and_tells_what_is_wrong() {
        let mut files = held(1);
        files.lost(MS);
        assert!(!files.hold(inode(7), 2 * MS) && files.holds(inode(0)));
        assert!(files.hold(inode(7), MS + CAREFUL_FOR));
    }

    #[test]
    fn the_masters_hear_that_nothing_is_held_back_when_that_is_true_and_in_order() {
        let mut files = held(3);
        files.confirm((1, 5), [inode(1), inode(77)].into_iter(), "1");
        assert_eq!(files.take(Duration::ZERO).len(), 3, "somebody waits");
        files.confirm((1, 6), [inode(77)].into_iter(), "77");
        files.confirm((1, 5), [inode(1)].into_iter(), "again");
        files.settled(inode(0));
        assert_eq!(files.take_confirmed(), [""; 0]);
        files.settled(inode(1));
        assert_eq!(files.take_confirmed(), ["1", "77"]);
    }
}
