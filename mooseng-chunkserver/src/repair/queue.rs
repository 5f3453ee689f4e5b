//! Schedules fetches, without threads or I/O. Each disk has its own lane with a concurrency limit, so a hung disk
//! blocks only its own fetches. A queue runs either single fetches or batches, and its limit counts those.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use mooseng_types::validate::{Validate, Violation};
use mooseng_types::{ReplicaId, invariant};

/// Maximum number of queued fetches per disk. The leader of each cell may have 1,024 outstanding.
const WAITING_MAX: usize = 16_384;
/// A batch is chosen from this many of a lane's first commands.
const CONSIDERED_MAX: usize = 1024;
/// Extra concurrent fetches per disk for copies that writers are waiting for.
const AWAITED_MAX: usize = 4;

/// The queue of fetch commands.
#[derive(Debug)]
pub(crate) struct FetchQueue<O> {
    lanes: Vec<Lane>,
    /// The queued commands, each also listed in a lane.
    waiting: BTreeMap<ReplicaId, O>,
    /// The disk to consider first.
    next_disk: usize,
    running: BTreeSet<ReplicaId>,
}

#[derive(Debug, Default)]
struct Lane {
    /// Writers wait for these.
    awaited: VecDeque<ReplicaId>,
    /// The other queued commands, oldest first.
    waiting: VecDeque<ReplicaId>,
    /// The running fetches, or the batches in a queue of batches.
    running: usize,
    /// `claim_batch` has counted a batch in `running`, and `take_batch` has yet to give it its commands.
    is_claimed: bool,
}

/// Whether the network has room for another fetch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Network {
    Free,
    /// Only awaited fetches start.
    Full,
}

/// A disk's fetch queue is full.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the disk's fetch queue is full")]
pub(crate) struct QueueFull;

impl<O> FetchQueue<O> {
    /// Creates a queue with one lane per disk.
    pub(crate) fn new(disks: usize) -> Self {
        let lanes = std::iter::repeat_with(Lane::default).take(disks).collect();
        let waiting = BTreeMap::new();
        let running = BTreeSet::new();
        Self { lanes, waiting, next_disk: 0, running }
    }

    /// Queues a command for a disk, replacing a queued one for the same copy. If that copy is already being fetched,
    /// the command is ignored; the leader resends it if needed. `awaited` commands go before all others.
    pub(crate) fn push(
        &mut self,
        disk: usize,
        replica: ReplicaId,
        command: O,
        awaited: bool,
    ) -> Result<(), QueueFull> {
        if self.running.contains(&replica) {
            return Ok(());
        }
        if let Some(old) = self.waiting.get_mut(&replica) {
            *old = command;
            // A writer has begun to wait for a copy that is queued already, so its command moves ahead.
            if awaited && let Some(lane) = self.lanes.iter_mut().find(|lane| lane.waiting.contains(&replica))
            {
                lane.waiting.retain(|other| *other != replica);
                lane.awaited.push_back(replica);
            }
            return Ok(());
        }
        // The disk may have been added since.
        self.lanes.resize_with(self.lanes.len().max(disk + 1), Lane::default);
        let lane = &mut self.lanes[disk];
        let queue = if awaited { &mut lane.awaited } else { &mut lane.waiting };
        if queue.len() >= WAITING_MAX {
            return Err(QueueFull);
        }
        queue.push_back(replica);
        self.waiting.insert(replica, command);
        self.debug_validate();
        Ok(())
    }

    /// Starts the next command and returns it with its lane. Returns `None` while every disk with queued commands has
    /// at least `limit` running. Awaited commands may exceed the limit.
    pub(crate) fn start(&mut self, limit: usize, network: Network) -> Option<(usize, ReplicaId, O)> {
        let disks = self.lanes.len();
        for step in 0..disks {
            let disk = (self.next_disk + step) % disks;
            let lane = self.lanes.get_mut(disk)?;
            let awaited = if lane.running < limit + AWAITED_MAX { lane.awaited.pop_front() } else { None };
            let has_room = lane.running < limit && network == Network::Free;
            let next = awaited.or_else(|| if has_room { lane.waiting.pop_front() } else { None });
            if let Some((replica, command)) = next.and_then(|replica| self.waiting.remove_entry(&replica)) {
                lane.running += 1;
                self.running.insert(replica);
                self.next_disk = (disk + 1) % disks;
                self.debug_validate();
                return Some((disk, replica, command));
            }
        }
        None
    }

    /// Claims the place of a batch in a lane that has commands and fewer than `limit` batches. Returns the lane and the
    /// number of its commands. More may arrive until [`Self::take_batch`], and no other batch competes for them.
    pub(crate) fn claim_batch(&mut self, limit: usize) -> Option<(usize, usize)> {
        let is_ready = |lane: &Lane| !lane.is_claimed && lane.running < limit && !lane.waiting.is_empty();
        let (disk, lane) = self.lanes.iter_mut().enumerate().find(|(_, lane)| is_ready(lane))?;
        lane.is_claimed = true;
        lane.running += 1;
        Some((disk, lane.waiting.len()))
    }

    /// Takes the commands of a claimed batch, and marks them as running: the lane's first command, and each later one
    /// for which `joins(batch so far, command)` is true.
    pub(crate) fn take_batch(
        &mut self,
        disk: usize,
        mut joins: impl FnMut(&[(ReplicaId, O)], &O) -> bool,
    ) -> Vec<(ReplicaId, O)> {
        let mut batch = Vec::new();
        let mut considered = 0;
        let Some(lane) = self.lanes.get_mut(disk) else { return batch };
        lane.is_claimed = false;
        lane.waiting.retain(|replica| {
            considered += 1;
            let is_taken = considered == 1
                || considered <= CONSIDERED_MAX
                    && self.waiting.get(replica).is_some_and(|queued| joins(&batch, queued));
            if is_taken {
                batch.extend(self.waiting.remove_entry(replica));
            }
            !is_taken
        });
        self.running.extend(batch.iter().map(|(replica, _)| *replica));
        self.debug_validate();
        batch
    }

    /// Records the end of one fetch of a batch.
    pub(crate) fn left_batch(&mut self, replica: ReplicaId) {
        self.running.remove(&replica);
    }

    /// Frees the place of a batch.
    pub(crate) fn batch_finished(&mut self, disk: usize) {
        self.count(disk, |running| running.saturating_sub(1));
    }

    /// Moves a running fetch to another disk's lane.
    pub(crate) fn moved(&mut self, from: usize, to: usize) {
        self.count(from, |running| running.saturating_sub(1));
        self.count(to, |running| running + 1);
    }

    /// Records the end of a fetch, successful or not.
    pub(crate) fn finished(&mut self, disk: usize, replica: ReplicaId) {
        if self.running.remove(&replica) {
            self.count(disk, |running| running.saturating_sub(1));
        }
    }

    /// Returns the numbers of queued and of running commands.
    pub(crate) fn counts(&self) -> (usize, usize) {
        (self.waiting.len(), self.running.len())
    }

    /// Drops all queued commands.
    pub(crate) fn clear(&mut self) {
        self.waiting.clear();
        for lane in &mut self.lanes {
            lane.waiting.clear();
            lane.awaited.clear();
        }
    }

    fn count(&mut self, disk: usize, change: impl FnOnce(usize) -> usize) {
        if let Some(lane) = self.lanes.get_mut(disk) {
            lane.running = change(lane.running);
        }
    }
}

impl<O> Validate for FetchQueue<O> {
    fn validate(&self) -> Result<(), Violation> {
        let listed: usize = self.lanes.iter().map(|lane| lane.waiting.len() + lane.awaited.len()).sum();
        invariant!(
            listed == self.waiting.len(),
            "the lanes list {listed} of {} commands",
            self.waiting.len()
        );
        invariant!(
            self.lanes.iter().all(|lane| lane.waiting.len() <= WAITING_MAX),
            "a lane exceeds its bound"
        );
        invariant!(
            !self.running.iter().any(|replica| self.waiting.contains_key(replica)),
            "a copy would be fetched twice at once"
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use mooseng_types::ChunkId;
    use proptest::prelude::*;

    use super::*;

    fn replica(chunk: u64) -> ReplicaId {
        ReplicaId::full_copy(ChunkId::from_raw(chunk))
    }

    #[test]
    fn repeated_and_stranded_commands_are_detected() {
        let mut queue = FetchQueue::new(1);
        queue.push(0, replica(1), (), false).unwrap();
        queue.running.insert(replica(1));
        assert!(queue.validate().unwrap_err().0.contains("twice"));
        queue.lanes[0].waiting.clear();
        assert!(queue.validate().unwrap_err().0.contains("0 of 1"));
    }

    #[test]
    fn hung_disk_blocks_only_its_own_fetches() {
        let mut queue = FetchQueue::new(2);
        for chunk in 0..6 {
            queue.push(0, replica(chunk), (), false).unwrap();
            queue.push(1, replica(10 + chunk), (), false).unwrap();
        }
        let mut of_other = 0;
        for _ in 0..8 {
            while let Some((disk, replica, ())) = queue.start(2, Network::Free) {
                // Fetches on disk 0 never finish.
                if disk == 1 {
                    of_other += 1;
                    queue.finished(1, replica);
                }
            }
        }
        assert_eq!(of_other, 6);
    }

    #[test]
    fn command_replaces_queued_but_not_running_fetch() {
        let mut queue = FetchQueue::new(1);
        queue.push(0, replica(1), 1, false).unwrap();
        assert_eq!(queue.start(1, Network::Free), Some((0, replica(1), 1)));
        for command in [1, 2] {
            queue.push(0, replica(1), command, false).unwrap();
            queue.push(0, replica(2), command, false).unwrap();
        }
        queue.finished(0, replica(1));
        assert_eq!(queue.start(1, Network::Free), Some((0, replica(2), 2)));
        queue.finished(0, replica(2));
        assert_eq!(queue.start(1, Network::Free), None);
        for chunk in 0..WAITING_MAX as u64 {
            queue.push(0, replica(chunk), 3, false).unwrap();
        }
        assert_eq!(queue.push(0, replica(u64::MAX), 3, false), Err(QueueFull));
        queue.clear();
        assert_eq!(queue.start(1, Network::Free), None);
    }

    #[test]
    fn awaited_fetches_go_first_and_exceed_limit() {
        let mut queue = FetchQueue::new(1);
        for chunk in 1..4 {
            queue.push(0, replica(chunk), (), false).unwrap();
        }
        let started = |queue: &mut FetchQueue<()>| {
            queue.start(1, Network::Free).map(|(_, replica, ())| replica.chunk().raw())
        };
        assert_eq!(started(&mut queue), Some(1));
        queue.push(0, replica(9), (), true).unwrap();
        queue.push(0, replica(3), (), true).unwrap();
        assert_eq!([(); 3].map(|()| started(&mut queue)), [Some(9), Some(3), None]);
        for chunk in [1, 9, 3] {
            queue.finished(0, replica(chunk));
        }
        assert_eq!(started(&mut queue), Some(2));
        for chunk in 10..20 {
            queue.push(0, replica(chunk), (), true).unwrap();
        }
        assert_eq!((0..20).filter_map(|_| started(&mut queue)).count(), AWAITED_MAX, "bounded");
    }

    #[test]
    fn full_network_admits_only_awaited_fetches() {
        let mut queue = FetchQueue::new(1);
        queue.push(0, replica(1), (), false).unwrap();
        queue.push(0, replica(2), (), true).unwrap();
        assert_eq!([(); 2].map(|()| queue.start(4, Network::Full)), [Some((0, replica(2), ())), None]);
    }

    #[test]
    fn batches_take_matching_commands_and_count_once() {
        let mut queue = FetchQueue::new(2);
        let take = |queue: &mut FetchQueue<u64>| -> Vec<u64> {
            let batch = queue.take_batch(1, |batch, source| batch.len() < 3 && batch[0].1 == *source);
            batch.iter().map(|(replica, _)| replica.chunk().raw()).collect()
        };
        queue.push(1, replica(0), 0, false).unwrap();
        assert_eq!(queue.claim_batch(2), Some((1, 1)));
        for chunk in 1..8 {
            queue.push(1, replica(chunk), chunk % 2, false).unwrap();
        }
        assert_eq!(queue.claim_batch(2), None, "the burst goes to the first batch");
        assert_eq!(take(&mut queue), [0, 2, 4]);
        assert_eq!((queue.claim_batch(2), take(&mut queue)), (Some((1, 5)), vec![1, 3, 5]));
        assert_eq!((queue.claim_batch(2), queue.counts()), (None, (2, 6)));
        queue.left_batch(replica(0));
        for chunk in [0, 2] {
            queue.push(1, replica(chunk), 0, false).unwrap();
        }
        queue.batch_finished(1);
        assert_eq!((queue.claim_batch(2), take(&mut queue)), (Some((1, 3)), vec![6, 0]));
    }

    proptest! {
        #[test]
        fn queue_respects_limit_and_starves_no_command(
            steps in prop::collection::vec((0u8..3, 0usize..3, 0u64..20), 1..200), limit in 1usize..4,
        ) {
            let mut queue = FetchQueue::new(3);
            let mut running: BTreeMap<ReplicaId, usize> = BTreeMap::new();
            let mut waiting = BTreeSet::new();
            for (action, disk, chunk) in steps {
                match action {
                    0 => {
                        queue.push(disk, replica(chunk), (), false).unwrap();
                        if !running.contains_key(&replica(chunk)) {
                            waiting.insert(replica(chunk));
                        }
                    }
                    1 => {
                        if let Some((disk, replica, ())) = queue.start(limit, Network::Free) {
                            prop_assert!(waiting.remove(&replica));
                            running.insert(replica, disk);
                        }
                    }
                    _ => {
                        if let Some((replica, disk)) = running.pop_first() {
                            queue.finished(disk, replica);
                        }
                    }
                }
                for disk in 0..3 {
                    prop_assert!(running.values().filter(|busy| **busy == disk).count() <= limit);
                }
            }
            while !(waiting.is_empty() && running.is_empty()) {
                while let Some((replica, disk)) = running.pop_first() {
                    queue.finished(disk, replica);
                }
                while let Some((disk, replica, ())) = queue.start(limit, Network::Free) {
                    prop_assert!(waiting.remove(&replica));
                    running.insert(replica, disk);
                }
            }
        }
    }
}
