//! The ledger of a cell's chunks: how many copies each has, which need repair, and which must be reassessed.
//!
//! It is local to the leader and starts empty. A row change or a server report *marks* chunks. An event that affects
//! many chunks starts a *sweep*, which runs incrementally.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mooseng_types::validate::{Validate, Violation};
use mooseng_types::{ByteRanges, ChunkId, ChunkVersion, ServerId, invariant};

use super::view::ReservedVersion;
use super::{
    Availabilities, Condition, Encoding, Expectations, Forecast, HolderScans, Obstacle, Pace, Quiescer,
    Scope, Stuck, Sweeps, Tally, Transfer, TrashSearch, Urgency,
};
use crate::chunk_table::{ChunkSet, ChunkTable};
use crate::invariants::sample;
use crate::multiregion::failover::Failover;

/// The longest delay before a constantly changing chunk is assessed, regardless of later marks.
const POSTPONE_MAX: Duration = Duration::from_secs(5);

/// How long a chunk is not erasure-coded after a write request.
const STAY_DECODED_FOR: Duration = Duration::from_secs(30);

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
    /// The search for deleted files whose space is needed.
    pub(crate) trash_search: TrashSearch,
    /// A chunkserver may already store the next chunk ids.
    pub(crate) awaits_timeline: bool,
    /// Whether the running servers have had the time to connect, and have reported.
    pub(crate) has_reports: bool,
    /// The chunks that repair is finding on other servers, or under other versions, than their rows have.
    pub(crate) sought: ChunkSet,
    /// The encodings of their shards, until the chunk is readable.
    encodings: BTreeMap<ChunkId, BTreeMap<ChunkVersion, Encoding>>,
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
    pub(crate) dependent: ChunkSet,
    /// The chunks that would not survive the loss of some host, in a cell with several.
    pub(crate) on_one_host: ChunkSet,
    /// The failures of regions and of write chains that this leader has seen.
    pub(crate) failover: Failover,
    /// The timer and the mounts' answers in a promotion.
    pub(crate) promotion: crate::multiregion::failover::promotion::Promotion,
    /// How many servers take new copies of this cell, at the last check.
    pub(crate) places: usize,
    pub(crate) sweeps: Sweeps,
    /// The chunks whose holders have different goals.
    pub(crate) mixed: ChunkSet,
    pub(crate) holder_scans: HolderScans,
    pub(crate) expectations: Expectations,
    pub(crate) stuck: Stuck,
    pub(crate) forecast: Forecast,
    /// The chunks whose transfers keep failing. The planner goes on trying these.
    pub(crate) failing: ChunkSet,
    tallies: ChunkTable<Tally>,
    /// Chunks by copies wanted and live.
    matrix: BTreeMap<(u8, u8), u64>,
    by_condition: BTreeMap<Condition, ChunkSet>,
    /// Chunks on some server that have no row and are not about to be deleted.
    unknown: ChunkSet,
    /// The chunks that need work, by the urgency of their next step.
    todo: BTreeMap<Urgency, ChunkSet>,
    /// Marked chunks.
    due: BTreeMap<ChunkId, Mark>,
    /// The marked chunks, by the time at which they are due.
    by_time: BTreeSet<(Duration, ChunkId)>,
    /// The versions that this leader has reserved for repair.
    reserved: BTreeMap<ChunkId, ReservedVersion>,
    /// The holes in which the copies of a reserved version hold only zeros.
    confirmed_holes: BTreeMap<ChunkId, ByteRanges>,
    /// Erasure-coded chunks that a client wants to write, with the expiry of that request.
    decode_requests: BTreeMap<ChunkId, Duration>,
    /// The copies that an administrator has chosen for chunks without a good one.
    accepted: BTreeMap<ChunkId, ServerId>,
}

impl Ledger {
    /// Empties the ledger when a term begins or ends. Returns an iterator that frees the old tables piece by piece.
    pub(crate) fn reset(&mut self) -> impl Iterator<Item = ()> + use<> {
        let Self {
            tallies,
            dependent,
            on_one_host,
            by_condition,
            unknown,
            sought,
            todo,
            due,
            by_time,
            mixed,
            stuck,
            failing,
            ..
        } = std::mem::take(self);
        let sets = by_condition.into_values().chain(todo.into_values()).chain(stuck.into_lists());
        let sets = sets.chain([dependent, on_one_host, unknown, sought, mixed, failing]);
        let marks = due.into_iter().map(drop).chain(by_time.into_iter().map(drop));
        tallies.into_debris().chain(sets.flat_map(ChunkSet::into_debris)).chain(marks)
    }

    /// Schedules an assessment of a chunk, not before `at`. The later of two marks applies, but the delay is bounded.
    pub(crate) fn mark(&mut self, chunk: ChunkId, at: Duration) {
        let mark = self.due.entry(chunk).or_insert(Mark { ready_at: at, latest: at + POSTPONE_MAX });
        self.by_time.remove(&(mark.due(), chunk));
        mark.ready_at = mark.ready_at.max(at);
        self.by_time.insert((mark.due(), chunk));
    }

    /// Schedules a sweep of all chunks, because goals may have changed.
    pub(crate) fn sweep_rows(&mut self) {
        self.sweeps.request(Scope::All);
    }

    /// Whether a chunk is marked for assessment.
    pub(crate) fn is_marked(&self, chunk: ChunkId) -> bool {
        self.due.contains_key(&chunk)
    }

    /// Whether a chunk's row changed so recently that servers have yet to report its copies.
    pub(crate) fn awaits_report(&self, chunk: ChunkId, now: Duration) -> bool {
        self.due.get(&chunk).is_some_and(|mark| mark.ready_at > now)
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
        self.confirmed_holes.remove(&chunk);
    }

    /// Records which holes hold only zeros in a copy of this version, unless that is no longer the reserved one.
    pub(crate) fn confirm_holes(&mut self, chunk: ChunkId, version: ChunkVersion, zeros: ByteRanges) {
        if self.reserved(chunk).is_some_and(|reserved| reserved.version == version) {
            self.confirmed_holes.insert(chunk, zeros);
        }
    }

    /// Returns the holes that the chosen copy has confirmed, or `None` if its server has not answered.
    pub(crate) fn confirmed_holes(&self, chunk: ChunkId) -> Option<&ByteRanges> {
        self.confirmed_holes.get(&chunk)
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
        let earlier_request = self.decode_requests.insert(chunk, now + STAY_DECODED_FOR);
        if earlier_request.is_none() {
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
        self.confirmed_holes.remove(&chunk);
    }

    /// Makes this server's copy authoritative for a chunk without a good copy.
    pub(crate) fn accept(&mut self, chunk: ChunkId, server: ServerId) {
        self.accepted.insert(chunk, server);
    }

    /// Returns the server whose copy was accepted.
    pub(crate) fn accepted(&self, chunk: ChunkId) -> Option<ServerId> {
        self.accepted.get(&chunk).copied()
    }

    /// Returns what the shards of a version have said of their encoding.
    pub(crate) fn encoding(&self, chunk: ChunkId, version: ChunkVersion) -> Encoding {
        self.encodings.get(&chunk).and_then(|all| all.get(&version)).copied().unwrap_or_default()
    }

    /// Returns the same for an update, if the chunk is sought.
    pub(crate) fn encoding_mut(&mut self, chunk: ChunkId, version: ChunkVersion) -> Option<&mut Encoding> {
        self.sought
            .contains(chunk)
            .then(|| self.encodings.entry(chunk).or_default().entry(version).or_default())
    }

    /// Records a chunk's tally, or `None` if it is not counted, and the urgency of its next step, or `None` if there is
    /// none.
    pub(crate) fn note(&mut self, chunk: ChunkId, tally: Option<Tally>, urgency: Option<Urgency>) {
        // An administrator's choice of a copy applies only while the chunk has no good one.
        if tally.is_none_or(|tally| tally.live > 0) {
            self.accepted.remove(&chunk);
        }
        let is_missing =
            tally.is_some_and(|tally| tally.conditions().any(|condition| condition == Condition::Missing));
        if !is_missing && !self.sought.contains(chunk) {
            self.encodings.remove(&chunk);
        }
        // The table keeps a list for each chunk, which here has at most one tally.
        let before = self.tallies.update(chunk, |tallies| {
            let before = tallies.pop();
            tallies.extend(tally);
            before
        });
        if before != tally {
            self.uncount(chunk, before);
            if let Some(tally) = tally {
                *self.matrix.entry((tally.wanted, tally.live)).or_default() += 1;
                for condition in tally.conditions() {
                    self.by_condition.entry(condition).or_default().insert(chunk);
                }
            }
        }
        self.stuck.set(chunk, None);
        for (_, list) in self.todo.iter_mut().filter(|(other, _)| Some(**other) != urgency) {
            list.remove(chunk);
        }
        if let Some(urgency) = urgency {
            self.todo.entry(urgency).or_default().insert(chunk);
        }
        self.unknown.remove(chunk);
    }

    /// Takes a chunk off the planner's lists until it is assessed again.
    pub(crate) fn note_stuck(&mut self, chunk: ChunkId, obstacle: Obstacle) {
        for list in self.todo.values_mut() {
            list.remove(chunk);
        }
        self.stuck.set(chunk, Some(obstacle));
        self.quiescer.end(chunk);
    }

    /// Records a write lease on a chunk. If the chunk needs work, it is to be quiesced: its writers could otherwise
    /// void every attempt, even if no assessment ever finds it leased.
    pub(crate) fn note_write(&mut self, chunk: ChunkId, now: Duration) {
        if let Some((urgency, _)) = self.todo.iter().find(|(_, list)| list.contains(chunk)) {
            self.quiescer.need(chunk, *urgency, now);
        }
    }

    /// Records a chunk that servers have but that has no row.
    pub(crate) fn note_unknown(&mut self, chunk: ChunkId, urgency: Option<Urgency>) {
        self.note(chunk, None, urgency);
        self.unknown.insert(chunk);
    }

    fn uncount(&mut self, chunk: ChunkId, tally: Option<Tally>) {
        let Some(tally) = tally else { return };
        let key = (tally.wanted, tally.live);
        if let Some(count) = self.matrix.get_mut(&key) {
            *count -= 1;
            if *count == 0 {
                self.matrix.remove(&key);
            }
        }
        for condition in tally.conditions() {
            if let Some(list) = self.by_condition.get_mut(&condition) {
                list.remove(chunk);
            }
        }
    }

    /// Returns the chunks after `after` that need work of this urgency.
    pub(crate) fn todo(&self, urgency: Urgency, after: Option<ChunkId>) -> impl Iterator<Item = ChunkId> {
        self.todo.get(&urgency).into_iter().flat_map(move |list| list.iter_after(after))
    }

    /// Whether a chunk needs work of this urgency.
    pub(crate) fn needs(&self, chunk: ChunkId, urgency: Urgency) -> bool {
        self.todo.get(&urgency).is_some_and(|list| list.contains(chunk))
    }

    /// Returns the number of chunks that need work.
    pub(crate) fn todo_len(&self) -> usize {
        self.todo.values().map(ChunkSet::len).sum::<usize>() + self.stuck.len()
    }

    /// Returns the number of chunks that wait for a missing copy or shard, without the stuck ones.
    pub(crate) fn backlog(&self) -> usize {
        let lists =
            [Urgency::LastCopy, Urgency::TooFew].into_iter().filter_map(|urgency| self.todo.get(&urgency));
        lists.map(ChunkSet::len).sum()
    }

    /// Chunks by copies wanted and live.
    pub(crate) fn matrix(&self) -> impl Iterator<Item = ((u8, u8), u64)> {
        self.matrix.iter().map(|(key, count)| (*key, *count))
    }

    /// Returns the chunks after `after` that are in a condition.
    pub(crate) fn by_condition(
        &self,
        condition: Condition,
        after: Option<ChunkId>,
    ) -> impl Iterator<Item = ChunkId> {
        self.by_condition.get(&condition).into_iter().flat_map(move |list| list.iter_after(after))
    }

    /// Whether a chunk had no readable copy when it was last assessed.
    pub(crate) fn is_missing(&self, chunk: ChunkId) -> bool {
        self.by_condition.get(&Condition::Missing).is_some_and(|list| list.contains(chunk))
    }

    /// How many chunks are in a condition.
    pub(crate) fn count(&self, condition: Condition) -> u64 {
        self.by_condition.get(&condition).map_or(0, ChunkSet::len) as u64
    }

    /// Returns the number of chunks that servers have but that have no row.
    pub(crate) fn unknown(&self) -> u64 {
        self.unknown.len() as u64
    }

    /// Returns those chunks after `after`.
    pub(crate) fn unknown_after(&self, after: ChunkId) -> impl Iterator<Item = ChunkId> {
        self.unknown.iter_after(Some(after))
    }

    /// Whether every row has been assessed under this leader, and only periodic sweeps are pending.
    pub(crate) fn is_complete(&self) -> bool {
        self.sweeps.has_counted()
            && !self.sweeps.is_due(Pace::SpareTime { awaits_reports: false })
            && !self.holder_scans.has_unknown()
    }

    /// Whether the missing chunks are known. Sweeps for changed goals find no others.
    pub(crate) fn is_counted(&self) -> bool {
        self.sweeps.has_counted() && !self.sweeps.follows_a_server()
    }

    /// Returns the number of marked chunks.
    pub(crate) fn marked_len(&self) -> usize {
        self.due.len()
    }

    /// Whether an assessment is due.
    pub(crate) fn is_due(&self, now: Duration) -> bool {
        self.is_mark_due(now)
            || self.sweeps.is_due(Pace::Round)
            || self.quiescer.is_holding()
            || self.holder_scans.is_due()
            || self.trash_search.has_found()
    }

    /// Whether a marked chunk is due.
    pub(crate) fn is_mark_due(&self, now: Duration) -> bool {
        self.by_time.first().is_some_and(|(at, _)| *at <= now)
    }
}

impl Validate for Ledger {
    fn validate(&self) -> Result<(), Violation> {
        let counted = self.matrix.values().sum::<u64>();
        let assessed = self.tallies.len();
        invariant!(counted == assessed as u64, "the matrix counts {counted} of {assessed} chunks");
        invariant!(self.due.len() == self.by_time.len(), "marked chunks are not scheduled exactly once");
        for (at, chunk) in sample(&self.by_time) {
            invariant!(
                self.due.get(chunk).is_some_and(|mark| mark.due() == *at),
                "{chunk} is scheduled against its mark"
            );
        }
        for (condition, chunks) in &self.by_condition {
            let Some(chunk) = chunks.iter_after(None).next() else { continue };
            let applies =
                self.tallies.get(chunk).any(|tally| tally.conditions().any(|found| found == *condition));
            invariant!(applies, "{chunk} is listed as {condition:?} against its tally");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::invariants::assert_violates;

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
        let finish = |ledger: &mut Ledger| {
            let sweep = ledger.sweeps.take(Pace::Round).unwrap();
            let end = sweep.chunks.end;
            ledger.sweeps.advance(sweep, end);
        };
        ledger.sweep_rows();
        assert!(!ledger.is_counted());
        finish(&mut ledger);
        ledger.sweeps.follow_server(ServerId::from_raw(1), crate::repair::Availability::Away);
        assert!(!ledger.is_complete() && !ledger.is_counted());
        finish(&mut ledger);
        assert!(ledger.is_complete() && !ledger.is_due(Duration::MAX));
        ledger.sweep_rows();
        assert!(!ledger.is_complete() && ledger.is_counted());
        finish(&mut ledger);
        ledger.sweeps.request(Scope::Ageing);
        ledger.sweeps.request(Scope::Ageing);
        assert!(ledger.is_complete() && ledger.is_due(Duration::ZERO), "time passes all the while");
        finish(&mut ledger);
        assert!(!ledger.is_due(Duration::MAX));
    }

    #[test]
    fn lost_mark_and_wrong_count_are_detected() {
        let mut ledger = Ledger::default();
        ledger.mark(ChunkId::from_raw(1), Duration::ZERO);
        assert_eq!(ledger.validate(), Ok(()));
        ledger.by_time.clear();
        assert_violates(ledger.validate(), "not scheduled");
        ledger.matrix.insert((2, 2), 1);
        assert_violates(ledger.validate(), "the matrix");
    }
}
