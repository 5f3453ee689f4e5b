//! Measures the links to the peers that the leader names, on the paths that replication uses. Heartbeats cannot show a
//! slow link: they are small, and may take another route.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use mooseng_env::Clock;
use mooseng_protocol::handshake::Caller;
use mooseng_protocol::health::ProbeSeries;
use mooseng_protocol::limits::ECHO_BYTES_MAX;
use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;
use mooseng_protocol::transport::FrameStream;
use parking_lot::Mutex;

use crate::copy_events::CopyEvents;

/// The limit for each step of a probe. A probe that does not get through counts as this long.
const TIMEOUT: Duration = Duration::from_secs(1);
/// The interval between checks whether a probe is due.
const ROUND: Duration = Duration::from_millis(250);

/// The peers to probe, each with its typical time in milliseconds. That is 0 until it has been measured.
#[derive(Debug)]
pub(crate) struct PeerProbes {
    pub(crate) caller: Caller,
    peers: Mutex<Vec<(pb::ServerAddress, u32)>>,
}

impl PeerProbes {
    pub(crate) fn new(caller: Caller) -> Self {
        Self { caller, peers: Mutex::default() }
    }

    /// Replaces the peers, and keeps the results of those that stay.
    pub(crate) fn set_peers(&self, peers: &[pb::ServerAddress]) {
        let mut known = self.peers.lock();
        let result = |peer| known.iter().find(|(address, _)| address == peer).map_or(0, |(_, ms)| *ms);
        *known = peers.iter().map(|peer| (peer.clone(), result(peer))).collect();
    }

    /// Returns the results for a heartbeat.
    pub(crate) fn latencies(&self) -> Vec<pb::PeerLatency> {
        self.peers
            .lock()
            .iter()
            .map(|(peer, ms)| pb::PeerLatency { server: peer.server, probe_ms: *ms })
            .collect()
    }

    /// Probes the peers until shutdown.
    pub(crate) fn run(&self, clock: &dyn Clock, events: &CopyEvents) {
        let request = pb::EchoRequest { data: Bytes::from(vec![0; ECHO_BYTES_MAX]) };
        let mut links = BTreeMap::<String, Link>::new();
        while !events.stopping() {
            let addresses: Vec<_> = self.peers.lock().iter().map(|(peer, _)| peer.address.clone()).collect();
            links.retain(|address, _| addresses.contains(address));
            for address in addresses {
                let link = links.entry(address.clone()).or_default();
                if link.series.is_due(clock.monotonic()) && !events.stopping() {
                    let took = match link.probe(&address, &request, &self.caller, clock) {
                        Ok(took) => took,
                        Err(CallError::Transport(_)) => TIMEOUT,
                        // A refusal is no evidence of a slow link.
                        Err(_) => Duration::ZERO,
                    };
                    link.series.record_transfer(clock.monotonic(), took);
                }
                for (_, ms) in self.peers.lock().iter_mut().filter(|(peer, _)| peer.address == address) {
                    *ms = link.series.typical_ms();
                }
            }
            events.wait_for_stop(ROUND);
        }
    }
}

#[derive(Default)]
struct Link {
    stream: Option<FrameStream>,
    series: ProbeSeries,
}

impl Link {
    /// Times one echo, without the handshake. An error closes the connection.
    fn probe(
        &mut self,
        address: &str,
        request: &pb::EchoRequest,
        caller: &Caller,
        clock: &dyn Clock,
    ) -> Result<Duration, CallError> {
        let mut stream = match self.stream.take() {
            Some(stream) if !stream.socket().is_superseded() => stream,
            _ => FrameStream::connect(address, caller, TIMEOUT)?.0,
        };
        let began = clock.monotonic();
        stream.call(request, &[], TIMEOUT)?;
        self.stream = Some(stream);
        Ok(clock.monotonic().saturating_sub(began))
    }
}
