//! Cancels the blocking call that a thread is running, after a signal or at a deadline.
//!
//! A front end runs such a call under an [`Interrupt`]. Every retry loop and every unbounded wait calls [`check`] at
//! least once per [`POLL_INTERVAL`]. Background threads run without a token and are never interrupted, except in steps
//! that they bound with [`within`].

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crate::{ClientError, Result};

/// The longest sleep between two calls of [`check`].
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(250);

thread_local! {
    static CURRENT: RefCell<Option<Interrupt>> = const { RefCell::new(None) };
    static IS_MASKED: Cell<bool> = const { Cell::new(false) };
}

/// The cancellation token of one call: a flag that a signal raises, and the deadline that `within` sets.
#[derive(Debug, Clone, Default)]
pub(crate) struct Interrupt {
    raised: Arc<AtomicBool>,
    deadline: Option<Instant>,
}

impl Interrupt {
    /// Asks the call to end with [`ClientError::Interrupted`].
    pub(crate) fn raise(&self) {
        self.raised.store(true, Ordering::Release);
    }

    pub(crate) fn is_raised(&self) -> bool {
        self.raised.load(Ordering::Acquire)
    }

    /// Runs `call` on this thread under the token.
    pub(crate) fn run<T>(&self, call: impl FnOnce() -> T) -> T {
        with_token(Some(self.clone()), call)
    }
}

/// Runs optional background work, whose waits end with [`ClientError::Interrupted`] after `timeout`.
pub(crate) fn within<T>(timeout: Duration, work: impl FnOnce() -> T) -> T {
    Interrupt { raised: Arc::default(), deadline: Some(Instant::now() + timeout) }.run(work)
}

/// Returns the token of this thread's call, for threads that help with it.
pub(crate) fn current() -> Interrupt {
    token().unwrap_or_default()
}

/// Returns the token of this thread's call, if it can be interrupted.
pub(crate) fn token() -> Option<Interrupt> {
    CURRENT.with_borrow(Clone::clone)
}

/// Runs work that goes on when its caller stops waiting.
pub(crate) fn detached<T>(work: impl FnOnce() -> T) -> T {
    with_token(None, work)
}

/// Runs a step that must not stop halfway. The thread has no token meanwhile, so `check` succeeds.
pub(crate) fn masked<T>(step: impl FnOnce() -> T) -> T {
    let _restore = Restore { token: CURRENT.take(), is_masked: IS_MASKED.replace(true) };
    step()
}

/// Whether this thread is within [`masked`].
pub(crate) fn is_masked() -> bool {
    IS_MASKED.get()
}

/// Fails if the call that this thread is running has been interrupted.
pub(crate) fn check() -> Result<()> {
    let must_end = |Interrupt { raised, deadline }: &Interrupt| {
        raised.load(Ordering::Acquire) || deadline.is_some_and(|deadline| Instant::now() >= deadline)
    };
    let is_interrupted = CURRENT.with_borrow(|token| token.as_ref().is_some_and(must_end));
    if is_interrupted { Err(ClientError::Interrupted) } else { Ok(()) }
}

/// Whether the timeout of [`within`] has passed. Unlike a signal, it also ends the wait for a reply that may yet come.
pub(crate) fn is_overdue() -> bool {
    let deadline = CURRENT.with_borrow(|token| token.as_ref().and_then(|token| token.deadline));
    deadline.is_some_and(|deadline| Instant::now() >= deadline)
}

fn with_token<T>(token: Option<Interrupt>, call: impl FnOnce() -> T) -> T {
    let _restore = Restore { token: CURRENT.replace(token), is_masked: IS_MASKED.get() };
    call()
}

/// Restores a thread's token and mask, also after a panic that its program catches.
struct Restore {
    token: Option<Interrupt>,
    is_masked: bool,
}

impl Drop for Restore {
    fn drop(&mut self) {
        CURRENT.set(self.token.take());
        IS_MASKED.set(self.is_masked);
    }
}
