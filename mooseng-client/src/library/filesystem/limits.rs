//! Deadlines and cancellation.
//!
//! A request that may have reached a server must be repeated until its outcome is known. A call with a limit therefore
//! runs on a worker. At the limit its caller returns, and the worker stops at the next point where that is safe.

use std::io;
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::{Duration, Instant};

use mooseng_protocol::rate_limit::Resource;

use super::FileSystem;
use super::error::{ensure, os};
use crate::common::interrupt::Interrupt;

/// How soon a waiting call notices a cancellation.
pub(super) const CANCEL_POLL: Duration = Duration::from_millis(50);

/// Cancels the calls of the views that have it; see [`FileSystem::with_cancellation`].
#[derive(Debug, Clone, Default)]
pub struct Cancellation(Interrupt);

impl Cancellation {
    /// Makes the waiting calls and all later ones fail with `ECANCELED`.
    pub fn cancel(&self) {
        self.0.raise();
    }

    /// Runs calls of views without limits on this thread. After a cancellation, they stop waiting where that is safe.
    #[doc(hidden)]
    pub fn run<T>(&self, calls: impl FnOnce() -> T) -> T {
        self.0.run(calls)
    }
}

#[derive(Debug, Clone, Default)]
pub(super) struct Limits {
    pub(super) timeout: Option<Duration>,
    pub(super) deadline: Option<Instant>,
    pub(super) cancellation: Option<Cancellation>,
}

impl Limits {
    pub(super) fn is_unlimited(&self) -> bool {
        self.timeout.is_none() && self.deadline.is_none() && self.cancellation.is_none()
    }

    /// Returns the limits of a call that begins now, whose steps share its timeout.
    pub(super) fn started(&self) -> Self {
        let ends = self.timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        Self { timeout: None, deadline: ends.into_iter().chain(self.deadline).min(), ..self.clone() }
    }

    /// Returns the time until the deadline, or the error for a limit that is reached.
    pub(super) fn remaining(&self) -> io::Result<Duration> {
        ensure(
            !self.cancellation.as_ref().is_some_and(|cancellation| cancellation.0.is_raised()),
            libc::ECANCELED,
        )?;
        let left = self
            .deadline
            .map_or(Duration::MAX, |deadline| deadline.saturating_duration_since(Instant::now()));
        ensure(!left.is_zero(), libc::ETIMEDOUT).map(|()| left)
    }

    /// Waits for a result, within the limits and while `check` passes.
    pub(super) fn wait<T>(
        &self,
        result: &Receiver<T>,
        check: impl Fn() -> crate::Result<()>,
    ) -> io::Result<T> {
        let limits = self.started();
        loop {
            match result.recv_timeout(limits.remaining()?.min(CANCEL_POLL)) {
                Ok(result) => return Ok(result),
                Err(RecvTimeoutError::Timeout) => check()?,
                Err(RecvTimeoutError::Disconnected) => {
                    // The sender has ended without a result. `check` may know why, and otherwise the error is `EIO`.
                    return Err(check().map_or_else(Into::into, |()| os(libc::EIO)));
                }
            }
        }
    }
}

impl FileSystem {
    /// Returns the view for an operation that consists of several calls.
    pub(super) fn started(&self) -> Self {
        Self { limits: self.limits.started(), ..self.clone() }
    }

    /// Runs a call within the view's limits, once the limit on the client's requests allows it.
    pub(super) fn run<T: Send + 'static>(
        &self,
        name: &'static str,
        call: impl FnOnce(&Self) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        self.run_unpaced(name, |fs| {
            fs.pace(Resource::Requests, 0)?;
            call(fs)
        })
    }

    /// Like `run`, without waiting for a rate limit.
    pub(super) fn run_unpaced<T: Send + 'static>(
        &self,
        name: &'static str,
        call: impl FnOnce(&Self) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        self.connection.process.check()?;
        self.connection.check_open()?;
        // This fails if the call is cancelled or past its deadline before it begins.
        self.limits.started().remaining()?;
        self.finish(name, call)
    }

    /// Like `run`, but begins the call even if a limit has been reached.
    pub(super) fn finish<T: Send + 'static>(
        &self,
        name: &'static str,
        call: impl FnOnce(&Self) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        self.connection.process.check()?;
        let span = tracing::debug_span!("call", name);
        let call =
            move |view: &Self| view.connection.guarded(|| span.in_scope(|| view.payer.run(|| call(view))))?;
        if self.limits.is_unlimited() {
            return call(self);
        }
        let token = Interrupt::default();
        let (sender, receiver) = sync_channel(0);
        // The caller enforces the limits. The worker's view has none, and does not keep the connection open.
        let view = Self { limits: Limits::default(), _owner: None, ..self.clone() };
        let for_worker = token.clone();
        let job = move || {
            let result = for_worker.run(|| call(&view));
            // Dropping the last view joins the workers, which a worker cannot do itself. So this view goes before the
            // caller gets the result and can drop its own.
            drop(view);
            drop(sender.send(result));
        };
        if !self.connection.workers.try_submit(job) {
            return Err(io::Error::new(
                io::ErrorKind::ResourceBusy,
                "too many calls wait for the servers; try again later",
            ));
        }
        // The outer error means that the wait has ended early, so the worker is interrupted.
        // The inner result is the call's.
        self.limits.wait(&receiver, || self.connection.guarded(|| ())).inspect_err(|_| token.raise())?
    }
}
