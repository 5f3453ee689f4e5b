//! The ledger of a cell's chunks: how many copies each has, which need repair, and which must be reassessed.
//!
//! It is local to the leader and starts empty. A row change or a server report *marks* chunks. An event that affects
//! many chunks starts a *sweep*, which runs incrementally.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use mooseng_types::{ChunkId, ChunkVersion, Code, ReplicaId, ServerId};

use super::{Availabilities, Condition, Quiescer, Tally, Transfer, Urgency};
use crate::multiregion::failover::Failover;

/// The longest delay before a constantly changing chunk is assessed, regardless of later marks.
const POSTPONE_MAX: Duration = Duration::from_secs(5);

/// How long a chunk is not erasure-coded after a write request.
const STAY_DECODED_FOR: Duration = Duration::from_secs(30);

/// A range of chunks to assess, in order.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Sweep {
    /// All rows from this one on.
    Rows(ChunkId),
    /// All replicas that a server has or should have, after this one.
    Server(ServerId, Option<ReplicaId>),
    /// All rows from this one on, because time has passed: nothing is known to be wrong with any of them.
    Ageing(ChunkId),
}

/// A pending assessment of a chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Mark {
    /// The time from which server reports are as current as the row.
    pub(crate) ready_at: Duration,
    /// The time at which the chunk is assessed regardless.
    latest: Duration,
}

impl Mark {
    fn due(self) -> Duration {
        self.ready_at.min(self.latest)
    }
}

/// The ledger.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    /// Whether the state may be behind the chunkservers, so that nothing may be deleted.
    pub(crate) holds_deletions: bool,
    /// A chunkserver may already store the next chunk ids.
    pub(crate) awaits_timeline: bool,
    /// The standing of each server at the last check.
    pub(crate) availabilities: Availabilities,
    /// The latest position of the root cell whose rows this cell is known to have inherited.
    pub(crate) inherited: mooseng_meta::RootPosition,
    /// The servers that the root cell has removed although this cell lists copies on them.
    pub(crate) forgotten: Vec<ServerId>,
    /// The actively written chunks that must be quiesced.
    pub(crate) quiescer: Quiescer,
    /// Copies that go to emptier servers.
    pub(crate) transfers: BTreeMap<ChunkId, Transfer>,
    /// The chunks that would not survive the loss of some region.
    pub(crate) dependent: BTreeSet<ChunkId>,
    /// The failures of regions and of write chains that this leader has seen.
    pub(crate) failover: Failover,
    /// The timer and the mounts' answers in a promotion.
    pub(crate) promotion: crate::multiregion::failover::promotion::Promotion,
    tallies: BTreeMap<ChunkId, Tally>,
    /// Chunks by copies wanted and live.
    matrix: BTreeMap<(u8, u8), u64>,
    by_condition: BTreeMap<Condition, BTreeSet<ChunkId>>,
    /// Chunks on some server that have no row and are not about to be deleted.
    unknown: BTreeSet<ChunkId>,
    todo: BTreeMap<Urgency, BTreeSet<ChunkId>>,
    urgent: BTreeMap<ChunkId, Urgency>,
    /// Marked chunks.
    due: BTreeMap<ChunkId, Mark>,
    by_time: BTreeSet<(Duration, ChunkId)>,
    sweeps: VecDeque<Sweep>,
    /// Whether all rows have been assessed under this leader.
    complete: bool,
    /// The versions that this leader has reserved for repair.
    reserved: BTreeMap<ChunkId, ReservedVersion>,
    /// Erasure-coded chunks that a client wants to write, with the expiry of that request.
    decode_requests: BTreeMap<ChunkId, Duration>,
    /// The copies that an administrator has chosen for chunks without a good one.
    accepted: BTreeMap<ChunkId, ServerId>,
}

/// A version reserved for repair, to reconcile differing copies or to change a chunk's layout. All replicas created
/// under it must be consistent even if the file or its class changes, so the parameters are fixed at reservation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ReservedVersion {
    pub(crate) version: ChunkVersion,
    /// The length of the chunk at that time.
    pub(crate) length_bytes: u64,
    /// The code that was wanted, if any.
    pub(crate) code: Option<Code>,
    /// The server that was commanded to adopt the version. It may have done so without reporting it yet.
    pub(crate) chosen: Option<ServerId>,
}

impl Ledger {
    /// Resets the ledger when this master becomes leader.
    pub(crate) fn begin(&mut self) {
        *self = Self::default();
        self.sweep_rows();
    }

    /// Whether some chunk needs, or may need, repair before copies move for any other reason.
    pub(crate) fn needs_repair(&self) -> bool {
        let urgent = [Condition::Missing, Condition::Endangered, Condition::UnderGoal, Condition::InDoubt];
        !self.is_complete() || urgent.into_iter().any(|condition| self.count(condition) > 0)
    }

    /// Schedules an assessment of a chunk, not before `at`. The later of two marks applies, but the delay is bounded.
    pub(crate) fn mark(&mut self, chunk: ChunkId, at: Duration) {
        let mark = self.due.entry(chunk).or_insert(Mark { ready_at: at, latest: at + POSTPONE_MAX });
        self.by_time.remove(&(mark.due(), chunk));
        mark.ready_at = mark.ready_at.max(at);
        self.by_time.insert((mark.due(), chunk));
    }

    /// Schedules a sweep of all rows, because goals may have changed.
    pub(crate) fn sweep_rows(&mut self) {
        self.sweeps.retain(|sweep| !matches!(sweep, Sweep::Rows(_)));
        self.sweeps.push_back(Sweep::Rows(ChunkId::from_raw(0)));
    }

    /// Schedules a periodic sweep of all rows, unless one is pending.
    pub(crate) fn sweep_aged(&mut self) {
        if !self.sweeps.iter().any(|sweep| matches!(sweep, Sweep::Ageing(_))) {
            self.sweeps.push_back(Sweep::Ageing(ChunkId::from_raw(0)));
        }
    }

    /// Schedules a sweep of all replicas that a server has or should have.
    pub(crate) fn sweep_server(&mut self, server: ServerId) {
        self.sweeps.retain(|sweep| !matches!(sweep, Sweep::Server(other, _) if *other == server));
        self.sweeps.push_back(Sweep::Server(server, None));
    }

    /// Whether a chunk is marked for assessment.
    pub(crate) fn is_marked(&self, chunk: ChunkId) -> bool {
        self.due.contains_key(&chunk)
    }

    /// Whether a chunk's row changed so recently that servers have yet to report its copies.
    pub(crate) fn awaits_report(&self, chunk: ChunkId, now: Duration) -> bool {
        self.due.get(&chunk).is_some_and(|mark| mark.ready_at > now)
    }

    /// Removes and returns the current sweep. The caller puts back the remainder.
    pub(crate) fn take_sweep(&mut self) -> Option<Sweep> {
        self.sweeps.pop_front()
    }

    /// Queues the remainder of a sweep behind the others. `left` is `None` if the sweep is finished.
    pub(crate) fn swept(&mut self, sweep: Sweep, left: Option<Sweep>) {
        match left {
            Some(left) => self.sweeps.push_back(left),
            None => self.complete |= matches!(sweep, Sweep::Rows(_)),
        }
    }

    /// Removes and returns up to `limit` marked chunks that are due.
    pub(crate) fn take_due(&mut self, now: Duration, limit: usize) -> Vec<(ChunkId, Mark)> {
        let mut taken = Vec::new();
        while taken.len() < limit
            && let Some(&(at, chunk)) = self.by_time.first()
            && at <= now
        {
            self.by_time.pop_first();
            taken.extend(self.due.remove(&chunk).map(|mark| (chunk, mark)));
        }
        taken
    }

    /// Records a version reserved for the repair of a chunk.
    pub(crate) fn reserve_version(&mut self, chunk: ChunkId, reserved: ReservedVersion) {
        self.reserved.insert(chunk, reserved);
    }

    /// Records the server that was commanded to adopt the chunk's reserved version.
    pub(crate) fn choose(&mut self, chunk: ChunkId, server: ServerId) {
        if let Some(reserved) = self.reserved.get_mut(&chunk) {
            reserved.chosen = Some(server);
        }
    }

    /// Returns the version reserved for reconciling a chunk or changing its layout.
    pub(crate) fn reserved(&self, chunk: ChunkId) -> Option<ReservedVersion> {
        self.reserved.get(&chunk).copied()
    }

    /// Records that a client waits to write an erasure-coded chunk, which must be decoded into full copies and stay so
    /// for a while.
    pub(crate) fn request_decode(&mut self, chunk: ChunkId, now: Duration) {
        if self.decode_requests.insert(chunk, now + STAY_DECODED_FOR).is_none() {
            self.mark(chunk, now);
        }
    }

    /// Whether a client recently needed the chunk as full copies.
    pub(crate) fn is_decode_wanted(&self, chunk: ChunkId) -> bool {
        self.decode_requests.contains_key(&chunk)
    }

    /// Drops expired write requests.
    pub(crate) fn expire_write_requests(&mut self, now: Duration) {
        let over: Vec<ChunkId> = self
            .decode_requests
            .iter()
            .filter(|(_, until)| **until <= now)
            .map(|(chunk, _)| *chunk)
            .collect();
        for chunk in over {
            self.decode_requests.remove(&chunk);
            self.mark(chunk, now);
        }
    }

    /// Ends the reconciliation of a chunk.
    pub(crate) fn release_version(&mut self, chunk: ChunkId) {
        self.reserved.remove(&chunk);
    }

    /// Makes this server's copy authoritative for a chunk without a good copy.
    pub(crate) fn accept(&mut self, chunk: ChunkId, server: ServerId) {
        self.accepted.insert(chunk, server);
    }

    /// Returns the server whose copy was accepted.
    pub(crate) fn accepted(&self, chunk: ChunkId) -> Option<ServerId> {
        self.accepted.get(&chunk).copied()
    }

    /// Records a chunk's tally, or `None` if it is not counted, and the urgency of its next step, or `None` if there is
    /// none.
    pub(crate) fn note(&mut self, chunk: ChunkId, tally: Option<Tally>, urgency: Option<Urgency>) {
        if tally.is_none_or(|tally| tally.live > 0) {
            self.accepted.remove(&chunk);
        }
        let before = match tally {
            Some(tally) => self.tallies.insert(chunk, tally),
            None => self.tallies.remove(&chunk),
        };
        if before != tally {
            self.uncount(chunk, before);
            if let Some(tally) = tally {
                *self.matrix.entry((tally.wanted, tally.live)).or_default() += 1;
                for condition in tally.conditions() {
                    self.by_condition.entry(condition).or_default().insert(chunk);
                }
            }
        }
        let before = match urgency {
            Some(urgency) => self.urgent.insert(chunk, urgency),
            None => self.urgent.remove(&chunk),
        };
        if before != urgency {
            if let Some(list) = before.and_then(|before| self.todo.get_mut(&before)) {
                list.remove(&chunk);
            }
            if let Some(urgency) = urgency {
                self.todo.entry(urgency).or_default().insert(chunk);
            }
        }
        self.unknown.remove(&chunk);
    }

    /// Records a chunk that servers have but that has no row.
    pub(crate) fn note_unknown(&mut self, chunk: ChunkId, urgency: Option<Urgency>) {
        self.note(chunk, None, urgency);
        self.unknown.insert(chunk);
    }

    fn uncount(&mut self, chunk: ChunkId, tally: Option<Tally>) {
        let Some(tally) = tally else { return };
        let cell = (tally.wanted, tally.live);
        if let Some(count) = self.matrix.get_mut(&cell) {
            *count -= 1;
            if *count == 0 {
                self.matrix.remove(&cell);
            }
        }
        for condition in tally.conditions() {
            if let Some(list) = self.by_condition.get_mut(&condition) {
                list.remove(&chunk);
            }
        }
    }

    /// Returns the chunks after `after` that need work of this urgency.
    pub(crate) fn todo(&self, urgency: Urgency, after: Option<ChunkId>) -> impl Iterator<Item = ChunkId> {
        use std::ops::Bound::{Excluded, Unbounded};
        let from = after.map_or(Unbounded, Excluded);
        self.todo.get(&urgency).into_iter().flat_map(move |list| list.range((from, Unbounded)).copied())
    }

    /// Returns the number of chunks that need work.
    pub(crate) fn todo_len(&self) -> usize {
        self.urgent.len()
    }

    /// Chunks by copies wanted and live.
    pub(crate) fn matrix(&self) -> impl Iterator<Item = ((u8, u8), u64)> {
        self.matrix.iter().map(|(cell, count)| (*cell, *count))
    }

    /// Returns the chunks after `after` that are in a condition.
    pub(crate) fn by_condition(
        &self,
        condition: Condition,
        after: Option<ChunkId>,
    ) -> impl Iterator<Item = ChunkId> {
        use std::ops::Bound::{Excluded, Unbounded};
        let from = after.map_or(Unbounded, Excluded);
        self.by_condition
            .get(&condition)
            .into_iter()
            .flat_map(move |list| list.range((from, Unbounded)).copied())
    }

    /// Whether a chunk had no readable copy when it was last assessed.
    pub(crate) fn is_missing(&self, chunk: ChunkId) -> bool {
        self.by_condition.get(&Condition::Missing).is_some_and(|list| list.contains(&chunk))
    }

    /// How many chunks are in a condition.
    pub(crate) fn count(&self, condition: Condition) -> u64 {
        self.by_condition.get(&condition).map_or(0, BTreeSet::len) as u64
    }

    /// Returns the number of chunks that servers have but that have no row.
    pub(crate) fn unknown(&self) -> u64 {
        self.unknown.len() as u64
    }

    /// Whether every row has been assessed under this leader, and only periodic sweeps are pending.
    pub(crate) fn is_complete(&self) -> bool {
        self.complete && self.sweeps.iter().all(|sweep| matches!(sweep, Sweep::Ageing(_)))
    }

    /// Whether the missing chunks are known. Sweeps for changed goals find no others.
    pub(crate) fn is_counted(&self) -> bool {
        self.complete && !self.is_sweeping_a_server()
    }

    /// Whether the chunks of a server that came or went are still being assessed.
    pub(crate) fn is_sweeping_a_server(&self) -> bool {
        self.sweeps.iter().any(|sweep| matches!(sweep, Sweep::Server(..)))
    }

    /// Returns the number of marked chunks.
    pub(crate) fn marked_len(&self) -> usize {
        self.due.len()
    }

    /// Whether an assessment is due.
    pub(crate) fn is_due(&self, now: Duration) -> bool {
        let is_marked = self.by_time.first().is_some_and(|(at, _)| *at <= now);
        is_marked || !self.sweeps.is_empty() || self.quiescer.is_holding()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chunk(raw: u64) -> ChunkId {
        ChunkId::from_raw(raw)
    }

    #[test]
    fn chunk_is_due_at_latest_mark() {
        let mut ledger = Ledger::default();
        let at = Duration::from_secs;
        let take = |ledger: &mut Ledger, now: u64, limit: usize| -> Vec<ChunkId> {
            ledger.take_due(at(now), limit).into_iter().map(|(chunk, _)| chunk).collect()
        };
        ledger.mark(chunk(1), at(5));
        ledger.mark(chunk(2), at(3));
        ledger.mark(chunk(1), at(4));
        assert_eq!(take(&mut ledger, 4, 9), [chunk(2)]);
        assert!(ledger.is_due(at(5)) && !ledger.is_due(at(4)));
        ledger.mark(chunk(3), at(1));
        assert_eq!(take(&mut ledger, 9, 1), [chunk(3)]);
        assert_eq!(take(&mut ledger, 9, 9), [chunk(1)]);
        assert!(take(&mut ledger, 99, 9).is_empty() && !ledger.is_due(at(99)));
    }

    #[test]
    fn constant_marking_cannot_starve_chunk() {
        let mut ledger = Ledger::default();
        let at = Duration::from_secs;
        let looks: Vec<(u64, Duration)> = (0..20)
            .flat_map(|second| {
                ledger.mark(chunk(1), at(second + 3));
                ledger.take_due(at(second), 9).into_iter().map(move |(_, mark)| (second, mark.ready_at))
            })
            .collect();
        assert_eq!(looks, [(8, at(11)), (17, at(20))]);
    }

    #[test]
    fn ledger_completes_after_all_sweeps() {
        let mut ledger = Ledger::default();
        ledger.begin();
        let server = ServerId::from_raw(1);
        ledger.sweep_server(server);
        let rows = ledger.take_sweep().unwrap();
        assert_eq!(rows, Sweep::Rows(chunk(0)));
        ledger.swept(rows, Some(Sweep::Rows(chunk(7))));
        ledger.sweep_server(server);
        assert_eq!(ledger.take_sweep(), Some(Sweep::Rows(chunk(7))), "a server sweep restarts at the back");
        ledger.swept(rows, None);
        assert!(!ledger.is_complete());
        let of_server = ledger.take_sweep().unwrap();
        assert_eq!(of_server, Sweep::Server(server, None));
        ledger.swept(of_server, None);
        assert!(ledger.is_complete() && !ledger.is_due(Duration::MAX));
        ledger.sweep_aged();
        ledger.sweep_aged();
        assert!(ledger.is_complete() && ledger.is_due(Duration::ZERO), "time passes all the while");
        let aged = ledger.take_sweep().unwrap();
        ledger.swept(aged, None);
        assert_eq!(ledger.take_sweep(), None);
    }
}
