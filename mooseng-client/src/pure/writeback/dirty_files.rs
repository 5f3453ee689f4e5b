//! Closed new files awaiting write-back, and the acknowledgements that wait for them. Pure.
//!
//! Such a file is delegated to this client. When another client accesses it, the masters recall it and wait until this
//! client acknowledges that its data is written back. Files are batched briefly, so that many go to the masters at
//! once. To *hold* a file is to queue it here, so that its close need not wait for the write-back.

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_types::validate::{Validate, Violation};
use mooseng_types::{InodeId, invariant};

use crate::pure::lease::AckQueue;

/// Maximum number of files awaiting write-back. Beyond it, a close waits for its data.
pub(crate) const DIRTY_FILES_MAX: usize = 256;
/// A batch of this many files is sent at once.
const BATCH_FILES: usize = 32;
/// After a data loss, closes are synchronous for this long.
const SYNCHRONOUS_FOR: Duration = Duration::from_secs(30);
/// How long an acknowledgement waits for a stalled file.
const STALLED_WAIT: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum FileState {
    /// Due at this time.
    Until(Duration),
    /// In flight to the masters.
    InFlight,
    /// Its content has a place in the [`OpQueue`](super::OpQueue), which decides when it is sent.
    Ordered,
    /// Its chunkservers do not reply; write-back keeps retrying.
    Stalled,
}

/// The files that an acknowledgement waits for.
#[derive(Debug)]
struct AckCondition {
    /// The read epoch and the number of the recall.
    number: (u64, u64),
    awaits: Vec<InodeId>,
    /// When it was first seen waiting for nothing but stalled files.
    stalled_since: Option<Duration>,
}

/// The files, and the acknowledgements that wait for them.
#[derive(Debug)]
pub struct DirtyFiles<T> {
    delay: Duration,
    files: BTreeMap<InodeId, FileState>,
    /// The chunkserver space that each file needs, if any.
    sizes: BTreeMap<InodeId, u64>,
    /// The space that the masters have reserved for these files; `u64::MAX` if they are of a release without
    /// reservations.
    reserved_bytes: u64,
    acks: AckQueue<AckCondition, T>,
    /// After a closed file has lost data, every close until this time waits and reports errors.
    synchronous_until: Duration,
}

impl<T> DirtyFiles<T> {
    /// Creates an empty queue. A file waits at most `delay` to be batched; zero disables deferred write-back.
    #[must_use]
    pub fn new(delay: Duration) -> Self {
        Self {
            delay,
            files: BTreeMap::new(),
            sizes: BTreeMap::new(),
            reserved_bytes: 0,
            acks: AckQueue::new(),
            synchronous_until: Duration::ZERO,
        }
    }

    /// Records the session's reservation from a keep-alive reply. `None`: the master is of a release without
    /// reservations.
    pub fn set_reserved(&mut self, bytes: Option<u64>) {
        self.reserved_bytes = bytes.unwrap_or(u64::MAX);
    }

    /// As [`DirtyFiles::hold`], for a file that needs `bytes` on chunkservers. They must fit into the reservation, and
    /// no write-back may be stalled.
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

    /// As [`DirtyFiles::hold_sized`], for a content that gets a place in the [`OpQueue`](super::OpQueue). The file is
    /// never [taken](DirtyFiles::take).
    pub fn hold_ordered(&mut self, inode: InodeId, bytes: u64, now: Duration) -> bool {
        let is_held = self.hold_sized(inode, bytes, now);
        if is_held {
            self.files.insert(inode, FileState::Ordered);
        }
        is_held
    }

    /// As [`DirtyFiles::hold_ordered`], for a file that is closed again while its content [is still
    /// queued](super::OpQueue::is_queued). A refusal leaves it held.
    pub fn hold_again(&mut self, inode: InodeId, bytes: u64, now: Duration) -> bool {
        if !self.is_ordered(inode) {
            return false;
        }
        // The file is removed and held anew, so that its old size does not count against the reservation. A refusal
        // restores it.
        let before = self.sizes.get(&inode).copied();
        self.saved(inode);
        let is_held = self.hold_ordered(inode, bytes, now);
        if !is_held {
            self.files.insert(inode, FileState::Ordered);
            self.sizes.extend(before.map(|bytes| (inode, bytes)));
        }
        is_held
    }

    /// Whether a close should wait until other files are saved, because only they keep this one from being held.
    #[must_use]
    pub fn is_full_for(&self, bytes: u64) -> bool {
        let needs_space = bytes > 0 && bytes <= self.reserved_bytes;
        let is_full = self.files.len() >= DIRTY_FILES_MAX
            || needs_space && self.sizes.values().sum::<u64>() + bytes > self.reserved_bytes;
        is_full && self.stalled().next().is_none()
    }

    /// Whether this file was [held as ordered](DirtyFiles::hold_ordered) and has not stalled.
    #[must_use]
    pub fn is_ordered(&self, inode: InodeId) -> bool {
        self.files.get(&inode) == Some(&FileState::Ordered)
    }

    /// Whether a file awaits write-back outside the [`OpQueue`](super::OpQueue), as after an upgrade.
    #[must_use]
    pub fn has_unordered(&self) -> bool {
        self.files.values().any(|held| matches!(held, FileState::Until(_) | FileState::InFlight))
    }

    /// Marks the write-back of this file as stalled.
    pub fn stall(&mut self, inode: InodeId) {
        if let Some(held) = self.files.get_mut(&inode) {
            *held = FileState::Stalled;
        }
    }

    /// The files whose write-back has stalled.
    pub fn stalled(&self) -> impl Iterator<Item = InodeId> {
        self.files.keys().copied().filter(|inode| self.is_stalled(*inode))
    }

    /// Whether the write-back of this file has stalled.
    #[must_use]
    pub fn is_stalled(&self, inode: InodeId) -> bool {
        self.files.get(&inode) == Some(&FileState::Stalled)
    }

    /// Releases acknowledgements that have waited only for stalled files for a while: each blocks all later ones, and
    /// with them other clients' unrelated changes. The caller must name the [stalled](DirtyFiles::stalled) files in
    /// them, so that they stay delegated.
    pub fn stop_awaiting_stalled(&mut self, now: Duration) {
        self.stop_awaiting(|held| held == FileState::Stalled, now);
    }

    /// Does the same for ordered files too, while the [`OpQueue`](super::OpQueue) has a [slow
    /// content](super::OpQueue::stop_awaiting_blocked). The caller must name [all files](DirtyFiles::iter).
    pub fn stop_awaiting_ordered(&mut self, now: Duration) {
        self.stop_awaiting(|held| matches!(held, FileState::Stalled | FileState::Ordered), now);
    }

    fn stop_awaiting(&mut self, is_stuck: impl Fn(FileState) -> bool, now: Duration) {
        if self.reserved_bytes == u64::MAX {
            // A master of an earlier release would end the delegations.
            return;
        }
        let files = &self.files;
        for condition in self.acks.conditions() {
            let awaits_only_stuck =
                condition.awaits.iter().all(|inode| files.get(inode).is_none_or(|held| is_stuck(*held)));
            if !awaits_only_stuck {
                continue;
            }
            let stalled_since = *condition.stalled_since.get_or_insert(now);
            if now >= stalled_since + STALLED_WAIT {
                condition.awaits.clear();
            }
        }
    }

    /// Queues a closed file for write-back. Returns `false` if the close must wait for it.
    pub fn hold(&mut self, inode: InodeId, now: Duration) -> bool {
        let may_hold = !self.delay.is_zero()
            && now >= self.synchronous_until
            && self.files.len() < DIRTY_FILES_MAX
            && !self.files.contains_key(&inode);
        if may_hold {
            self.files.insert(inode, FileState::Until(now + self.delay));
        }
        may_hold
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
            self.files
                .values()
                .filter_map(|held| if let FileState::Until(at) = held { Some(*at) } else { None })
        };
        if waiting().count() >= BATCH_FILES { Some(Duration::ZERO) } else { waiting().min() }
    }

    /// Takes all queued files if any is due.
    pub fn take(&mut self, now: Duration) -> Vec<InodeId> {
        if self.due().is_none_or(|due| now < due) {
            return Vec::new();
        }
        let mut taken = Vec::new();
        for (inode, held) in &mut self.files {
            if matches!(held, FileState::Until(_)) {
                *held = FileState::InFlight;
                taken.push(*inode);
            }
        }
        taken
    }

    /// Makes the selected files due at once, unless they are ordered. Returns those that await write-back.
    pub fn expedite(&mut self, which: impl Fn(InodeId) -> bool) -> Vec<InodeId> {
        let mut expedited = Vec::new();
        for (inode, held) in self.files.iter_mut().filter(|(inode, _)| which(**inode)) {
            if let FileState::Until(at) = held {
                *at = Duration::ZERO;
            }
            expedited.push(*inode);
        }
        expedited
    }

    /// Records that a closed file lost data without its program being notified; the next closes are synchronous.
    pub fn lost(&mut self, now: Duration) {
        self.synchronous_until = now + SYNCHRONOUS_FOR;
    }

    /// Removes a file that no longer awaits write-back.
    pub fn saved(&mut self, inode: InodeId) {
        self.files.remove(&inode);
        self.sizes.remove(&inode);
    }

    /// Queues the acknowledgement `ack`, identified by `number`, until these files are written back. Acknowledgements
    /// are cumulative, so none overtakes another. Returns whether any of the files awaits write-back.
    pub fn queue_ack(&mut self, number: (u64, u64), inodes: impl Iterator<Item = InodeId>, ack: T) -> bool {
        let recalled: Vec<InodeId> = inodes.collect();
        let awaits = self.expedite(|inode| recalled.contains(&inode));
        let is_awaited = !awaits.is_empty();
        // The masters resend a recall after a while, and its acknowledgement is queued only once.
        if !self.acks.conditions().any(|waiting| waiting.number == number) {
            self.acks.push(AckCondition { number, awaits, stalled_since: None }, ack);
        }
        is_awaited
    }

    /// Takes the acknowledgements that can be sent now, in order.
    pub fn take_ready_acks(&mut self) -> Vec<T> {
        self.debug_validate();
        self.acks.take_ready(|first| !first.awaits.iter().any(|inode| self.files.contains_key(inode)))
    }
}

impl<T> Validate for DirtyFiles<T> {
    fn validate(&self) -> Result<(), Violation> {
        invariant!(self.files.len() <= DIRTY_FILES_MAX, "{} closed files await write-back", self.files.len());
        invariant!(
            self.sizes.keys().all(|inode| self.holds(*inode)),
            "a saved file still uses the reservation"
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn inode(raw: u64) -> InodeId {
        InodeId::from_raw(raw)
    }

    fn held(count: u64) -> DirtyFiles<&'static str> {
        let mut files = DirtyFiles::new(20 * MS);
        for raw in 0..count {
            assert!(files.hold(inode(raw), raw as u32 * MS));
        }
        files
    }

    #[test]
    fn files_are_batched_after_delay() {
        let mut files = held(3);
        assert_eq!((files.due(), files.take(19 * MS)), (Some(20 * MS), vec![]));
        assert_eq!(files.take(20 * MS), [0, 1, 2].map(inode));
        assert_eq!((files.due(), files.take(90 * MS)), (None, vec![]), "once");
        assert!(files.holds(inode(0)) && !files.hold(inode(0), 21 * MS), "it is in flight");
        files.saved(inode(0));
        assert!(files.hold(inode(0), 21 * MS));
    }

    #[test]
    fn full_batch_is_due_at_once_and_overflow_is_refused() {
        let mut files = held(BATCH_FILES as u64);
        assert_eq!(files.take(Duration::ZERO).len(), BATCH_FILES);
        (100..).take_while(|raw| files.hold(inode(*raw), MS)).for_each(drop);
        assert_eq!(files.iter().count(), DIRTY_FILES_MAX);
        assert!(!DirtyFiles::<()>::new(Duration::ZERO).hold(inode(1), MS), "the feature is disabled");
    }

    #[test]
    fn chunked_file_is_deferred_only_within_reservation() {
        let mut files = held(0);
        assert!(!files.hold_sized(inode(1), 5000, MS) && files.hold_sized(inode(2), 0, MS));
        files.set_reserved(Some(8000));
        assert!(files.hold_sized(inode(1), 5000, MS) && !files.hold_sized(inode(3), 5000, MS));
        files.saved(inode(1));
        assert!(files.hold_sized(inode(3), 5000, MS));
    }

    #[test]
    fn stalled_file_delays_acks_briefly_and_stays_delegated() {
        let mut files = held(1);
        files.queue_ack((1, 5), [inode(0)].into_iter(), "stalled");
        files.queue_ack((1, 6), [inode(77)].into_iter(), "unrelated");
        files.stall(inode(0));
        files.stop_awaiting_stalled(MS);
        assert_eq!(files.take_ready_acks(), [""; 0]);
        files.stop_awaiting_stalled(MS + STALLED_WAIT);
        assert_eq!(files.take_ready_acks(), ["stalled", "unrelated"]);
        assert_eq!(files.stalled().collect::<Vec<_>>(), [inode(0)]);
    }

    #[test]
    fn closes_are_synchronous_after_loss() {
        let mut files = held(1);
        files.lost(MS);
        assert!(!files.hold(inode(7), 2 * MS) && files.holds(inode(0)));
        assert!(files.hold(inode(7), MS + SYNCHRONOUS_FOR));
    }

    #[test]
    fn acks_follow_write_back_in_order() {
        let mut files = held(3);
        files.queue_ack((1, 5), [inode(1), inode(77)].into_iter(), "1");
        assert_eq!(files.take(Duration::ZERO).len(), 3, "a recall is waiting");
        files.queue_ack((1, 6), [inode(77)].into_iter(), "77");
        files.queue_ack((1, 5), [inode(1)].into_iter(), "again");
        files.saved(inode(0));
        assert_eq!(files.take_ready_acks(), [""; 0]);
        files.saved(inode(1));
        assert_eq!(files.take_ready_acks(), ["1", "77"]);
    }
}
