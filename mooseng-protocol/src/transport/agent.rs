//! The thread that keeps a node's certificate and security policy current. Both come with any handshake with a master,
//! so all that it does is connect when one of them is due. It also owns the node's [`Prober`].

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use super::{FrameStream, Prober};
use crate::handshake::{Caller, Endpoint, HANDSHAKE_MAX};
use crate::principal::Role;
use crate::status::CallError;
use crate::tls::{NodeTls, PolicyVersion, now};

/// The interval for checking whether renewal is due. The wall clock may jump, so the agent does not sleep until then.
const CHECK_EVERY: Duration = Duration::from_millis(500);
/// The shortest pause between two rounds, which bounds the work that reports of a newer policy can cause.
const PAUSE_MIN: Duration = Duration::from_millis(100);
/// The longest pause after failed rounds. It is short because revocations wait for it.
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// The interval between attempts to write an identity file that could not be written.
const STORE_EVERY: Duration = Duration::from_secs(30);
/// How long a connection attempt delays a stop.
const SLICE: Duration = Duration::from_millis(50);

/// A running agent. Dropping it stops its thread.
#[derive(Debug)]
pub struct Agent {
    endpoint: Arc<Endpoint>,
    stopping: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
    _prober: Prober,
}

impl Agent {
    /// Starts the agent of `caller`'s endpoint. `masters` returns the addresses to try, the leader's first.
    pub fn start(caller: Caller, masters: impl Fn() -> Vec<String> + Send + 'static) -> io::Result<Self> {
        let endpoint =
            caller.endpoint().cloned().ok_or_else(|| io::Error::other("the caller has no endpoint"))?;
        let prober = Prober::start(&caller)?;
        let stopping = Arc::new(AtomicBool::new(false));
        let worker = Worker {
            caller: caller.to(Role::Master),
            endpoint: Arc::clone(&endpoint),
            stopping: Arc::clone(&stopping),
        };
        let thread = thread::Builder::new().name("tls-agent".into()).spawn(move || worker.run(&masters))?;
        Ok(Self { endpoint, stopping, thread: Some(thread), _prober: prober })
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        self.stopping.store(true, Ordering::Release);
        self.endpoint.wake();
        // The `masters` closure may hold the last reference to the agent, which is then dropped on its own thread. A
        // thread cannot join itself.
        if let Some(thread) = self.thread.take()
            && thread.thread().id() != thread::current().id()
        {
            thread.thread().unpark();
            drop(thread.join());
        }
    }
}

struct Worker {
    caller: Caller,
    endpoint: Arc<Endpoint>,
    stopping: Arc<AtomicBool>,
}

impl Worker {
    fn run(&self, masters: &dyn Fn() -> Vec<String>) {
        let mut failures = 0u32;
        // Whether a peer has reported a newer policy, which this node has yet to fetch.
        let mut is_stale = false;
        let mut stored = Instant::now();
        while self.is_running() {
            if stored.elapsed() >= STORE_EVERY {
                self.endpoint.node().store_again();
                stored = Instant::now();
            }
            // `wait` returns whether such a report has arrived. After a failure it does not block, because the pause at
            // the end of the loop has delayed this round already.
            is_stale |= self.endpoint.wait(if failures > 0 { Duration::ZERO } else { CHECK_EVERY });
            if self.is_renewal_due() {
                // Another process may have renewed the file. If it is unreadable, the certificate in memory is renewed.
                drop(self.endpoint.node().reload());
            }
            if !self.is_running() || (!is_stale && !self.is_renewal_due()) {
                failures = 0;
                continue;
            }
            match self.refresh(&masters()) {
                Ok(()) => {
                    failures = 0;
                    is_stale = false;
                }
                Err(error) => {
                    failures = failures.saturating_add(1);
                    // A warning is logged at the second failure in a row, and each time that the count doubles.
                    if failures > 1 && failures.is_power_of_two() && self.is_running() {
                        tracing::warn!(%error, failures, "failed to update the certificate or the security policy; retrying");
                    }
                }
            }
            self.pause(PAUSE_MIN.saturating_mul(2u32.saturating_pow(failures)).min(PAUSE_MAX));
        }
    }

    fn is_running(&self) -> bool {
        !self.stopping.load(Ordering::Acquire)
    }

    fn is_renewal_due(&self) -> bool {
        let node: &NodeTls = self.endpoint.node();
        let has_authority = node.policy().is_some_and(|policy| !policy.message().authorities.is_empty());
        self.caller.enrols() && has_authority && node.renewal_due(now())
    }

    /// Connects to one master after another, until one leaves nothing to do.
    fn refresh(&self, masters: &[String]) -> Result<(), CallError> {
        let mut last_error = CallError::Unavailable { message: "no master is known".into() };
        for master in masters.iter().take_while(|_| self.is_running()) {
            last_error =
                match FrameStream::connect_while(master, &self.caller, HANDSHAKE_MAX, SLICE, &mut || {
                    self.is_running()
                }) {
                    Ok((_, reply)) => {
                        let own = self.endpoint.node().policy().map(|policy| policy.version());
                        if reply.policy_version.map(PolicyVersion::from) == own && !self.is_renewal_due() {
                            return Ok(());
                        }
                        CallError::Unavailable {
                            message: format!("{master} lags behind, or issued no certificate"),
                        }
                    }
                    Err(error) => {
                        // The master may have been restored from a backup and lack the current policy, so it is offered
                        // this node's. The next round tries again whatever the result.
                        _ = FrameStream::offer_policy(master, self.endpoint.node(), &error, HANDSHAKE_MAX);
                        error
                    }
                };
        }
        Err(last_error)
    }

    fn pause(&self, length: Duration) {
        let started = Instant::now();
        while self.is_running() && started.elapsed() < length {
            thread::park_timeout(length.saturating_sub(started.elapsed()));
        }
    }
}
