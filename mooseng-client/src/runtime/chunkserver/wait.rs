//! The wait for a chunkserver's reply to a change. Its timeout counts only the time in which no data moves.

use std::time::Duration;

use mooseng_protocol::transport::{Progress, Socket};

use super::ChunkClient;
use crate::pure::chunk::Placement;
use crate::pure::rpc::liveness::ProbeStep;

/// The wait for one request.
#[derive(Debug)]
pub(super) struct Wait<'a> {
    client: &'a ChunkClient,
    pub(super) at: &'a Placement,
    pub(super) begun: Duration,
    timeout: Duration,
    progress: Progress,
    /// The wait has ended although the server has the request and answers probes.
    pub(super) has_timed_out: bool,
}

impl<'a> Wait<'a> {
    /// Begins the wait for a request that may make no progress for `timeout`.
    pub(super) fn new(client: &'a ChunkClient, at: &'a Placement, timeout: Duration) -> Self {
        let begun = client.clock.monotonic();
        Self { client, at, begun, timeout, progress: Progress::default(), has_timed_out: false }
    }

    /// Prepares for a repetition on another connection.
    pub(super) fn restart(&mut self) {
        self.progress = Progress::default();
    }

    /// Whether to keep waiting on `socket`: the client is working, and the server is alive and not overdue.
    pub(super) fn may_continue(&mut self, socket: &Socket) -> bool {
        if self.client.identity.failure.has_occurred() {
            return false;
        }
        if self.is_excused(socket) {
            return true;
        }
        let now = self.client.clock.monotonic();
        let timers = self.client.timers.get();
        let allowance = self.allowance(now);
        // The server's kernel has not acknowledged the sent data for too long.
        if self.progress.is_path_broken(now, timers.unacknowledged() + allowance) {
            return false;
        }
        if self.progress.idle(now) >= self.timeout + allowance {
            self.has_timed_out = true;
            return false;
        }
        let server = self.client.server(&self.at.address);
        let next_step = server.liveness.lock().next_step(self.begun, now, timers);
        match next_step {
            ProbeStep::Wait => true,
            ProbeStep::Silent => false,
            ProbeStep::Probe => {
                // The probe itself may be lost on a link that turns out to be full.
                let is_alive = self.client.answers_probe(self.at, timers.probe())
                    || self.is_excused(socket)
                    || server.liveness.lock().has_responded_since(now);
                server.liveness.lock().probed(is_alive, self.client.clock.monotonic());
                is_alive
            }
        }
    }

    /// Samples the connection. Returns whether data has moved, or a slow link explains why none has.
    fn is_excused(&mut self, socket: &Socket) -> bool {
        let now = self.client.clock.monotonic();
        let traffic = socket.traffic();
        if !self.progress.observe(traffic, now) {
            return self.progress.idle(now) < self.allowance(now);
        }
        self.client.server(&self.at.address).liveness.lock().responded(now);
        // Without data in flight, the request waits for the server or the rest of the chain, not for this client's link.
        if traffic.in_flight_segments > 0 {
            self.client.hedging().congestion.moving(self.at.server, now.saturating_sub(self.begun), now);
        }
        true
    }

    fn allowance(&self, now: Duration) -> Duration {
        self.client.hedging().congestion.allowance(self.at.server, now)
    }
}
