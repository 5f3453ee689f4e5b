//! Tracks the gRPC facade's requests in flight and their reply channels.

use std::collections::HashMap;
use std::time::Duration;

use mooseng_protocol::frame::{self, Header};
use mooseng_protocol::principal::{Principal, Role};
use mooseng_protocol::rpc_metrics::{InFlight, RpcMetrics};

use super::in_flight::outcome;
use super::inbox::{FacadeReply, reply_to_facade};

/// The event loop's state for the facade.
pub(super) struct Facade {
    /// The identity used for facade requests.
    pub(super) principal: Principal,
    /// Whether the inbox may hold requests.
    pub(super) has_waiting: bool,
    waiting: HashMap<u64, (InFlight, FacadeReply)>,
    next: u64,
}

impl Facade {
    /// Creates a facade with no pending requests.
    pub(super) fn new() -> Self {
        let principal = Principal::internal(Role::Client, "gRPC");
        Self { principal, has_waiting: false, waiting: HashMap::new(), next: 0 }
    }

    /// Registers a request and records it in the RPC metrics. Returns a header with its request number.
    pub(super) fn enter(
        &mut self,
        metrics: &RpcMetrics,
        kind: u16,
        reply: FacadeReply,
        now: Duration,
    ) -> Header {
        let request = self.next;
        self.next += 1;
        self.waiting.insert(request, (metrics.enter(kind, now), reply));
        Header { kind, request, ..Header::default() }
    }

    /// Replies to the request with this number, using this frame.
    pub(super) fn answer(&mut self, metrics: &RpcMetrics, number: u64, frame: &[u8], now: Duration) {
        if let Some((entered, reply)) = self.waiting.remove(&number) {
            let header = frame::header_of(frame).unwrap_or_default();
            metrics.leave(entered, outcome(header, frame), now);
            reply_to_facade(reply, frame);
        }
    }
}
