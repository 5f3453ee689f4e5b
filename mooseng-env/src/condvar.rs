//! A condition variable that announces its waits.

use std::time::Duration;

use parking_lot::{MutexGuard, WaitTimeoutResult};

use crate::waits;

/// Like [`parking_lot::Condvar`], but calls [`waits::begin`] before it blocks.
#[derive(Debug, Default)]
pub struct Condvar(parking_lot::Condvar);

impl Condvar {
    /// Waits for a notification.
    pub fn wait<T>(&self, guard: &mut MutexGuard<'_, T>) {
        waits::begin();
        self.0.wait(guard);
    }

    /// Waits for a notification, for at most `timeout`.
    pub fn wait_for<T>(&self, guard: &mut MutexGuard<'_, T>, timeout: Duration) -> WaitTimeoutResult {
        waits::begin();
        self.0.wait_for(guard, timeout)
    }

    /// Waits as long as `condition` holds.
    pub fn wait_while<T>(&self, guard: &mut MutexGuard<'_, T>, condition: impl FnMut(&mut T) -> bool) {
        self.0.wait_while(guard, announcing(condition));
    }

    /// Waits as long as `condition` holds, for at most `timeout`.
    pub fn wait_while_for<T>(
        &self,
        guard: &mut MutexGuard<'_, T>,
        condition: impl FnMut(&mut T) -> bool,
        timeout: Duration,
    ) -> WaitTimeoutResult {
        self.0.wait_while_for(guard, announcing(condition), timeout)
    }

    /// Wakes one waiter.
    pub fn notify_one(&self) {
        self.0.notify_one();
    }

    /// Wakes all waiters.
    pub fn notify_all(&self) {
        self.0.notify_all();
    }
}

/// Announces only the first wait, because the condition is also evaluated after a timeout, when no wait follows.
fn announcing<T>(mut condition: impl FnMut(&mut T) -> bool) -> impl FnMut(&mut T) -> bool {
    let mut is_announced = false;
    move |value| {
        let blocks = condition(value);
        if blocks && !is_announced {
            is_announced = true;
            waits::begin();
        }
        blocks
    }
}
