//! Tracks a connection's requests in flight for the RPC metrics. Replies are matched by their frame headers, so the
//! request handlers are not involved.

use std::collections::HashMap;
use std::time::Duration;

use mooseng_protocol::frame::{self, FLAG_ERROR, FLAG_REPLY, HEADER_SIZE, Header};
use mooseng_protocol::pb;
use mooseng_protocol::rpc_metrics::{self, Outcome, RpcMetrics};
use prost::Message as _;

/// The maximum number of requests timed at once per connection; more than any node sends before waiting.
const WAITING_MAX: usize = 8192;

/// The requests in flight, by request number.
#[derive(Debug, Default)]
pub(super) struct InFlight(HashMap<u64, rpc_metrics::InFlight>);

impl InFlight {
    /// Records the arrival of a request that expects a reply.
    pub(super) fn enter(&mut self, metrics: &RpcMetrics, header: Header, now: Duration) {
        let entered = metrics.enter(header.kind, now);
        // A request whose reply cannot be matched counts as lost at once. That is the earlier of two with one number,
        // or a new one beyond the limit.
        let untracked =
            if self.0.len() < WAITING_MAX { self.0.insert(header.request, entered) } else { Some(entered) };
        if let Some(untracked) = untracked {
            metrics.leave(untracked, Outcome::Lost, now);
        }
    }

    /// Records an outgoing frame. If it is a reply, its request is finished.
    pub(super) fn answered(&mut self, metrics: &RpcMetrics, frame: &[u8], now: Duration) {
        let Some(header) = frame::header_of(frame).filter(|header| header.flags & FLAG_REPLY != 0) else {
            return;
        };
        if let Some(entered) = self.0.remove(&header.request) {
            metrics.leave(entered, outcome(header, frame), now);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Counts the pending requests as lost when the connection closes.
    pub(super) fn lost(&mut self, metrics: &RpcMetrics, now: Duration) {
        for (_, entered) in self.0.drain() {
            metrics.leave(entered, Outcome::Lost, now);
        }
    }
}

/// Returns the outcome of the request that this frame answers.
pub(super) fn outcome(header: Header, frame: &[u8]) -> Outcome {
    if header.flags & FLAG_ERROR == 0 {
        return Outcome::Done;
    }
    let error = frame.get(HEADER_SIZE..).and_then(|body| pb::ErrorReply::decode(body).ok());
    error.map_or(Outcome::Failed, |error| Outcome::of_reply(&error))
}

#[cfg(test)]
mod tests {
    use mooseng_protocol::frame::FLAG_PUSH;
    use mooseng_protocol::rpc::Rpc as _;
    use mooseng_protocol::status::CallError;
    use mooseng_types::FsError;

    use super::*;
    use crate::service::reply_frame;

    const CREATE: Header = Header { kind: pb::CreateRequest::KIND, flags: 0, request: 1, deadline_ms: 0 };

    fn at(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn request_ends_once_on_reply_or_disconnect() {
        let metrics = RpcMetrics::default();
        let mut in_flight = InFlight::default();
        let second = Header { request: 2, ..CREATE };
        in_flight.enter(&metrics, CREATE, at(0));
        in_flight.enter(&metrics, second, at(0));
        in_flight.enter(&metrics, Header { request: 3, ..CREATE }, at(0));
        // A push is not a reply to any request, and a reply is counted once.
        let push = frame::encode(Header { flags: FLAG_PUSH, ..CREATE }, b"", 0).unwrap();
        in_flight.answered(&metrics, &push, at(1));
        for time in [20, 30] {
            in_flight.answered(&metrics, &reply_frame(CREATE, Ok(b"")), at(time));
        }
        let refusal = CallError::Refused(FsError::Exists);
        in_flight.answered(&metrics, &reply_frame(second, Err(&refusal)), at(5));
        let row = &metrics.snapshot().requests[0];
        assert_eq!((row.requests, row.in_flight(), row.refused, row.lost), (3, 1, 1, 0));
        assert_eq!((row.total_us, row.max_us), (25_000, 20_000));
        in_flight.lost(&metrics, at(100));
        let row = &metrics.snapshot().requests[0];
        assert_eq!((row.requests, row.in_flight(), row.refused, row.lost), (3, 0, 1, 1));
    }

    #[test]
    fn duplicate_and_excess_requests_count_as_lost() {
        let metrics = RpcMetrics::default();
        let mut in_flight = InFlight::default();
        let requests = WAITING_MAX as u64 + 10;
        for request in 0..requests {
            in_flight.enter(&metrics, Header { request, ..CREATE }, at(0));
        }
        in_flight.enter(&metrics, Header { request: 0, ..CREATE }, at(0));
        assert_eq!(in_flight.0.len(), WAITING_MAX);
        in_flight.lost(&metrics, at(1));
        let row = &metrics.snapshot().requests[0];
        assert_eq!((row.requests, row.lost, row.in_flight()), (requests + 1, requests + 1, 0));
    }
}
