//! A synthetic client's control connection to one master. Like a mount's, it is dialled on another thread, so that a
//! slow master delays no keep-alive to the leader.

use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use mooseng_protocol::handshake::Caller;
use mooseng_protocol::status::CallError;

use crate::link::{Link, jitter, unavailable};

/// As in a mount: the longest pause between two attempts, and how often refusals double it.
const RECONNECT: Duration = Duration::from_millis(700);
const DOUBLINGS_MAX: u32 = 2;

/// The connection, or the attempt to restore it.
#[derive(Debug, Default)]
pub(crate) struct Control {
    pub(crate) link: Option<Link>,
    dialling: Option<JoinHandle<Result<Link, CallError>>>,
    retry_at: Option<Instant>,
    refusals: u32,
}

impl Control {
    /// Restores a lost connection without waiting for it. Returns when to call this again.
    pub(crate) fn restore(&mut self, address: &str, caller: impl FnOnce() -> Caller) -> Option<Instant> {
        if self.dialling.as_ref().is_some_and(JoinHandle::is_finished) {
            self.link = self.take().ok();
        }
        if self.link.is_some() {
            return None;
        }
        if self.retry_at.is_none_or(|at| at <= Instant::now()) {
            let half = RECONNECT * (1 << self.refusals) / 2;
            self.retry_at = Some(Instant::now() + half + jitter(half));
            if self.dialling.is_none() {
                let (address, caller) = (address.to_owned(), caller());
                self.dialling =
                    std::thread::Builder::new().spawn(move || Link::connect(&address, &caller)).ok();
            }
        }
        self.retry_at
    }

    /// Takes the connection, after waiting for an attempt in progress.
    pub(crate) fn take(&mut self) -> Result<Link, CallError> {
        let Some(Ok(outcome)) = self.dialling.take().map(JoinHandle::join) else {
            return self.link.take().ok_or_else(|| unavailable("there is no control connection"));
        };
        let is_refused = matches!(outcome, Err(CallError::Unavailable { .. }));
        self.refusals = if is_refused { DOUBLINGS_MAX.min(self.refusals + 1) } else { 0 };
        outcome
    }
}
