//! Judges whether the next server of a link is slow, unreachable or dead. The connections of a link share a path, so a
//! reply or progress on any of them counts for all.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::{Link, Task};
use crate::runtime::write_chain::dial::{Connection, PeerFailure};
use crate::runtime::write_chain::{PROBE_AFTER, SLOW_DELAY, silent_error, to_ms};

/// How long sent data may stay unacknowledged. TCP has sent it four times by then.
const UNACKNOWLEDGED_MAX: Duration = Duration::from_secs(3);
/// A backlogged link that moves less than this between two checks is slow.
const SLOW_BYTES_MAX: u64 = 1 << 20;
/// A connection for bulk data is closed this long after its last use.
const BULK_IDLE_MAX: Duration = Duration::from_secs(10);
/// How long to wait for the lock of a link's first connection. A request holds it for less, unless it is opening that
/// connection.
const FIRST_WAIT: Duration = Duration::from_millis(1);
/// A link is kept for this long after its last use.
const KEEP_WARM: Duration = Duration::from_secs(600);

impl Link {
    /// Whether the link has been idle for so long that its first connection should close too.
    pub(in crate::runtime::write_chain) fn has_expired(&self, now_ms: u64) -> bool {
        now_ms >= self.used_ms.load(Ordering::Acquire) + to_ms(KEEP_WARM)
    }

    /// Closes idle and broken connections, restarts the timeouts while a slow link is moving, and fails the overdue
    /// requests. Returns whether the link is slow.
    pub(in crate::runtime::write_chain) fn check(&self, now_ms: u64, rtt: Duration) -> bool {
        self.close_bulk_if(|connection| {
            let is_idle = now_ms >= connection.used_ms.load(Ordering::Acquire) + to_ms(BULK_IDLE_MAX);
            is_idle || connection.mux.is_closed() || connection.mux.is_superseded()
        });
        let now = Duration::from_millis(now_ms);
        let mut has_report = false;
        // Whether data is backlogged on some connection, and still moving.
        let mut is_crossing = false;
        let mut moved_bytes = 0;
        for connection in self.connections() {
            let is_reported = connection.has_report.swap(false, Ordering::AcqRel);
            if !self.requests.state.lock().outstanding.uses(connection.number) {
                continue;
            }
            has_report |= is_reported;
            let traffic = connection.mux.traffic();
            let mut sample = connection.sample.lock();
            // Without a backlog, acknowledgements prove nothing: the kernel of a frozen server sends them too.
            is_crossing |= sample.progress.observe(traffic, now) && traffic.is_backlogged();
            moved_bytes += traffic.acknowledged_bytes.saturating_sub(sample.acknowledged_bytes);
            sample.acknowledged_bytes = traffic.acknowledged_bytes;
            let is_broken =
                !is_reported && sample.progress.is_path_broken(now, UNACKNOWLEDGED_MAX + 16 * rtt);
            drop(sample);
            if is_broken {
                tracing::warn!(
                    peer = connection.mux.peer(),
                    "the network delivers no data to the next server in a write chain; closing the connection"
                );
                connection.is_silent.store(true, Ordering::Release);
                connection.mux.close();
            }
        }
        if is_crossing || has_report {
            self.report_progress(now_ms);
        }
        self.fail_overdue(now_ms);
        let is_slow = is_crossing && moved_bytes < SLOW_BYTES_MAX;
        if is_slow {
            self.slow_until_ms.store(now_ms + to_ms(SLOW_DELAY), Ordering::Release);
        }
        is_slow
    }

    fn report_progress(&self, now_ms: u64) {
        let mut state = self.requests.state.lock();
        state.last_reply_ms = now_ms;
        let reporters: Vec<_> =
            state.outstanding.renew(now_ms).map(|waiter| Arc::clone(&waiter.report)).collect();
        drop(state);
        for report in reporters {
            report();
        }
    }

    fn fail_overdue(&self, now_ms: u64) {
        let overdue = self.requests.state.lock().outstanding.take_overdue(now_ms);
        for waiter in overdue {
            self.requests.advanced.notify_all();
            (waiter.done)(Err(silent_error("the server is alive, but the request timed out")));
        }
    }

    /// Returns the task that is due, unless one runs. [`Self::run_task`] or [`Self::end_task`] must follow.
    pub(in crate::runtime::write_chain) fn begin_task(
        &self,
        now_ms: u64,
        rtt: Duration,
        has_regions: bool,
    ) -> Option<Task> {
        let state = self.requests.state.lock();
        let is_quiet =
            !state.outstanding.is_empty() && now_ms >= state.last_reply_ms + to_ms(PROBE_AFTER + 2 * rtt);
        drop(state);
        let task = if is_quiet {
            Task::Probe
        } else if has_regions && self.first_if_free().is_some_and(|first| first.mux.is_closed()) {
            Task::Reopen
        } else {
            return None;
        };
        // This claims the one task that a link may run at a time.
        if self.has_task.swap(true, Ordering::AcqRel) { None } else { Some(task) }
    }

    pub(in crate::runtime::write_chain) fn run_task(&self, task: Task, rtt: Duration) {
        match task {
            Task::Probe => self.probe(rtt),
            Task::Reopen => {
                if let Err(error) = self.connect(rtt) {
                    tracing::debug!(address = self.address, %error, "failed to reopen a chain's connection; its next write will");
                }
            }
        }
        self.end_task();
    }

    pub(in crate::runtime::write_chain) fn end_task(&self) {
        self.has_task.store(false, Ordering::Release);
    }

    /// Probes the server, and closes the connections if it is dead.
    fn probe(&self, rtt: Duration) {
        let before_ms = self.requests.state.lock().last_reply_ms;
        // A connection that is opened meanwhile has shown the server alive.
        let connections = self.connections();
        let failure = self.dialer.probe(&self.address, rtt);
        let mut state = self.requests.state.lock();
        match failure {
            Some(failure) if state.last_reply_ms == before_ms => {
                drop(state);
                tracing::warn!(
                    peer = self.address,
                    death = ?failure,
                    "the next server in a write chain is dead; closing the connection"
                );
                for connection in connections {
                    connection.is_silent.store(failure == PeerFailure::Silent, Ordering::Release);
                    connection.mux.close();
                }
            }
            // The server is not known to be dead, or has replied to a request meanwhile. The next probe waits anew.
            _ => state.last_reply_ms = self.dialer.now_ms(),
        }
    }

    /// Returns the first connection, unless it is being opened.
    fn first_if_free(&self) -> Option<Arc<Connection>> {
        self.first.try_lock_for(FIRST_WAIT)?.clone()
    }

    fn connections(&self) -> Vec<Arc<Connection>> {
        let mut connections = Vec::from_iter(self.first_if_free());
        connections.extend(self.bulk.lock().iter().cloned());
        connections
    }
}
