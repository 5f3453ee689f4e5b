//! Runs jobs side by side, as far as their use of the machine allows.

use std::thread;

use parking_lot::Mutex;

use crate::suite::Usage;

/// More clusters at a time would wait for the disk, whatever the number of cores.
const BUSY_LANES_MAX: u16 = 6;
/// The lane for suites that mostly wait.
const IDLE_LANE: u16 = 0;

/// Runs each job once. `run` also gets the number of its lane, which no concurrent job has.
///
/// The jobs that use all cores come first, and then one busy job per core. One idle job runs beside either. The exclusive
/// jobs follow, one at a time.
pub(super) fn run<T: Send>(jobs: Vec<(Usage, T)>, cores: usize, run: impl Fn(T, u16) + Sync) {
    let queue = Mutex::new(jobs);
    let take = |kinds: &[Usage]| {
        let mut queue = queue.lock();
        let position = kinds.iter().find_map(|kind| queue.iter().position(|(usage, _)| usage == kind))?;
        Some(queue.remove(position).1)
    };
    let lane = |number: u16, kinds: &[Usage]| {
        while let Some(job) = take(kinds) {
            run(job, number);
        }
    };
    thread::scope(|scope| {
        let lane = &lane;
        scope.spawn(|| lane(IDLE_LANE, &[Usage::Idle]));
        lane(1, &[Usage::AllCores]);
        for number in (1..=BUSY_LANES_MAX).take(cores) {
            scope.spawn(move || lane(number, &[Usage::Busy, Usage::Idle]));
        }
    });
    lane(1, &[Usage::Exclusive]);
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use super::*;
    use crate::suite::Usage::{AllCores, Busy, Exclusive, Idle};

    #[test]
    fn busy_jobs_run_together_between_the_others() {
        let jobs = [Exclusive, Busy, Idle, AllCores, Busy].map(|usage| (usage, usage));
        let (together, ended) = (Barrier::new(3), Mutex::new(Vec::new()));
        run(jobs.to_vec(), 2, |usage, lane| {
            if [Busy, Idle].contains(&usage) {
                together.wait();
            }
            ended.lock().push((lane, usage));
        });
        let mut ended = ended.into_inner();
        ended[1..4].sort_by_key(|(lane, _)| *lane);
        assert_eq!(ended, [(1, AllCores), (0, Idle), (1, Busy), (2, Busy), (1, Exclusive)]);
    }
}
