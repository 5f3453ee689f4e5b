//! A condition variable that makes no system call while no thread waits. The standard one makes one for every
//! notification.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Condvar, LockResult, MutexGuard, WaitTimeoutResult};
use std::time::Duration;

use crate::waits;

/// Like [`Condvar`]. The notifier must have changed the condition under the mutex, so that either it sees the waiter or
/// the waiter sees the change.
#[derive(Debug, Default)]
pub struct Signal {
    condvar: Condvar,
    waiting: AtomicUsize,
}

impl Signal {
    /// Waits as long as `condition` holds.
    ///
    /// # Errors
    /// As [`Condvar::wait_while`].
    pub fn wait_while<'a, T>(
        &self,
        mut guard: MutexGuard<'a, T>,
        mut condition: impl FnMut(&mut T) -> bool,
    ) -> LockResult<MutexGuard<'a, T>> {
        if !condition(&mut guard) {
            return Ok(guard);
        }
        waits::begin();
        self.waiting.fetch_add(1, Ordering::SeqCst);
        let waited = self.condvar.wait_while(guard, condition);
        self.waiting.fetch_sub(1, Ordering::SeqCst);
        waited
    }

    /// Waits for a notification or a spurious wake-up, for at most `timeout`.
    ///
    /// # Errors
    /// As [`Condvar::wait_timeout`].
    pub fn wait_timeout<'a, T>(
        &self,
        guard: MutexGuard<'a, T>,
        timeout: Duration,
    ) -> LockResult<(MutexGuard<'a, T>, WaitTimeoutResult)> {
        waits::begin();
        self.waiting.fetch_add(1, Ordering::SeqCst);
        let waited = self.condvar.wait_timeout(guard, timeout);
        self.waiting.fetch_sub(1, Ordering::SeqCst);
        waited
    }

    /// Like [`Self::wait_while`], but waits at most `timeout`.
    ///
    /// # Errors
    /// As [`Condvar::wait_timeout_while`].
    pub fn wait_timeout_while<'a, T>(
        &self,
        guard: MutexGuard<'a, T>,
        timeout: Duration,
        mut condition: impl FnMut(&mut T) -> bool,
    ) -> LockResult<(MutexGuard<'a, T>, WaitTimeoutResult)> {
        self.waiting.fetch_add(1, Ordering::SeqCst);
        let waited = self.condvar.wait_timeout_while(guard, timeout, |value| {
            let waits = condition(value);
            if waits {
                waits::begin();
            }
            waits
        });
        self.waiting.fetch_sub(1, Ordering::SeqCst);
        waited
    }

    /// Wakes one waiter.
    pub fn notify_one(&self) {
        if self.waiting.load(Ordering::SeqCst) > 0 {
            self.condvar.notify_one();
        }
    }

    /// Wakes all waiters.
    pub fn notify_all(&self) {
        if self.waiting.load(Ordering::SeqCst) > 0 {
            self.condvar.notify_all();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use super::*;

    #[test]
    fn no_wakeup_is_lost() {
        let shared = Arc::new((Mutex::new(0_u32), Signal::default()));
        let turns = |parity: u32| {
            let shared = Arc::clone(&shared);
            move || {
                let (number, signal) = &*shared;
                for _ in 0..20_000 {
                    let mut number =
                        signal.wait_while(number.lock().unwrap(), |number| *number % 2 != parity).unwrap();
                    *number += 1;
                    drop(number);
                    signal.notify_one();
                }
            }
        };
        let other = std::thread::spawn(turns(1));
        turns(0)();
        other.join().unwrap();
        assert_eq!(*shared.0.lock().unwrap(), 40_000);
    }
}
