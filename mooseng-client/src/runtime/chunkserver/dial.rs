//! Opens connections to chunkservers, for requests and as probes.

use std::io::ErrorKind;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mooseng_env::waits;
use mooseng_protocol::handshake::HANDSHAKE_MAX;
use mooseng_protocol::pb;
use mooseng_protocol::status::{CallError, TransportError};
use mooseng_protocol::transport::FrameStream;

use super::ChunkClient;
use crate::common::interrupt::POLL_INTERVAL;
use crate::pure::chunk::Placement;

impl ChunkClient {
    /// Probes a server on a new connection. A refusal also counts as an answer.
    pub(super) fn answers_probe(&self, placement: &Placement, timeout: Duration) -> bool {
        match self.dial_once(placement, timeout, &mut || true) {
            Err(CallError::Transport(TransportError::TimedOut { .. })) => false,
            Err(CallError::Transport(TransportError::Io { source, .. })) => !matches!(
                source.kind(),
                ErrorKind::TimedOut | ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable
            ),
            Ok(_) | Err(_) => true,
        }
    }

    pub(super) fn dial(&self, placement: &Placement, timeout: Duration) -> Result<FrameStream, CallError> {
        self.dial_while(placement, timeout, &mut || true)
    }

    /// Connects, and times out early if `keep_waiting` returns `false`. A congested link delays or loses the packets of
    /// a handshake, so a slow attempt is repeated for as long as the server's allowance for congestion lasts.
    pub(crate) fn dial_while(
        &self,
        placement: &Placement,
        timeout: Duration,
        keep_waiting: &mut dyn FnMut() -> bool,
    ) -> Result<FrameStream, CallError> {
        let allowance = |now| self.hedging().congestion.allowance(placement.server, now);
        let begun = self.clock.monotonic();
        let mut attempted = begun;
        loop {
            let limit = timeout + allowance(attempted).min(HANDSHAKE_MAX);
            let result = self.dial_once(placement, limit, keep_waiting);
            let now = self.clock.monotonic();
            // A prompt failure is a refusal. Congestion cannot explain that, so the attempt is not repeated.
            let was_slow = matches!(result, Err(CallError::Transport(_))) && now >= attempted + timeout;
            if !was_slow || now >= begun + timeout + allowance(now) || !keep_waiting() {
                return result;
            }
            attempted = now;
        }
    }

    pub(super) fn dial_once(
        &self,
        placement: &Placement,
        timeout: Duration,
        keep_waiting: &mut dyn FnMut() -> bool,
    ) -> Result<FrameStream, CallError> {
        waits::begin();
        let address = &placement.address;
        let caller = self.identity.caller();
        let begun = self.clock.monotonic();
        let connect = || FrameStream::connect_while(address, &caller, timeout, POLL_INTERVAL, keep_waiting);
        let (mut stream, hello) = self.metrics.pass::<pb::Hello, _>(address, connect)?;
        self.note_round_trip(placement.server, stream.socket(), begun);
        let own_region = &self.identity.region;
        let timers = self.timers.get();
        // This is the server's region if the cluster spans regions and the server names another one than the client.
        let other_region = Some(&*hello.region)
            .filter(|region| timers.is_wan() && !region.is_empty() && region != own_region);
        self.hedging().set_region(placement.server, other_region);
        self.server(address)
            .is_in_other_region
            .store(other_region.is_some() && !own_region.is_empty(), Ordering::Relaxed);
        let failed = |source| TransportError::Io { action: "connect to", peer: address.to_owned(), source };
        // A server that accepts no data is probed like one that does not reply.
        stream.writer().socket().set_write_timeout(Some(timers.probe_after())).map_err(failed)?;
        Ok(stream)
    }
}
