//! Queues copy events until they are reported to a leader. Events are coalesced per copy, so a queue never outgrows the
//! number of copies.
//!
//! Every master that claims to lead has its own subscription. A deposed leader may not know it yet, and each cell has a
//! leader, so an event reported to one must still reach the others.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mooseng_protocol::{pb, schema};
use mooseng_types::{ChunkId, ChunkVersion, ReplicaId};
use parking_lot::{Condvar, Mutex};

/// Maximum number of queued events; beyond it a full report is sent instead. It covers the changes of a busy server
/// during a full report, which would otherwise be repeated without end.
const EVENTS_MAX: usize = 1_000_000;
/// Maximum number of queued failures of fetches.
const FAILURES_MAX: usize = 100_000;
/// Maximum number of imports whose traffic is unreported. The leader charges any others in full.
const IMPORTS_MAX: usize = 4096;
/// Comparisons per report, and likewise answers about holes. Each has up to 512 ranges.
const COMPARISONS_MAX: usize = 256;
/// Maximum number of unreported descriptions of shards. The leader asks again for any others.
const DESCRIBED_MAX: usize = 16_384;

/// A change in the state of a copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CopyEvent {
    /// The copy is present.
    Present {
        /// Its version.
        version: ChunkVersion,
        /// It was being written when the server crashed and has not been repaired since.
        in_doubt: bool,
        /// All its blocks were verified since it was last reported.
        verified: bool,
    },
    /// The copy is gone: deleted by command, or broken.
    Lost,
}

impl CopyEvent {
    /// Whether the event reports this version as verified.
    pub(crate) fn verifies(&self, wanted: ChunkVersion) -> bool {
        matches!(self, Self::Present { version, verified: true, .. } if *version == wanted)
    }
}

/// A failed fetch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct FailedFetch {
    /// The address of the source server.
    pub(crate) source: String,
    pub(crate) reason: FetchReason,
}

/// Why a fetch failed, classified by how the leader reacts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FetchReason {
    /// The source does not respond.
    Unreachable,
    /// The source's copy is damaged.
    Damaged,
    /// The source's copy is older than requested.
    Older,
    /// This server has no free space.
    NoSpace,
    /// Anything else.
    Other,
}

/// Distributes events to all subscriptions.
#[derive(Debug)]
pub(crate) struct CopyEvents {
    state: Mutex<State>,
    wake: Condvar,
}

#[derive(Debug, Default)]
struct State {
    inboxes: BTreeMap<u64, Inbox>,
    /// The number of the next subscription.
    next: u64,
    stopping: bool,
}

/// One master's event subscription. It lasts as long as the heartbeat state for that master, which starts with a full
/// report.
#[derive(Debug)]
pub(crate) struct Subscription {
    events: Arc<CopyEvents>,
    number: u64,
}

#[derive(Debug, Default)]
struct Inbox {
    by_replica: BTreeMap<ReplicaId, CopyEvent>,
    failed: BTreeMap<ReplicaId, FailedFetch>,
    /// The bytes that each finished import has received from another cell.
    imported: BTreeMap<ChunkId, u64>,
    comparisons: Vec<schema::Comparison>,
    holes: Vec<schema::ConfirmedHoles>,
    described: Vec<pb::DescribedShard>,
    measured: Vec<pb::MeasuredTail>,
    /// Whether a full report is due, because there were too many events to queue.
    overflowed: bool,
    /// Whether an event must be reported before the next heartbeat.
    urgent: bool,
}

/// The pending report.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum PendingReport {
    /// These events.
    Incremental(Vec<(ReplicaId, CopyEvent)>),
    /// The queue overflowed, so a full report is due.
    Full,
}

impl Default for CopyEvents {
    fn default() -> Self {
        let state = State::default();
        // Store tests inspect this subscription.
        #[cfg(test)]
        let state = State { inboxes: [(tests::SUBSCRIPTION, Inbox::default())].into(), ..state };
        Self { state: Mutex::new(state), wake: Condvar::new() }
    }
}

impl CopyEvents {
    /// Records an event.
    pub(crate) fn record(&self, replica: ReplicaId, event: CopyEvent) {
        self.for_all(|inbox| inbox.record(replica, event));
    }

    /// Records an event that may wait for the next heartbeat, such as a routine version change by a writer.
    pub(crate) fn record_lazily(&self, replica: ReplicaId, event: CopyEvent) {
        self.for_all(|inbox| inbox.put(replica, event));
    }

    /// Reports a known copy again, preserving an unreported `verified` flag.
    pub(crate) fn report_again(&self, replica: ReplicaId, version: ChunkVersion, in_doubt: bool) {
        self.for_all(|inbox| {
            let verified = inbox.by_replica.get(&replica).is_some_and(|pending| pending.verifies(version));
            inbox.record(replica, CopyEvent::Present { version, in_doubt, verified });
        });
    }

    /// Chooses how a change of `count` copies is reported. Returns `true` if the caller is to record an event for each.
    ///
    /// If that many would overflow the queues, this schedules a full report to every master instead, and returns
    /// `false`. That report is built from the store and may begin at once, so the caller must already have made the
    /// change there.
    pub(crate) fn admit_or_report_fully(&self, count: u64) -> bool {
        let has_room = count <= EVENTS_MAX as u64;
        if !has_room {
            self.for_all(|inbox| inbox.requeue(PendingReport::Full));
        }
        has_room
    }

    /// Records a failed fetch.
    pub(crate) fn fetch_failed(&self, replica: ReplicaId, failed: &FailedFetch) {
        self.for_all(|inbox| inbox.put_failed(replica, failed.clone()));
    }

    /// Drops the record of an earlier failed fetch, because the copy has arrived.
    pub(crate) fn fetched(&self, replica: ReplicaId) {
        self.for_all(|inbox| drop(inbox.failed.remove(&replica)));
    }

    /// Records the bytes that an import has received from another cell. Call this before recording its outcome.
    pub(crate) fn imported(&self, chunk: ChunkId, bytes: u64) {
        for inbox in self.state.lock().inboxes.values_mut().filter(|inbox| inbox.imported.len() < IMPORTS_MAX)
        {
            inbox.imported.insert(chunk, bytes);
        }
    }

    /// Records the blocks in which a remote chunk differs from a nearby one (`repair/delta.rs`). A full queue drops the
    /// result, and the leader then repeats its command.
    pub(crate) fn compared(&self, comparison: &schema::Comparison) {
        self.for_all(|inbox| {
            if inbox.comparisons.len() < COMPARISONS_MAX {
                inbox.comparisons.push(comparison.clone());
            }
            inbox.urgent = true;
        });
    }

    /// Records which holes of a reconciled copy hold only zeros. A full queue drops the answer, and the leader then
    /// repeats its command.
    pub(crate) fn confirmed_holes(&self, holes: &schema::ConfirmedHoles) {
        self.for_all(|inbox| {
            if inbox.holes.len() < COMPARISONS_MAX {
                inbox.holes.push(holes.clone());
            }
            inbox.urgent = true;
        });
    }

    /// Records the answer to a `MeasureTail` command.
    pub(crate) fn measured(&self, tail: pb::MeasuredTail) {
        self.for_all(|inbox| {
            if inbox.measured.len() < DESCRIBED_MAX {
                inbox.measured.push(tail);
            }
            inbox.urgent = true;
        });
    }

    /// Records the answer to a `DescribeShards` command.
    pub(crate) fn described(&self, shard: pb::DescribedShard) {
        self.for_all(|inbox| {
            if inbox.described.len() < DESCRIBED_MAX {
                inbox.described.push(shard);
            }
            inbox.urgent = true;
        });
    }

    /// Subscribes a master to future events.
    pub(crate) fn subscribe(self: &Arc<Self>) -> Subscription {
        let mut state = self.state.lock();
        let number = state.next;
        state.next += 1;
        state.inboxes.insert(number, Inbox::default());
        Subscription { events: Arc::clone(self), number }
    }

    /// Waits for shutdown, at most for `timeout`.
    pub(crate) fn wait_for_stop(&self, timeout: Duration) {
        self.wake.wait_while_for(&mut self.state.lock(), |state| !state.stopping, timeout);
    }

    /// Signals shutdown: wakes all waiters and makes later waits return immediately.
    pub(crate) fn stop(&self) {
        self.state.lock().stopping = true;
        self.wake.notify_all();
    }

    /// Whether the server is shutting down.
    pub(crate) fn stopping(&self) -> bool {
        self.state.lock().stopping
    }

    /// Applies `change` to every inbox, and wakes the waiters if one has become urgent.
    fn for_all(&self, mut change: impl FnMut(&mut Inbox)) {
        let mut has_become_urgent = false;
        for inbox in self.state.lock().inboxes.values_mut() {
            let was_urgent = inbox.urgent;
            change(inbox);
            has_become_urgent |= inbox.urgent && !was_urgent;
        }
        // A batch wakes the waiters once, not once per copy.
        if has_become_urgent {
            self.wake.notify_all();
        }
    }
}

impl Subscription {
    fn inbox<T: Default>(&self, access: impl FnOnce(&mut Inbox) -> T) -> T {
        self.events.state.lock().inboxes.get_mut(&self.number).map(access).unwrap_or_default()
    }

    /// Takes up to `max` events. The caller requeues them if the report fails.
    pub(crate) fn take(&self, max: usize) -> PendingReport {
        self.inbox(|inbox| inbox.take(max))
    }

    /// Requeues unreported events. A newer event for the same copy wins.
    pub(crate) fn requeue(&self, events: PendingReport) {
        self.inbox(|inbox| inbox.requeue(events));
    }

    /// Takes all events; a full report built afterwards covers them.
    pub(crate) fn take_all(&self) -> BTreeMap<ReplicaId, CopyEvent> {
        self.inbox(Inbox::take_all)
    }

    /// Takes up to `max` failed fetches. The caller requeues them if the report fails.
    pub(crate) fn take_failed(&self, max: usize) -> Vec<(ReplicaId, FailedFetch)> {
        self.inbox(|inbox| inbox.take_failed(max))
    }

    /// Takes the traffic of the imports that have ended.
    pub(crate) fn take_imported(&self) -> BTreeMap<ChunkId, u64> {
        self.inbox(|inbox| std::mem::take(&mut inbox.imported))
    }

    /// Takes the results of comparisons.
    pub(crate) fn take_comparisons(&self) -> Vec<schema::Comparison> {
        self.inbox(|inbox| std::mem::take(&mut inbox.comparisons))
    }

    /// Takes the answers about holes.
    pub(crate) fn take_holes(&self) -> Vec<schema::ConfirmedHoles> {
        self.inbox(|inbox| std::mem::take(&mut inbox.holes))
    }

    /// Takes the descriptions of shards.
    pub(crate) fn take_described(&self) -> Vec<pb::DescribedShard> {
        self.inbox(|inbox| std::mem::take(&mut inbox.described))
    }

    pub(crate) fn take_measured(&self) -> Vec<pb::MeasuredTail> {
        self.inbox(|inbox| std::mem::take(&mut inbox.measured))
    }

    /// Requeues unreported failures. Newer records win.
    pub(crate) fn requeue_failed(&self, failed: Vec<(ReplicaId, FailedFetch)>) {
        self.inbox(|inbox| inbox.requeue_failed(failed));
    }

    /// Waits for an urgent event or shutdown, at most for `timeout`.
    pub(crate) fn wait(&self, timeout: Duration) {
        let idle = |state: &mut State| {
            !state.stopping && !state.inboxes.get(&self.number).is_some_and(|inbox| inbox.urgent)
        };
        self.events.wake.wait_while_for(&mut self.events.state.lock(), idle, timeout);
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.events.state.lock().inboxes.remove(&self.number);
    }
}

impl Default for PendingReport {
    fn default() -> Self {
        Self::Incremental(Vec::new())
    }
}

impl Inbox {
    fn record(&mut self, replica: ReplicaId, event: CopyEvent) {
        self.urgent = true;
        self.put(replica, event);
    }

    fn put(&mut self, replica: ReplicaId, event: CopyEvent) {
        self.by_replica.insert(replica, event);
        self.bound();
    }

    fn take(&mut self, max: usize) -> PendingReport {
        // Events that do not fit into this report must not wait for the next heartbeat.
        self.urgent = self.by_replica.len() > max;
        if self.overflowed {
            self.overflowed = false;
            return PendingReport::Full;
        }
        PendingReport::Incremental(std::iter::from_fn(|| self.by_replica.pop_first()).take(max).collect())
    }

    fn requeue(&mut self, events: PendingReport) {
        self.urgent = true;
        match events {
            PendingReport::Full => self.overflowed = true,
            PendingReport::Incremental(events) => {
                for (replica, event) in events {
                    self.by_replica.entry(replica).or_insert(event);
                }
                self.bound();
            }
        }
    }

    fn take_all(&mut self) -> BTreeMap<ReplicaId, CopyEvent> {
        self.overflowed = false;
        std::mem::take(&mut self.by_replica)
    }

    fn take_failed(&mut self, max: usize) -> Vec<(ReplicaId, FailedFetch)> {
        std::iter::from_fn(|| self.failed.pop_first()).take(max).collect()
    }

    fn requeue_failed(&mut self, failed: Vec<(ReplicaId, FailedFetch)>) {
        for (replica, failed) in failed {
            if !self.failed.contains_key(&replica) {
                self.put_failed(replica, failed);
            }
        }
    }

    /// Failures beyond the limit are dropped; the leader detects them later by itself.
    fn put_failed(&mut self, replica: ReplicaId, failed: FailedFetch) {
        self.urgent = true;
        if self.failed.len() < FAILURES_MAX || self.failed.contains_key(&replica) {
            self.failed.insert(replica, failed);
        }
    }

    /// Discards the events in favour of a full report once there are too many.
    fn bound(&mut self) {
        if self.by_replica.len() > EVENTS_MAX {
            self.by_replica.clear();
            self.overflowed = true;
            self.urgent = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The subscription used by store tests.
    pub(crate) const SUBSCRIPTION: u64 = u64::MAX;

    /// Accessors for a subscription that exists from the start.
    impl CopyEvents {
        fn test_inbox<T>(&self, access: impl FnOnce(&mut Inbox) -> T) -> T {
            access(self.state.lock().inboxes.get_mut(&SUBSCRIPTION).unwrap())
        }

        pub(crate) fn take(&self, max: usize) -> PendingReport {
            self.test_inbox(|inbox| inbox.take(max))
        }

        pub(crate) fn requeue(&self, events: PendingReport) {
            self.test_inbox(|inbox| inbox.requeue(events));
        }

        pub(crate) fn take_all(&self) -> BTreeMap<ReplicaId, CopyEvent> {
            self.test_inbox(Inbox::take_all)
        }

        pub(crate) fn take_failed(&self, max: usize) -> Vec<(ReplicaId, FailedFetch)> {
            self.test_inbox(|inbox| inbox.take_failed(max))
        }

        pub(crate) fn requeue_failed(&self, failed: Vec<(ReplicaId, FailedFetch)>) {
            self.test_inbox(|inbox| inbox.requeue_failed(failed));
        }
    }

    fn replica(chunk: u64) -> ReplicaId {
        ReplicaId::full_copy(ChunkId::from_raw(chunk))
    }

    #[test]
    fn requeued_event_yields_to_newer_event() {
        let events = CopyEvents::default();
        let a = replica(1);
        let b = replica(2);
        let present =
            CopyEvent::Present { version: ChunkVersion::from_raw(1), in_doubt: false, verified: false };
        events.record(a, present);
        events.record(b, CopyEvent::Lost);
        let taken = events.take(10);
        assert_eq!(taken, PendingReport::Incremental(vec![(a, present), (b, CopyEvent::Lost)]));
        events.record(a, CopyEvent::Lost);
        events.requeue(taken);
        assert_eq!(events.take(1), PendingReport::Incremental(vec![(a, CopyEvent::Lost)]));
        assert_eq!(events.take(9), PendingReport::Incremental(vec![(b, CopyEvent::Lost)]));
    }

    #[test]
    fn verified_flag_lasts_until_reported_or_changed() {
        let events = CopyEvents::default();
        let [one, two] = [1, 2].map(ChunkVersion::from_raw);
        let present = |version, verified| CopyEvent::Present { version, in_doubt: false, verified };
        events.record(replica(1), present(one, true));
        events.report_again(replica(1), one, false);
        assert_eq!(events.take(1), PendingReport::Incremental(vec![(replica(1), present(one, true))]));
        events.report_again(replica(1), one, false);
        assert_eq!(
            events.take(1),
            PendingReport::Incremental(vec![(replica(1), present(one, false))]),
            "already reported"
        );
        events.record(replica(1), present(one, true));
        events.report_again(replica(1), two, false);
        assert_eq!(events.take(1), PendingReport::Incremental(vec![(replica(1), present(two, false))]));
    }

    #[test]
    fn overflow_triggers_full_report() {
        let events = CopyEvents::default();
        for i in 0..=EVENTS_MAX as u64 {
            events.record(replica(i), CopyEvent::Lost);
        }
        assert_eq!(events.take(10), PendingReport::Full);
        assert_eq!(events.take(10), PendingReport::Incremental(vec![]));
    }

    #[test]
    fn subscriptions_receive_events_independently() {
        let events = Arc::<CopyEvents>::default();
        let one = events.subscribe();
        events.record(replica(1), CopyEvent::Lost);
        let two = events.subscribe();
        events.record(replica(2), CopyEvent::Lost);
        let lost = |chunks: &[u64]| {
            PendingReport::Incremental(
                chunks.iter().map(|chunk| (replica(*chunk), CopyEvent::Lost)).collect(),
            )
        };
        assert_eq!((one.take(9), one.take(9)), (lost(&[1, 2]), lost(&[])));
        assert_eq!(two.take(9), lost(&[2]), "the rest was in its full report");
        drop(one);
        events.record(replica(3), CopyEvent::Lost);
        assert_eq!(two.take(9), lost(&[3]));
    }
}
