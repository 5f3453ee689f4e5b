//! A per-thread hook that runs before blocking, so that another thread can take over the work.

use std::cell::Cell;
use std::os::fd::BorrowedFd;

/// The hook. Its argument is the descriptor that the thread is about to wait on, if any.
pub type BeforeWait = fn(Option<BorrowedFd<'_>>);

thread_local! {
    static BEFORE: Cell<Option<BeforeWait>> = const { Cell::new(None) };
}

/// Makes this thread call `action` before each wait. `action` may block only on the descriptor it is given.
pub fn before_each(action: BeforeWait) {
    BEFORE.set(Some(action));
}

/// Announces that this thread is about to wait for a reply, a disk or another thread. Our condition variables and
/// [`SystemClock`](crate::SystemClock) do so themselves; any other blocking code must call this.
pub fn begin() {
    if let Some(action) = BEFORE.get() {
        action(None);
    }
}

/// Announces that this thread is about to wait briefly for `source` to become readable.
pub fn begin_reading(source: BorrowedFd<'_>) {
    if let Some(action) = BEFORE.get() {
        action(Some(source));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;
    use std::time::Duration;

    use super::*;
    use crate::{Clock as _, Signal, SystemClock};

    thread_local! {
        static CALLED: Cell<u32> = const { Cell::new(0) };
    }

    #[test]
    fn condvar_runs_the_hook_only_if_it_blocks() {
        before_each(|_| CALLED.set(CALLED.get() + 1));
        let condvar = crate::Condvar::default();
        let mutex = parking_lot::Mutex::new(());
        condvar.wait_while(&mut mutex.lock(), |()| false);
        condvar.wait_while_for(&mut mutex.lock(), |()| false, Duration::ZERO);
        assert_eq!(CALLED.get(), 0);
        condvar.wait_for(&mut mutex.lock(), Duration::ZERO);
        condvar.wait_while_for(&mut mutex.lock(), |()| true, Duration::ZERO);
        assert_eq!(CALLED.get(), 2);
    }

    #[test]
    fn hook_runs_before_each_wait() {
        begin();
        before_each(|_| CALLED.set(CALLED.get() + 1));
        let signal = Signal::default();
        let mutex = Mutex::new(());
        drop(signal.wait_while(mutex.lock().unwrap(), |()| false));
        drop(signal.wait_timeout_while(mutex.lock().unwrap(), Duration::ZERO, |()| false));
        assert_eq!(CALLED.get(), 0, "the call did not block");
        drop(signal.wait_timeout(mutex.lock().unwrap(), Duration::ZERO));
        drop(signal.wait_timeout_while(mutex.lock().unwrap(), Duration::ZERO, |()| true));
        SystemClock::default().sleep(Duration::ZERO);
        begin();
        assert_eq!(CALLED.get(), 4);
    }
}
