//! The failure of a client after a panic. Its state may then be wrong, so it behaves as if its process had crashed: it
//! sends and acknowledges nothing more, and its sessions expire. Every wait checks for this at intervals.

use std::ops::Deref;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread;

use mooseng_env::Threads;

use crate::{ClientError, Result};

/// Whether the clients of one namespace have failed. They share buffers and credentials, so they fail together.
#[derive(Debug, Default)]
pub(crate) struct Failure {
    reason: OnceLock<String>,
    aborts: AtomicBool,
}

/// Records a failure if a panic drops it.
pub(crate) struct PanicGuard<F: Deref<Target = Failure>> {
    failure: F,
    /// The thread was already unwinding when the guard was created. Such a panic is no failure of the client: a program
    /// may close its files while it unwinds from a panic of its own.
    was_panicking: bool,
}

impl<F: Deref<Target = Failure>> PanicGuard<F> {
    pub(crate) fn new(failure: F) -> Self {
        Self { failure, was_panicking: thread::panicking() }
    }

    /// Whether the client has failed, possibly by a panic that this thread is unwinding from.
    pub(crate) fn has_failed(&self) -> bool {
        if thread::panicking() && !self.was_panicking {
            self.failure.record();
        }
        self.failure.has_occurred()
    }
}

impl<F: Deref<Target = Failure>> Drop for PanicGuard<F> {
    fn drop(&mut self) {
        // The call records a panic that is in progress.
        self.has_failed();
    }
}

impl Failure {
    /// Makes a failure end the process, also one that has already occurred. A mount needs this, because its kernel would
    /// go on serving from caches that nothing invalidates.
    pub(crate) fn abort_on_panic(&self) {
        self.aborts.store(true, Ordering::SeqCst);
        if self.has_occurred() {
            self.record();
        }
    }

    /// Returns an empty set of threads whose panics are recorded here.
    pub(crate) fn threads(self: &Arc<Self>) -> Threads {
        let failure = Arc::clone(self);
        Threads::with_panic_handler(move || failure.record())
    }

    pub(crate) fn has_occurred(&self) -> bool {
        self.reason.get().is_some()
    }

    pub(crate) fn check(&self) -> Result<()> {
        match self.reason.get() {
            Some(reason) => Err(ClientError::Failed { reason: reason.clone() }),
            None => Ok(()),
        }
    }

    /// Runs a program's call, whose result counts only if the client has not failed by its end. A panic in it reaches the
    /// program.
    pub(crate) fn call<T>(&self, call: impl FnOnce() -> Result<T>) -> Result<T> {
        self.check()?;
        let _guard = PanicGuard::new(self);
        let result = call();
        self.check()?;
        result
    }

    fn record(&self) {
        let reason = format!("thread `{}` panicked", thread::current().name().unwrap_or("unnamed"));
        let is_first = self.reason.set(reason.clone()).is_ok();
        if self.aborts.load(Ordering::SeqCst) {
            tracing::error!("a thread panicked; stopping the process");
            std::process::abort();
        }
        if is_first {
            tracing::error!(
                reason,
                "the client has failed; all its calls return EIO, and its sessions will expire"
            );
        }
    }
}
