//! Orders the jobs of several *lanes*, such as files or chunks, so that the lanes share a pool's threads evenly. Pure.
//!
//! The next job is from the lane with the fewest running ones. A slow disk thus holds no more threads than a fast one.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The waiting jobs `J` of the lanes `K`.
#[derive(Debug)]
pub(crate) struct Lanes<K, J> {
    /// The lanes with a waiting or running job.
    lanes: BTreeMap<K, Lane<J>>,
    /// The lanes with a waiting job, by their rank.
    order: BTreeSet<(Rank, K)>,
    waiting: usize,
    pushed: u64,
}

#[derive(Debug)]
struct Lane<J> {
    running: usize,
    /// Each job with its number, which gives its age.
    jobs: VecDeque<(u64, J)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    running: usize,
    first_job: u64,
}

impl<J> Lane<J> {
    fn rank(&self) -> Option<Rank> {
        let (first_job, _) = self.jobs.front()?;
        Some(Rank { running: self.running, first_job: *first_job })
    }
}

impl<K, J> Default for Lanes<K, J> {
    fn default() -> Self {
        Self { lanes: BTreeMap::new(), order: BTreeSet::new(), waiting: 0, pushed: 0 }
    }
}

impl<K: Copy + Ord, J> Lanes<K, J> {
    /// Returns the number of waiting jobs.
    pub(crate) fn waiting(&self) -> usize {
        self.waiting
    }

    /// Whether a job of this lane waits.
    pub(crate) fn has_waiting(&self, key: K) -> bool {
        self.lanes.get(&key).is_some_and(|lane| !lane.jobs.is_empty())
    }

    pub(crate) fn push(&mut self, key: K, job: J) {
        self.pushed += 1;
        self.waiting += 1;
        let number = self.pushed;
        self.change(key, |lane| lane.jobs.push_back((number, job)));
    }

    /// Takes the next job. It counts as running until [`Self::finish`] is called for its lane.
    pub(crate) fn take(&mut self) -> Option<(K, J)> {
        let (_, key) = *self.order.first()?;
        self.waiting -= 1;
        let (_, job) = self.change(key, |lane| {
            lane.running += 1;
            lane.jobs.pop_front()
        })?;
        Some((key, job))
    }

    pub(crate) fn finish(&mut self, key: K) {
        self.change(key, |lane| lane.running -= 1);
    }

    /// Changes a lane, and moves it to its new place in the order. A lane without a waiting or running job is removed.
    fn change<T>(&mut self, key: K, change: impl FnOnce(&mut Lane<J>) -> T) -> T {
        let lane = self.lanes.entry(key).or_insert_with(|| Lane { running: 0, jobs: VecDeque::new() });
        if let Some(rank) = lane.rank() {
            self.order.remove(&(rank, key));
        }
        let result = change(lane);
        if let Some(rank) = lane.rank() {
            self.order.insert((rank, key));
        } else if lane.running == 0 {
            self.lanes.remove(&key);
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lane_with_the_fewest_running_jobs_comes_first() {
        let mut lanes = Lanes::default();
        for (key, job) in [('b', 1), ('b', 2), ('b', 3), ('a', 4), ('a', 5), ('a', 6)] {
            lanes.push(key, job);
        }
        assert_eq!([lanes.take(), lanes.take(), lanes.take()], [('b', 1), ('a', 4), ('b', 2)].map(Some));
        lanes.finish('a');
        assert_eq!([lanes.take(), lanes.take()], [('a', 5), ('a', 6)].map(Some), "b is slow");
        assert!(lanes.has_waiting('b') && !lanes.has_waiting('a'));
        assert_eq!([lanes.take(), lanes.take()], [Some(('b', 3)), None]);
        for key in "aabbb".chars() {
            lanes.finish(key);
        }
        assert!(lanes.lanes.is_empty() && lanes.order.is_empty() && lanes.waiting() == 0);
    }
}
