//! Returns the free memory of idle threads to the kernel.
//!
//! mimalloc gives each thread a heap. A block that another thread frees goes back to its heap only when the owner
//! allocates again, so each idle thread of a mount would keep the memory of its last burst of work.
#![cfg_attr(
    feature = "mimalloc",
    expect(unsafe_code, reason = "one call into the allocator, which has no safe wrapper")
)]

use std::time::Duration;

/// The idle periods after each of which a thread trims its heap. Later trims catch buffers that were still dirty or
/// cached at the first.
const PERIODS: [Duration; 3] = [Duration::from_secs(2), Duration::from_secs(8), Duration::from_secs(60)];

/// Schedules the heap trims of a thread during one wait for work.
#[derive(Debug, Default)]
pub(crate) struct IdleTrim {
    trims: usize,
    /// The time spent waiting since the last trim.
    idle: Duration,
}

impl IdleTrim {
    /// Returns the time until the next trim, or `None` after the last one.
    pub(crate) fn timeout(&self) -> Option<Duration> {
        PERIODS.get(self.trims).map(|period| period.saturating_sub(self.idle))
    }

    /// Records a wait without work, and trims this thread's heap if that is due. The caller holds no lock.
    pub(crate) fn waited(&mut self, time: Duration) {
        self.idle += time;
        if self.timeout() == Some(Duration::ZERO) {
            self.trims += 1;
            self.idle = Duration::ZERO;
            #[cfg(feature = "mimalloc")]
            // SAFETY: `mi_collect` has no preconditions and releases only free blocks. It finds none in a program that
            // uses another allocator.
            unsafe {
                libmimalloc_sys::mi_collect(true)
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_thread_trims_after_each_period_and_then_sleeps() {
        let mut trim = IdleTrim::default();
        for period in PERIODS {
            trim.waited(period / 2);
            assert_eq!(trim.timeout(), Some(period / 2));
            trim.waited(period);
        }
        assert_eq!(trim.timeout(), None);
    }
}
