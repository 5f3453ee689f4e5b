//! Overlaps the round trips for many files, while programs wait for all of them.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::Result;

/// Each thread takes a connection to the leader.
const THREADS_MAX: usize = 16;

/// Runs `work` for each item, up to the first error.
pub(crate) fn try_for_each<T: Sync>(items: &[T], work: impl Fn(&T) -> Result<()> + Sync) -> Result<()> {
    let next = AtomicUsize::new(0);
    let failure = OnceLock::new();
    let run = || {
        while failure.get().is_none()
            && let Some(item) = items.get(next.fetch_add(1, Ordering::Relaxed))
        {
            if let Err(error) = work(item) {
                failure.get_or_init(|| error);
            }
        }
    };
    std::thread::scope(|scope| {
        // There is one thread for every two items, and the caller's thread is the first.
        for _ in 1..items.len().div_ceil(2).min(THREADS_MAX) {
            // The other threads do the work of one that fails to start.
            drop(std::thread::Builder::new().name("hand-over".into()).spawn_scoped(scope, run));
        }
        run();
    });
    failure.into_inner().map_or(Ok(()), Err)
}
