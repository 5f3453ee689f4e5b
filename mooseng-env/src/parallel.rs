//! Calls many chunkservers at once, so that neither their number nor the timeouts of silent ones add up.

use std::sync::atomic::{AtomicUsize, Ordering};

/// The most calls at once. All servers of a silent rack then cost one timeout.
const PARALLEL_MAX: usize = 64;

/// Returns the result of `call` for each of the `servers`, in their order.
pub fn in_parallel<S: Sync, T: Send>(servers: &[S], call: impl Fn(&S) -> T + Sync) -> Vec<T> {
    let next = AtomicUsize::new(0);
    let work = || -> Vec<(usize, T)> {
        let places = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
        places.map_while(|place| Some((place, call(servers.get(place)?)))).collect()
    };
    let mut results = std::thread::scope(|scope| {
        // This thread works too, so all are asked even if no other can be started.
        let spawn = |_| std::thread::Builder::new().name("call".into()).spawn_scoped(scope, work).ok();
        let others: Vec<_> = (1..servers.len().min(PARALLEL_MAX)).filter_map(spawn).collect();
        let mut results = work();
        for other in others {
            results.extend(other.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        }
        results
    });
    results.sort_by_key(|(place, _)| *place);
    results.into_iter().map(|(_, result)| result).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use super::*;

    #[test]
    fn calls_overlap_and_results_keep_their_order() {
        let servers: Vec<usize> = (0..3 * PARALLEL_MAX).collect();
        let all_waiting = Barrier::new(PARALLEL_MAX);
        let call = |server: &usize| {
            all_waiting.wait();
            *server
        };
        assert_eq!(in_parallel(&servers, call), servers);
    }
}
