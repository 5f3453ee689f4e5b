//! Decides which requests get a worker thread, so that a stalled cell cannot take them all. Pure.

use std::collections::{BTreeMap, VecDeque};

use mooseng_types::CellId;

/// Worker threads that the cells share. Further requests wait in a queue, where they can be interrupted.
const WORKERS_MAX: usize = 1024;
/// Worker threads that each cell gets even when the shared ones are in use.
const RESERVED: usize = 16;

#[derive(Debug)]
struct Share<J> {
    /// Jobs that are ready or running.
    started: usize,
    waiting: VecDeque<J>,
}

/// The jobs `J` that no worker has taken yet.
#[derive(Debug)]
pub(super) struct Queue<J> {
    /// Each of these is entitled to a worker.
    ready: VecDeque<(CellId, J)>,
    shares: BTreeMap<CellId, Share<J>>,
    started: usize,
}

impl<J> Queue<J> {
    pub(super) fn new() -> Self {
        Self { ready: VecDeque::new(), shares: BTreeMap::new(), started: 0 }
    }

    pub(super) fn push(&mut self, cell: CellId, job: J) {
        let share = self.shares.entry(cell).or_insert_with(|| Share { started: 0, waiting: VecDeque::new() });
        share.waiting.push_back(job);
        self.start_next();
    }

    /// How many jobs need a worker now.
    pub(super) fn ready(&self) -> usize {
        self.ready.len()
    }

    /// Takes a job, which must be followed by [`Queue::finish`].
    pub(super) fn pop(&mut self) -> Option<(CellId, J)> {
        self.ready.pop_front()
    }

    /// Records the end of a job, which may make another one ready.
    pub(super) fn finish(&mut self, cell: CellId) {
        if let Some(share) = self.shares.get_mut(&cell) {
            share.started -= 1;
            self.started -= 1;
        }
        self.start_next();
        self.shares.retain(|_, share| share.started > 0 || !share.waiting.is_empty());
    }

    /// Removes a job that no worker has taken.
    pub(super) fn remove(&mut self, is_it: impl Fn(&J) -> bool) -> Option<J> {
        if let Some(at) = self.ready.iter().position(|(_, job)| is_it(job)) {
            let (cell, job) = self.ready.remove(at)?;
            self.finish(cell);
            return Some(job);
        }
        self.shares.values_mut().find_map(|share| {
            let at = share.waiting.iter().position(&is_it)?;
            share.waiting.remove(at)
        })
    }

    /// Starts the oldest job of the cell that has the fewest workers, if the limits allow it.
    fn start_next(&mut self) {
        let waiting = self.shares.iter_mut().filter(|(_, share)| !share.waiting.is_empty());
        if let Some((cell, share)) = waiting.min_by_key(|(_, share)| share.started)
            && (self.started < WORKERS_MAX || share.started < RESERVED)
        {
            self.ready.extend(share.waiting.pop_front().map(|job| (*cell, job)));
            share.started += 1;
            self.started += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STALLED: CellId = CellId::from_raw(1);
    const HEALTHY: CellId = CellId::ROOT;

    #[test]
    fn stalled_cell_leaves_workers_for_others() {
        let mut queue = Queue::new();
        for job in 0..2 * WORKERS_MAX {
            queue.push(STALLED, job);
        }
        assert_eq!(std::iter::from_fn(|| queue.pop()).count(), WORKERS_MAX);
        for job in 0..=RESERVED {
            queue.push(HEALTHY, job);
        }
        assert_eq!(std::iter::from_fn(|| queue.pop()).count(), RESERVED);
        queue.finish(HEALTHY);
        assert_eq!((queue.pop(), queue.pop()), (Some((HEALTHY, RESERVED)), None));
        for _ in 0..RESERVED {
            queue.finish(HEALTHY);
        }
        assert_eq!(queue.ready(), 0);
        queue.finish(STALLED);
        assert_eq!(queue.pop(), Some((STALLED, WORKERS_MAX)));
    }

    #[test]
    fn removed_job_passes_its_worker_on() {
        let mut queue = Queue::new();
        for job in 0..WORKERS_MAX + 2 {
            queue.push(STALLED, job);
        }
        assert_eq!(queue.remove(|job| *job == WORKERS_MAX), Some(WORKERS_MAX));
        assert_eq!(queue.remove(|job| *job == 0), Some(0));
        assert_eq!(queue.remove(|job| *job == 0), None);
        assert_eq!(std::iter::from_fn(|| queue.pop()).last(), Some((STALLED, WORKERS_MAX + 1)));
    }
}
