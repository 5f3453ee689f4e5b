//! Schedules fetches, without threads or I/O. Each disk has its own lane with a concurrency limit, so a hung disk
//! blocks only its own fetches.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use mooseng_types::Part;

/// Maximum number of queued fetches per disk.
const WAITING_MAX: usize = 1024;
/// Extra concurrent fetches per disk for copies that writers are waiting for.
const AWAITED_MAX: usize = 4;

/// The queue of fetch commands.
#[derive(Debug)]
pub(crate) struct FetchQueue<O> {
    lanes: Vec<Lane>,
    /// The queued commands, each also listed in a lane.
    waiting: BTreeMap<Part, O>,
    /// The disk to consider first.
    turn: usize,
    under_way: BTreeSet<Part>,
}

#[derive(Debug)]
struct Lane {
    /// Writers wait for these.
    awaited: VecDeque<Part>,
    waiting: VecDeque<Part>,
    under_way: usize,
}

/// A disk's fetch queue is full.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("too many copies wait to be fetched to a disk")]
pub(crate) struct TooMany;

impl<O> FetchQueue<O> {
    /// Creates a queue with one lane per disk.
    pub(crate) fn new(disks: usize) -> Self {
        let lane = || Lane { awaited: VecDeque::new(), waiting: VecDeque::new(), under_way: 0 };
        let lanes = std::iter::repeat_with(lane).take(disks).collect();
        let (waiting, under_way) = (BTreeMap::new(), BTreeSet::new());
        Self { lanes, waiting, turn: 0, under_way }
    }

    /// Queues a command for a disk, replacing a queued one for the same copy. If that copy is already being fetched,
    /// the command is ignored; the leader resends it if needed. `awaited` commands go before all others.
    pub(crate) fn push(&mut self, disk: usize, part: Part, order: O, awaited: bool) -> Result<(), TooMany> {
        if self.under_way.contains(&part) {
            return Ok(());
        }
        if let Some(old) = self.waiting.get_mut(&part) {
            *old = order;
            if awaited && let Some(lane) = self.lanes.iter_mut().find(|lane| lane.waiting.contains(&part)) {
                lane.waiting.retain(|other| *other != part);
                lane.awaited.push_back(part);
            }
            return Ok(());
        }
        let lane = self.lanes.get_mut(disk).ok_or(TooMany)?;
        let queue = if awaited { &mut lane.awaited } else { &mut lane.waiting };
        if queue.len() >= WAITING_MAX {
            return Err(TooMany);
        }
        queue.push_back(part);
        self.waiting.insert(part, order);
        Ok(())
    }

    /// Starts the next command and returns it with its lane. Returns `None` while every disk with queued commands has
    /// at least `limit` running. Awaited commands may exceed the limit.
    pub(crate) fn start(&mut self, limit: usize) -> Option<(usize, Part, O)> {
        let disks = self.lanes.len();
        for step in 0..disks {
            let disk = (self.turn + step) % disks;
            let lane = self.lanes.get_mut(disk)?;
            let awaited = if lane.under_way < limit + AWAITED_MAX { lane.awaited.pop_front() } else { None };
            let next =
                awaited.or_else(|| if lane.under_way < limit { lane.waiting.pop_front() } else { None });
            if let Some((part, order)) = next.and_then(|part| self.waiting.remove_entry(&part)) {
                lane.under_way += 1;
                self.under_way.insert(part);
                self.turn = (disk + 1) % disks;
                return Some((disk, part, order));
            }
        }
        None
    }

    /// Moves a running fetch to another disk's lane.
    pub(crate) fn moved(&mut self, from: usize, to: usize) {
        self.count(from, |under_way| under_way.saturating_sub(1));
        self.count(to, |under_way| under_way + 1);
    }

    /// Records the end of a fetch, successful or not.
    pub(crate) fn finished(&mut self, disk: usize, part: Part) {
        if self.under_way.remove(&part) {
            self.count(disk, |under_way| under_way.saturating_sub(1));
        }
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
            lane.under_way = change(lane.under_way);
        }
    }
}

#[cfg(test)]
mod tests {
    use mooseng_types::ChunkId;
    use proptest::prelude::*;

    use super::*;

    fn part(chunk: u64) -> Part {
        Part::whole(ChunkId::from_raw(chunk))
    }

    #[test]
    fn hung_disk_blocks_only_its_own_fetches() {
        let mut queue = FetchQueue::new(2);
        for chunk in 0..6 {
            queue.push(0, part(chunk), (), false).unwrap();
            queue.push(1, part(10 + chunk), (), false).unwrap();
        }
        let mut of_other = 0;
        for _ in 0..8 {
            while let Some((disk, part, ())) = queue.start(2) {
                // Fetches on disk 0 never finish.
                if disk == 1 {
                    of_other += 1;
                    queue.finished(1, part);
                }
            }
        }
        assert_eq!(of_other, 6);
    }

    #[test]
    fn command_replaces_queued_but_not_running_fetch() {
        let mut queue = FetchQueue::new(1);
        queue.push(0, part(1), 1, false).unwrap();
        assert_eq!(queue.start(1), Some((0, part(1), 1)));
        for order in [1, 2] {
            queue.push(0, part(1), order, false).unwrap();
            queue.push(0, part(2), order, false).unwrap();
        }
        queue.finished(0, part(1));
        assert_eq!(queue.start(1), Some((0, part(2), 2)));
        queue.finished(0, part(2));
        assert_eq!(queue.start(1), None);
        for chunk in 0..WAITING_MAX as u64 {
            queue.push(0, part(chunk), 3, false).unwrap();
        }
        assert_eq!(queue.push(0, part(9999), 3, false), Err(TooMany));
        queue.clear();
        assert_eq!(queue.start(1), None);
    }

    #[test]
    fn awaited_fetches_go_first_and_exceed_limit() {
        let mut queue = FetchQueue::new(1);
        (1..4).for_each(|chunk| queue.push(0, part(chunk), (), false).unwrap());
        let started = |queue: &mut FetchQueue<()>| queue.start(1).map(|(_, part, ())| part.chunk().raw());
        assert_eq!(started(&mut queue), Some(1));
        queue.push(0, part(9), (), true).unwrap();
        queue.push(0, part(3), (), true).unwrap();
        assert_eq!([(); 3].map(|()| started(&mut queue)), [Some(9), Some(3), None]);
        [1, 9, 3].into_iter().for_each(|chunk| queue.finished(0, part(chunk)));
        assert_eq!(started(&mut queue), Some(2));
        (10..20).for_each(|chunk| queue.push(0, part(chunk), (), true).unwrap());
        assert_eq!((0..20).filter_map(|_| started(&mut queue)).count(), AWAITED_MAX, "not without end");
    }

    proptest! {
        #[test]
        fn queue_respects_limit_and_starves_no_command(
            steps in prop::collection::vec((0u8..3, 0usize..3, 0u64..20), 1..200), limit in 1usize..4,
        ) {
            let mut queue = FetchQueue::new(3);
            let mut under_way: BTreeMap<Part, usize> = BTreeMap::new();
            let mut waiting = BTreeSet::new();
            for (what, disk, chunk) in steps {
                match what {
                    0 => {
                        queue.push(disk, part(chunk), (), false).unwrap();
                        if !under_way.contains_key(&part(chunk)) {
                            waiting.insert(part(chunk));
                        }
                    }
                    1 => {
                        if let Some((disk, part, ())) = queue.start(limit) {
                            prop_assert!(waiting.remove(&part));
                            under_way.insert(part, disk);
                        }
                    }
                    _ => {
                        if let Some((part, disk)) = under_way.pop_first() {
                            queue.finished(disk, part);
                        }
                    }
                }
                for disk in 0..3 {
                    prop_assert!(under_way.values().filter(|it| **it == disk).count() <= limit);
                }
            }
            while !(waiting.is_empty() && under_way.is_empty()) {
                while let Some((part, disk)) = under_way.pop_first() {
                    queue.finished(disk, part);
                }
                while let Some((disk, part, ())) = queue.start(limit) {
                    prop_assert!(waiting.remove(&part));
                    under_way.insert(part, disk);
                }
            }
        }
    }
}
