//! Reads a range of an erasure-coded chunk. Pure.
//!
//! With `k` data shards, block `n` of the chunk is block `n / k` of shard `n % k`. The blocks at the same position of
//! all shards form a *row*.
//!
//! The data shards are read in parallel. If one is late, damaged or missing, other shards are asked for the same rows,
//! and the missing data is decoded from the first replies, as many as there are data shards.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mooseng_env::BufferPool;
use mooseng_erasure::ErasureCoder;
use mooseng_types::{BLOCK_SIZE, ChunkCause, Code, ServerId};

use super::hedge::HedgePolicy;
use super::request::{ReadReply, ReadRequest, is_transient, padded};
use crate::pure::file::plan::Source;

/// The reader's next step.
#[derive(Debug)]
pub(crate) enum StripeStep {
    /// Send a request without waiting for the reply.
    Request(ReadRequest),
    /// Wait at most this long for any reply.
    Listen(Option<Duration>),
    /// The read is complete with this data.
    Done(Bytes),
    /// Too few shards are readable now.
    TooFew,
}

/// The start and the end of a range of a shard.
type Range = (u64, u64);

#[derive(Debug)]
enum State {
    /// Not requested yet, or for less than is needed now.
    Idle,
    Outstanding {
        range: Range,
        since: Duration,
        overdue: bool,
    },
    Received {
        from: u64,
        bytes: Bytes,
    },
    Failed,
}

/// One shard's server, and the state of the request to it.
#[derive(Debug)]
struct Holder {
    server: ServerId,
    state: State,
    /// The range of this shard that the reader wants; empty if it holds none of the data.
    wanted: Range,
    /// Whether reads currently avoid its server.
    avoided: bool,
}

/// The read of one range.
#[derive(Debug)]
pub(crate) struct StripeRead {
    code: Code,
    /// The range in the chunk; data beyond `end` reads as zeros.
    offset: u64,
    end: u64,
    length: u64,
    shards: Vec<Holder>,
    /// The range to request from each shard for decoding, once a data shard cannot be read directly.
    rows: Option<Range>,
    /// Requests without a reply.
    outstanding: usize,
    /// The pool in which long reads are assembled; without one, memory is allocated.
    pool: Option<Arc<BufferPool>>,
}

impl Holder {
    /// Whether it has all of a range.
    fn has(&self, range: Range) -> bool {
        matches!(&self.state, State::Received { from, bytes } if *from <= range.0 && range.1 <= from + bytes.len() as u64)
    }

    /// Whether it has all of the range, or a timely request for it.
    fn promises(&self, range: Range) -> bool {
        let requested = matches!(&self.state, State::Outstanding { range: requested, overdue: false, .. }
            if requested.0 <= range.0 && range.1 <= requested.1);
        requested || self.has(range)
    }

    /// Returns a range that it has received.
    fn cut(&self, range: Range) -> &[u8] {
        match &self.state {
            State::Received { from, bytes } => &bytes[(range.0 - from) as usize..(range.1 - from) as usize],
            _ => &[],
        }
    }
}

/// Maps a range of the chunk to the range in a zero-based data shard, which is empty if the shard has none of it.
fn shard_range(code: Code, shard: u64, (offset, end): Range) -> Range {
    let data = u64::from(code.data());
    let first = offset / BLOCK_SIZE;
    let last = (end - 1) / BLOCK_SIZE;
    // The shard's first block at or after `first`, and its last one at or before `last`.
    let from = first + (shard + data - first % data) % data;
    let Some(to) = last.checked_sub((last % data + data - shard) % data).filter(|to| from <= *to) else {
        return (0, 0);
    };
    let begin = from / data * BLOCK_SIZE + if from == first { offset % BLOCK_SIZE } else { 0 };
    let stop = to / data * BLOCK_SIZE + if to == last { (end - 1) % BLOCK_SIZE + 1 } else { BLOCK_SIZE };
    (begin, stop)
}

impl StripeRead {
    /// Creates a read of `length` bytes at `offset` of a chunk.
    pub(crate) fn new(
        code: Code,
        source: &Source,
        (offset, length): (u64, u64),
        hedging: &HedgePolicy,
    ) -> Self {
        let end = (offset + length).min(source.valid_length).max(offset);
        let holder = |(shard, placement): (u64, &crate::pure::chunk::Placement)| Holder {
            server: placement.server,
            state: if placement.address.is_empty() { State::Failed } else { State::Idle },
            wanted: if offset < end && shard < code.data().into() {
                shard_range(code, shard, (offset, end))
            } else {
                (0, 0)
            },
            avoided: hedging.avoids(placement.server),
        };
        let shards = (0..).zip(&source.servers).map(holder).collect();
        Self { code, offset, end, length, shards, rows: None, outstanding: 0, pool: None }
    }

    /// Sets the pool in which long reads are assembled.
    pub(crate) fn with_pool(self, pool: Option<Arc<BufferPool>>) -> Self {
        Self { pool, ..self }
    }

    /// Returns the next step.
    pub(crate) fn next(&mut self, hedging: &mut HedgePolicy, now: Duration) -> StripeStep {
        self.note_late(hedging, now);
        let wanted = |shard: &&Holder| shard.wanted.0 < shard.wanted.1;
        if self.shards.iter().filter(wanted).all(|shard| shard.has(shard.wanted)) {
            return StripeStep::Done(self.join());
        }
        // While all wanted data shards are healthy, each is asked for its own range only.
        if self.rows.is_none() {
            let is_healthy = |shard: &Holder| {
                !shard.avoided
                    && !matches!(shard.state, State::Failed | State::Outstanding { overdue: true, .. })
            };
            if self.shards.iter().filter(wanted).all(is_healthy) {
                let idle = |shard: &Holder| wanted(&shard) && matches!(shard.state, State::Idle);
                if let Some(position) = self.shards.iter().position(idle) {
                    return self.request(position, self.shards[position].wanted, now);
                }
                return StripeStep::Listen(self.wait(hedging, now));
            }
            self.rows = Some(self.all_rows());
        }
        // Some data has to be decoded, which takes the same rows from any `needed` shards.
        let rows = self.rows.unwrap_or_default();
        let needed = usize::from(self.code.data());
        if self.shards.iter().filter(|shard| shard.has(rows)).count() >= needed {
            return match self.decode(rows) {
                Some(()) => StripeStep::Done(self.join()),
                None => StripeStep::TooFew,
            };
        }
        if self.shards.iter().filter(|shard| shard.promises(rows)).count() < needed {
            // Avoided servers come last.
            let idle = |shard: &Holder| match &shard.state {
                State::Idle => true,
                State::Received { .. } => !shard.has(rows),
                State::Outstanding { .. } | State::Failed => false,
            };
            let free = (0..self.shards.len()).filter(|position| idle(&self.shards[*position]));
            if let Some(position) = free.min_by_key(|position| (self.shards[*position].avoided, *position)) {
                return self.request(position, rows, now);
            }
        }
        if self.is_idle() {
            return StripeStep::TooFew;
        }
        StripeStep::Listen(self.wait(hedging, now))
    }

    /// Whether no request is outstanding.
    pub(crate) fn is_idle(&self) -> bool {
        self.outstanding == 0
    }

    fn request(&mut self, position: usize, range: Range, now: Duration) -> StripeStep {
        self.shards[position].state = State::Outstanding { range, since: now, overdue: false };
        self.outstanding += 1;
        let index = u8::try_from(position + 1).unwrap_or(u8::MAX);
        StripeStep::Request(ReadRequest {
            place: position,
            index,
            offset: range.0,
            length: range.1 - range.0,
            whole: true,
            others: true,
        })
    }

    /// Marks overdue requests, each of which spends from the budget for hedges. When that has run out, as it does if
    /// all servers are slow, the request's timer restarts instead, because hedging would only add load.
    fn note_late(&mut self, hedging: &mut HedgePolicy, now: Duration) {
        for shard in &mut self.shards {
            if let State::Outstanding { since, overdue: overdue @ false, .. } = &mut shard.state
                && now >= *since + hedging.delay_of(shard.server)
                && !hedging.is_excused(shard.server, *since, now)
            {
                if hedging.spend() {
                    *overdue = true;
                    hedging.overdue(shard.server, now);
                } else {
                    *since = now;
                }
            }
        }
    }

    /// Returns the time until the next request is overdue; `None` if all are.
    fn wait(&self, hedging: &HedgePolicy, now: Duration) -> Option<Duration> {
        let wait_for = |shard: &Holder| {
            let State::Outstanding { since, overdue: false, .. } = shard.state else { return None };
            let delay = hedging.delay_of(shard.server);
            // A request that a slow link excuses is checked again after another delay.
            Some(if now < since + delay { since + delay - now } else { delay })
        };
        self.shards.iter().filter_map(wait_for).min()
    }

    /// Applies the reply of the server at `position`. Returns whether a failure may be transient.
    pub(crate) fn on_reply(
        &mut self,
        position: usize,
        reply: ReadReply,
        hedging: &mut HedgePolicy,
        now: Duration,
    ) -> bool {
        let Some(shard) = self.shards.get_mut(position) else { return false };
        let State::Outstanding { range, since, overdue } = shard.state else { return false };
        self.outstanding -= 1;
        match reply {
            ReadReply::Bytes { offset, bytes, damaged, copy_length } => {
                if overdue {
                    hedging.responded(shard.server);
                } else {
                    hedging.on_reply(shard.server, now.saturating_sub(since));
                }
                let end = offset + bytes.len() as u64;
                // The reply must cover the requested range, as far as the shard reaches.
                let is_all = end >= range.1.min(copy_length) && (offset <= range.0 || bytes.is_empty());
                if !damaged.is_empty() || !is_all {
                    shard.state = State::Failed;
                    return false;
                }
                let from = usize::try_from(range.0.saturating_sub(offset)).unwrap_or(usize::MAX);
                // Data beyond the end of a shard reads as zeros.
                let bytes = padded(bytes.slice(from.min(bytes.len())..), range.1 - range.0);
                shard.state = State::Received { from: range.0, bytes };
                false
            }
            ReadReply::Fault(cause) => {
                shard.state = State::Failed;
                match cause {
                    ChunkCause::Silent | ChunkCause::Unreachable => hedging.lost(shard.server, now),
                    _ => hedging.responded(shard.server),
                }
                // A shard that may have lost writes never recovers: it is rebuilt from the others.
                is_transient(cause) && !matches!(cause, ChunkCause::InDoubt | ChunkCause::Interrupted)
            }
        }
    }

    /// Returns the shard range that covers all wanted data.
    fn all_rows(&self) -> Range {
        let wanted = || self.shards.iter().map(|shard| shard.wanted).filter(|(from, to)| from < to);
        (wanted().map(|range| range.0).min().unwrap_or(0), wanted().map(|range| range.1).max().unwrap_or(0))
    }

    /// Decodes the missing data. Returns `None` if that fails.
    fn decode(&mut self, rows: Range) -> Option<()> {
        let missing: Vec<usize> = (0..self.shards.len())
            .filter(|position| {
                let shard = &self.shards[*position];
                shard.wanted.0 < shard.wanted.1 && !shard.has(shard.wanted)
            })
            .collect();
        let there: Vec<(usize, &[u8])> = self
            .shards
            .iter()
            .enumerate()
            .filter(|(_, shard)| shard.has(rows))
            .map(|(position, shard)| (position, shard.cut(rows)))
            .collect();
        let mut rebuilt = vec![vec![0; (rows.1 - rows.0) as usize]; missing.len()];
        let mut wanted: Vec<(usize, &mut [u8])> =
            missing.iter().copied().zip(rebuilt.iter_mut().map(Vec::as_mut_slice)).collect();
        let coder = ErasureCoder::shared(self.code.data().into(), self.code.parity().into()).ok()?;
        coder.rebuild(&there, &mut wanted).ok()?;
        for (position, bytes) in missing.into_iter().zip(rebuilt) {
            self.shards[position].state = State::Received { from: rows.0, bytes: bytes.into() };
        }
        Some(())
    }

    /// Assembles the data in chunk order.
    fn join(&self) -> Bytes {
        if let Some(pool) = &self.pool
            && self.length >= BLOCK_SIZE
        {
            let mut out = pool.take_unbounded(self.length as usize);
            self.join_into(&mut out);
            return Bytes::from_owner(out);
        }
        let mut out = vec![0; self.length as usize];
        self.join_into(&mut out);
        out.into()
    }

    fn join_into(&self, out: &mut [u8]) {
        let position_in_out = |at: u64| (at - self.offset) as usize;
        let data = u64::from(self.code.data());
        let mut at = self.offset;
        while at < self.end {
            let block = at / BLOCK_SIZE;
            let end = ((block + 1) * BLOCK_SIZE).min(self.end);
            let from = block / data * BLOCK_SIZE + at % BLOCK_SIZE;
            let shard = &self.shards[(block % data) as usize];
            out[position_in_out(at)..position_in_out(end)]
                .copy_from_slice(shard.cut((from, from + end - at)));
            at = end;
        }
        out[position_in_out(self.end)..].fill(0);
    }
}

#[cfg(test)]
mod tests {
    use mooseng_types::{ChunkId, ChunkVersion};
    use proptest::prelude::*;

    use super::*;
    use crate::pure::chunk::{ChunkRef, Placement};

    const AT_ONCE: u64 = 1 << 20;

    /// An erasure-coded chunk and its shards.
    struct Chunk {
        code: Code,
        bytes: Vec<u8>,
        shards: Vec<Vec<u8>>,
    }

    impl Chunk {
        fn new(code: Code, length: usize) -> Self {
            let bytes: Vec<u8> =
                (0..length as u32).map(|at| (at.wrapping_mul(2_654_435_761) >> 23) as u8).collect();
            let block = BLOCK_SIZE as usize;
            let rows = length.div_ceil(code.row_bytes() as usize);
            let mut data = vec![vec![0; rows * block]; code.data().into()];
            for (number, bytes) in bytes.chunks(block).enumerate() {
                let shard = number % data.len();
                let row = number / data.len();
                data[shard][row * block..row * block + bytes.len()].copy_from_slice(bytes);
            }
            let mut parity = vec![vec![0; rows * block]; code.parity().into()];
            let coder = ErasureCoder::new(data.len(), parity.len()).unwrap();
            let views: Vec<&[u8]> = data.iter().map(Vec::as_slice).collect();
            coder.encode(&views, &mut parity.iter_mut().map(Vec::as_mut_slice).collect::<Vec<_>>()).unwrap();
            let mut shards: Vec<Vec<u8>> = data.into_iter().chain(parity).collect();
            for (index, shard) in (1..).zip(&mut shards) {
                shard.truncate(code.shard_length(index, length as u64) as usize);
            }
            Self { code, bytes, shards }
        }

        fn source(&self) -> Source {
            let server = |raw| Placement { server: ServerId::from_raw(raw), address: format!("s{raw}") };
            let chunk = ChunkId::from_raw(1);
            let version = ChunkVersion::from_raw(1);
            Source {
                chunk: ChunkRef { chunk, version, token: Bytes::new() },
                servers: (1..=self.code.shards().into()).map(server).collect(),
                nearest: 0,
                valid_length: self.bytes.len() as u64,
                intact: false,
                in_order: false,
                code: Some(self.code),
            }
        }

        fn reply(&self, request: ReadRequest) -> ReadReply {
            assert_eq!(usize::from(request.index), request.place + 1);
            let shard = &self.shards[request.place];
            let from = request.offset as usize;
            let to = (request.offset + request.length) as usize;
            let bytes = Bytes::copy_from_slice(&shard[from.min(shard.len())..to.min(shard.len())]);
            ReadReply::Bytes {
                offset: request.offset,
                bytes,
                damaged: vec![],
                copy_length: shard.len() as u64,
            }
        }
    }

    /// Reads with some servers dead and some silent. Returns the data and the number of servers asked.
    fn read(
        chunk: &Chunk,
        offset: u64,
        length: u64,
        dead: &[usize],
        silent: &[usize],
    ) -> (Option<Bytes>, usize) {
        let mut hedging = HedgePolicy::default();
        let mut now = Duration::ZERO;
        let mut requested = 0;
        let pool = BufferPool::new(4 << 20);
        pool.take_unbounded(length as usize).fill(0xa5);
        let mut read =
            StripeRead::new(chunk.code, &chunk.source(), (offset, length), &hedging).with_pool(Some(pool));
        let mut results: Vec<(usize, ReadReply)> = Vec::new();
        for _ in 0..1000 {
            match read.next(&mut hedging, now) {
                StripeStep::Request(request) => {
                    requested += 1;
                    match request.place {
                        position if dead.contains(&position) => {
                            results.push((position, ReadReply::Fault(ChunkCause::Unreachable)));
                        }
                        position if silent.contains(&position) => {}
                        position => results.push((position, chunk.reply(request))),
                    }
                }
                StripeStep::Listen(wait) => match results.pop() {
                    Some((position, reply)) => {
                        read.on_reply(position, reply, &mut hedging, now);
                    }
                    None => match wait {
                        Some(wait) => now += wait,
                        None => return (None, requested),
                    },
                },
                StripeStep::Done(bytes) => return (Some(bytes), requested),
                StripeStep::TooFew => return (None, requested),
            }
        }
        panic!("the read did not finish");
    }

    #[test]
    fn read_contacts_only_servers_with_wanted_data() {
        let chunk = Chunk::new(Code::new(4, 2).unwrap(), 3 << 20);
        let (bytes, requested) = read(&chunk, 5 * BLOCK_SIZE + 10, 100, &[], &[]);
        let from = 5 * BLOCK_SIZE as usize + 10;
        assert_eq!((bytes.as_deref(), requested), (Some(&chunk.bytes[from..from + 100]), 1));
        assert_eq!(read(&chunk, AT_ONCE, AT_ONCE, &[], &[]).1, 4);
        assert_eq!(read(&chunk, AT_ONCE, AT_ONCE, &[1], &[]).1, 5, "one more for the one that is dead");
        assert_eq!(read(&chunk, AT_ONCE, AT_ONCE, &[], &[0, 3]).1, 6);
        assert_eq!(read(&chunk, 0, AT_ONCE, &[0, 1, 5], &[]).0, None, "three of six cannot be missed");
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(200))]

        #[test]
        fn any_k_shards_yield_the_data(
            (data, parity) in (1..7u8, 1..4u8), length in 1..2_000_000usize,
            (offset, wanted) in (0..2_000_000u64, 1..AT_ONCE), lost in prop::collection::btree_set(0..10usize, 0..4),
            dead in 0..4usize,
        ) {
            let chunk = Chunk::new(Code::new(data, parity).unwrap(), length);
            let lost: Vec<usize> = lost.into_iter().filter(|position| *position < chunk.shards.len()).take(parity.into()).collect();
            let (dead, silent) = lost.split_at(dead.min(lost.len()));
            let (bytes, _) = read(&chunk, offset, wanted, dead, silent);
            let mut expected = chunk.bytes.get(offset as usize..).unwrap_or_default().to_vec();
            expected.resize(wanted as usize, 0);
            prop_assert_eq!(bytes.as_deref(), Some(&expected[..]));
        }
    }
}
