//! Counts the spare threads that a pool gets while stalled files occupy all of its own.
//!
//! A request to a silent server cannot be abandoned halfway, so its thread is replaced instead. A pool that is merely
//! busy gets none, because more requests would add to an overload.

use std::io;
use std::sync::Mutex;

use crate::lock;

/// The most spare threads of a pool.
const SPARES_MAX: usize = 256;

/// Which threads of a pool to start.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Growth {
    First,
    /// The rest of its own.
    Others,
    /// Spare ones, if it needs them.
    Spares {
        has_stalls: bool,
    },
}

#[derive(Debug, Default)]
struct State {
    busy: usize,
    spares: usize,
    /// Jobs begun since the last check.
    begun: usize,
    has_stalls: bool,
}

/// The spare threads of one pool.
#[derive(Debug, Default)]
pub(crate) struct Spares(Mutex<State>);

impl Spares {
    /// Runs a job. Returns whether this thread is still needed.
    pub(crate) fn run(&self, job: impl FnOnce()) -> bool {
        let mut state = lock(&self.0);
        (state.busy, state.begun) = (state.busy + 1, state.begun.saturating_add(1));
        drop(state);
        job();
        let mut state = lock(&self.0);
        let ends = !state.has_stalls && state.spares > 0;
        (state.busy, state.spares) = (state.busy - 1, state.spares - usize::from(ends));
        !ends
    }

    /// Whether a pool of `size` needs more threads: all are busy, and have begun at most one job each since the last check.
    pub(super) fn are_needed(&self, size: usize, has_stalls: bool) -> bool {
        let mut state = lock(&self.0);
        let (threads, begun) = (size + state.spares, std::mem::take(&mut state.begun));
        state.has_stalls = has_stalls;
        has_stalls && state.busy >= threads && begun <= threads && state.spares + size <= SPARES_MAX
    }

    /// Calls `spawn` with the number of each thread that a pool of `size` must start.
    pub(super) fn grow(
        &self,
        growth: Growth,
        size: usize,
        spawn: impl Fn(usize) -> io::Result<()>,
    ) -> io::Result<()> {
        match growth {
            Growth::First => spawn(0),
            Growth::Others => (1..size).try_for_each(spawn),
            Growth::Spares { has_stalls } if self.are_needed(size, has_stalls) => {
                (size..2 * size).try_for_each(|number| spawn(number).map(|()| lock(&self.0).spares += 1))
            }
            Growth::Spares { .. } => Ok(()),
        }
    }
}
