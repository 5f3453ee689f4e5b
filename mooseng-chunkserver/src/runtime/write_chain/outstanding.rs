//! The requests that a link has yet to complete, and the order among them. Pure.
//!
//! A link has several connections to the next server. Each delivers in order, but a request can overtake one on another
//! connection. A request that must follow an earlier one is therefore sent behind it on the same connection, or else
//! after its reply.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;

use crate::service::request::Request;

/// What a request does to a copy.
#[derive(Debug)]
pub(super) struct Scope {
    chunk: u64,
    /// The shard's index; 0 for a full copy.
    shard: u32,
    /// The write token. Requests with different tokens may belong to different leases, so they keep their order.
    token: Bytes,
    range: Range<u64>,
    /// Whether the request makes earlier changes durable.
    syncs: bool,
}

impl Scope {
    /// Returns `None` for a request that changes no existing copy.
    pub(super) fn of(request: &Request, payload_bytes: usize) -> Option<Self> {
        let (chunk, shard, token, range, syncs) = match request {
            Request::Write(write) => {
                let start = u64::from(write.offset);
                // An empty write may extend the copy.
                let length = (payload_bytes as u64 + u64::from(write.hole_length)).max(1);
                (write.chunk, write.part, &write.token, start..start + length, write.sync)
            }
            Request::Extents(write) => {
                let start = write.extents.first().map_or(0, |first| u64::from(first.offset));
                let end =
                    write.extents.last().map_or(0, |last| u64::from(last.offset) + u64::from(last.length));
                (write.chunk, 0, &write.token, start..end, write.sync)
            }
            Request::Sync(sync) => (sync.chunk, sync.part, &sync.token, 0..0, true),
            Request::Truncate(cut) => (cut.chunk, cut.part, &cut.token, 0..u64::MAX, true),
            Request::Packed(_) | Request::Deliver(_) | Request::Read(_) => return None,
        };
        Some(Self { chunk, shard, token: token.clone(), range, syncs })
    }

    fn must_follow(&self, earlier: &Self) -> bool {
        let is_same_copy = self.chunk == earlier.chunk && self.shard == earlier.shard;
        let overlaps = self.range.start < earlier.range.end && earlier.range.start < self.range.end;
        is_same_copy && (self.syncs || overlaps || self.token != earlier.token)
    }
}

/// A request to forward. `W` waits for its result.
pub(super) struct Forwarded<W> {
    /// `None` if the request changes no existing copy, and so needs no order.
    pub(super) scope: Option<Scope>,
    pub(super) payload_bytes: usize,
    /// When it began or last progressed, in ms of the monotonic clock.
    pub(super) since_ms: u64,
    pub(super) timeout_ms: u64,
    pub(super) waiter: W,
}

impl<W> Forwarded<W> {
    fn must_follow(&self, earlier: &Self) -> bool {
        match (&self.scope, &earlier.scope) {
            (Some(scope), Some(earlier)) => scope.must_follow(earlier),
            _ => false,
        }
    }
}

struct Entry<W> {
    request: Forwarded<W>,
    /// The number of its connection.
    connection: u64,
    is_sent: bool,
}

/// Whether a request may be sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Turn {
    Now,
    Later,
    /// It has timed out.
    Never,
}

/// The requests of a link, oldest first. Their number needs no limit here, because the connections and the threads that
/// forward have limits of their own.
pub(super) struct Outstanding<W> {
    entries: BTreeMap<u64, Entry<W>>,
    next: u64,
}

impl<W> Outstanding<W> {
    pub(super) fn new() -> Self {
        Self { entries: BTreeMap::new(), next: 0 }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(super) fn uses(&self, connection: u64) -> bool {
        self.entries.values().any(|entry| entry.connection == connection)
    }

    /// Returns the position among `connections` of the one for a request: that of a request which it must follow, or else
    /// the first with the least data, so that surplus ones become idle.
    pub(super) fn choose(&self, request: &Forwarded<W>, connections: &[u64]) -> usize {
        let mut bytes = vec![0; connections.len()];
        for entry in self.entries.values().rev() {
            let Some(position) = connections.iter().position(|number| *number == entry.connection) else {
                continue;
            };
            if request.must_follow(&entry.request) {
                return position;
            }
            bytes[position] += entry.request.payload_bytes;
        }
        (0..connections.len()).min_by_key(|position| bytes[*position]).unwrap_or(0)
    }

    /// Adds a request, and returns its id.
    pub(super) fn begin(&mut self, request: Forwarded<W>, connection: u64) -> u64 {
        self.next += 1;
        self.entries.insert(self.next, Entry { request, connection, is_sent: false });
        self.next
    }

    pub(super) fn turn(&self, id: u64) -> Turn {
        let Some(entry) = self.entries.get(&id) else { return Turn::Never };
        for (_, earlier) in self.entries.range(..id) {
            let arrives_first = earlier.is_sent && earlier.connection == entry.connection;
            if !arrives_first && entry.request.must_follow(&earlier.request) {
                return Turn::Later;
            }
        }
        Turn::Now
    }

    pub(super) fn mark_sent(&mut self, id: u64) {
        if let Some(entry) = self.entries.get_mut(&id) {
            entry.is_sent = true;
        }
    }

    /// Removes a request, unless it has timed out.
    pub(super) fn end(&mut self, id: u64) -> Option<Forwarded<W>> {
        self.entries.remove(&id).map(|entry| entry.request)
    }

    /// Removes the requests that have timed out.
    pub(super) fn take_overdue(&mut self, now_ms: u64) -> Vec<W> {
        let is_overdue =
            |_: &u64, entry: &mut Entry<W>| entry.request.since_ms + entry.request.timeout_ms <= now_ms;
        self.entries.extract_if(.., is_overdue).map(|(_, entry)| entry.request.waiter).collect()
    }

    /// Restarts all timeouts, and returns the waiters.
    pub(super) fn renew(&mut self, now_ms: u64) -> impl Iterator<Item = &W> {
        for entry in self.entries.values_mut() {
            entry.request.since_ms = now_ms;
        }
        self.entries.values().map(|entry| &entry.request.waiter)
    }
}

#[cfg(test)]
mod tests {
    use mooseng_protocol::pb;

    use super::*;

    fn forwarded(request: &Request, payload_bytes: usize) -> Forwarded<()> {
        let scope = Scope::of(request, payload_bytes);
        Forwarded { scope, payload_bytes, since_ms: 0, timeout_ms: 10, waiter: () }
    }

    fn write(chunk: u64, offset: u32) -> pb::WriteChunkRequest {
        pb::WriteChunkRequest { chunk, offset, ..Default::default() }
    }

    fn piece(chunk: u64, offset: u32) -> Forwarded<()> {
        forwarded(&Request::Write(write(chunk, offset)), 100)
    }

    #[test]
    fn request_waits_only_for_those_whose_order_matters() {
        let extents = vec![
            pb::WrittenExtent { offset: 0, length: 1, ..Default::default() },
            pb::WrittenExtent { offset: 150, length: 1, ..Default::default() },
        ];
        for (later, expected) in [
            (Request::Write(write(1, 200)), Turn::Now),
            (Request::Write(write(1, 99)), Turn::Now),
            (Request::Write(write(2, 100)), Turn::Now),
            (Request::Write(pb::WriteChunkRequest { part: 1, ..write(1, 100) }), Turn::Now),
            (Request::Sync(pb::SyncChunkRequest { chunk: 2, ..Default::default() }), Turn::Now),
            (Request::Write(write(1, 199)), Turn::Later),
            (Request::Write(pb::WriteChunkRequest { hole_length: 101, ..write(1, 0) }), Turn::Later),
            (Request::Write(pb::WriteChunkRequest { sync: true, ..write(1, 200) }), Turn::Later),
            (Request::Write(pb::WriteChunkRequest { token: "new".into(), ..write(1, 200) }), Turn::Later),
            (
                Request::Extents(pb::WriteExtentsRequest { chunk: 1, extents, ..Default::default() }),
                Turn::Later,
            ),
            (Request::Sync(pb::SyncChunkRequest { chunk: 1, ..Default::default() }), Turn::Later),
            (Request::Truncate(pb::TruncateChunkRequest { chunk: 1, ..Default::default() }), Turn::Later),
        ] {
            let mut outstanding = Outstanding::new();
            let first = outstanding.begin(piece(1, 100), 1);
            outstanding.mark_sent(first);
            let second = outstanding.begin(forwarded(&later, 0), 2);
            assert_eq!(outstanding.turn(second), expected, "{later:?}");
            outstanding.end(first);
            assert_eq!(outstanding.turn(second), Turn::Now);
        }
    }

    #[test]
    fn request_follows_on_the_same_connection_once_the_earlier_is_sent() {
        let mut outstanding = Outstanding::new();
        let first = outstanding.begin(piece(1, 0), 8);
        assert_eq!(outstanding.choose(&piece(1, 100), &[8, 9]), 1);
        assert_eq!(outstanding.choose(&piece(1, 50), &[7, 8, 9]), 1);
        let second = outstanding.begin(piece(1, 50), 8);
        assert_eq!(outstanding.turn(second), Turn::Later);
        outstanding.mark_sent(first);
        assert_eq!(outstanding.turn(second), Turn::Now);
    }

    #[test]
    fn request_that_times_out_while_it_waits_is_never_sent() {
        let mut outstanding = Outstanding::new();
        outstanding.begin(piece(1, 0), 1);
        let waiting = outstanding.begin(piece(1, 0), 2);
        assert_eq!(outstanding.renew(5).count(), 2);
        assert!(outstanding.take_overdue(14).is_empty());
        assert_eq!(outstanding.take_overdue(15).len(), 2);
        assert_eq!(outstanding.turn(waiting), Turn::Never);
    }
}
