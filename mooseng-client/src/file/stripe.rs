//! Reads a range of an erasure-coded chunk. Pure.
//!
//! The data shards are read in parallel. If one is late, damaged or missing, other shards are asked for the same rows,
//! and the missing data is decoded from the first replies, as many as there are data shards.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mooseng_env::BufferPool;
use mooseng_erasure::ErasureCoder;
use mooseng_types::{BLOCK_SIZE, ChunkCause, Code, ServerId};

use super::pace::Pace;
use super::part::{Ask, PartAnswer, may_pass, padded};
use super::read::Source;

/// The reader's next step.
#[derive(Debug)]
pub(super) enum StripeStep {
    /// Send a request without waiting for the reply.
    Ask(Ask),
    /// Wait at most this long for any reply.
    Listen(Option<Duration>),
    /// The read is complete with this data.
    Done(Bytes),
    /// Too few shards are readable now.
    TooFew,
}

/// A range of a shard.
type Range = (u64, u64);

#[derive(Debug)]
enum State {
    /// Not requested yet, or for less than is needed now.
    Idle,
    Asked {
        range: Range,
        since: Duration,
        overdue: bool,
    },
    Here {
        from: u64,
        bytes: Bytes,
    },
    Failed,
}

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
pub(super) struct StripeRead {
    code: Code,
    /// The range in the chunk; data beyond `end` reads as zeros.
    offset: u64,
    end: u64,
    length: u64,
    parts: Vec<Holder>,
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
        matches!(&self.state, State::Here { from, bytes } if *from <= range.0 && range.1 <= from + bytes.len() as u64)
    }

    /// Whether it has all of the range, or a timely request for it.
    fn promises(&self, range: Range) -> bool {
        let asked = matches!(&self.state, State::Asked { range: asked, overdue: false, .. }
            if asked.0 <= range.0 && range.1 <= asked.1);
        asked || self.has(range)
    }

    fn cut(&self, range: Range) -> &[u8] {
        match &self.state {
            State::Here { from, bytes } => &bytes[(range.0 - from) as usize..(range.1 - from) as usize],
            _ => &[],
        }
    }
}

/// Maps a range of the chunk to the range in a zero-based data shard.
fn of_part(code: Code, part: u64, (offset, end): Range) -> Range {
    let data = u64::from(code.data());
    let (first, last) = (offset / BLOCK_SIZE, (end - 1) / BLOCK_SIZE);
    // The shard's first block at or after `first`, and its last one at or before `last`.
    let from = first + (part + data - first % data) % data;
    let Some(to) = last.checked_sub((last % data + data - part) % data).filter(|to| from <= *to) else {
        return (0, 0);
    };
    let begin = from / data * BLOCK_SIZE + if from == first { offset % BLOCK_SIZE } else { 0 };
    let stop = to / data * BLOCK_SIZE + if to == last { (end - 1) % BLOCK_SIZE + 1 } else { BLOCK_SIZE };
    (begin, stop)
}

impl StripeRead {
    /// Creates a read of `length` bytes at `offset` of a chunk.
    pub(super) fn new(code: Code, source: &Source, (offset, length): (u64, u64), pace: &Pace) -> Self {
        let end = (offset + length).min(source.valid_length).max(offset);
        let holder = |(part, placement): (u64, &crate::chunk::Placement)| Holder {
            server: placement.server,
            state: if placement.address.is_empty() { State::Failed } else { State::Idle },
            wanted: if offset < end && part < code.data().into() {
                of_part(code, part, (offset, end))
            } else {
                (0, 0)
            },
            avoided: pace.avoids(placement.server),
        };
        let parts = (0..).zip(&source.servers).map(holder).collect();
        Self { code, offset, end, length, parts, rows: None, outstanding: 0, pool: None }
    }

    /// Sets the pool in which long reads are assembled.
    pub(super) fn joined_in(self, pool: Option<Arc<BufferPool>>) -> Self {
        Self { pool, ..self }
    }

    /// Returns the next step.
    pub(super) fn next(&mut self, pace: &mut Pace, now: Duration) -> StripeStep {
        self.note_late(pace, now);
        let wanted = |part: &&Holder| part.wanted.0 < part.wanted.1;
        if self.parts.iter().filter(wanted).all(|part| part.has(part.wanted)) {
            return StripeStep::Done(self.join());
        }
        if self.rows.is_none() {
            let is_well = |part: &Holder| {
                !part.avoided && !matches!(part.state, State::Failed | State::Asked { overdue: true, .. })
            };
            if self.parts.iter().filter(wanted).all(is_well) {
                let idle = |part: &Holder| wanted(&part) && matches!(part.state, State::Idle);
                if let Some(place) = self.parts.iter().position(idle) {
                    return self.ask(place, self.parts[place].wanted, now);
                }
                return StripeStep::Listen(self.wait(pace, now));
            }
            self.rows = Some(self.all_rows());
        }
        let rows = self.rows.unwrap_or_default();
        let needed = usize::from(self.code.data());
        if self.parts.iter().filter(|part| part.has(rows)).count() >= needed {
            return match self.decode(rows) {
                Some(()) => StripeStep::Done(self.join()),
                None => StripeStep::TooFew,
            };
        }
        if self.parts.iter().filter(|part| part.promises(rows)).count() < needed {
            // Avoided servers come last.
            let idle = |part: &Holder| match &part.state {
                State::Idle => true,
                State::Here { .. } => !part.has(rows),
                State::Asked { .. } | State::Failed => false,
            };
            let free = (0..self.parts.len()).filter(|place| idle(&self.parts[*place]));
            if let Some(place) = free.min_by_key(|place| (self.parts[*place].avoided, *place)) {
                return self.ask(place, rows, now);
            }
        }
        if self.is_idle() {
            return StripeStep::TooFew;
        }
        StripeStep::Listen(self.wait(pace, now))
    }

    /// Whether no request is outstanding.
    pub(super) fn is_idle(&self) -> bool {
        self.outstanding == 0
    }

    fn ask(&mut self, place: usize, range: Range, now: Duration) -> StripeStep {
        self.parts[place].state = State::Asked { range, since: now, overdue: false };
        self.outstanding += 1;
        let index = u8::try_from(place + 1).unwrap_or(u8::MAX);
        StripeStep::Ask(Ask {
            place,
            index,
            offset: range.0,
            length: range.1 - range.0,
            whole: true,
            others: true,
        })
    }

    /// Marks overdue requests. If all servers are slow, none is marked, because hedging would only add load.
    fn note_late(&mut self, pace: &mut Pace, now: Duration) {
        let delay = pace.delay();
        for part in &mut self.parts {
            if let State::Asked { since, overdue: overdue @ false, .. } = &mut part.state
                && now >= *since + delay
            {
                if pace.spend() {
                    *overdue = true;
                    pace.overdue(part.server, now);
                } else {
                    *since = now;
                }
            }
        }
    }

    /// Returns the time until the next request is overdue; `None` if all are.
    fn wait(&self, pace: &Pace, now: Duration) -> Option<Duration> {
        let until = self.parts.iter().filter_map(|part| match part.state {
            State::Asked { since, overdue: false, .. } => Some(since + pace.delay()),
            _ => None,
        });
        until.min().map(|until| until.saturating_sub(now))
    }

    /// Applies the reply of the server at `place`. Returns whether a failure may be transient.
    pub(super) fn answered(
        &mut self,
        place: usize,
        answer: PartAnswer,
        pace: &mut Pace,
        now: Duration,
    ) -> bool {
        let Some(part) = self.parts.get_mut(place) else { return false };
        let State::Asked { range, since, overdue } = part.state else { return false };
        self.outstanding -= 1;
        match answer {
            PartAnswer::Bytes { offset, bytes, damaged, copy_length } => {
                if overdue {
                    pace.heard(part.server);
                } else {
                    pace.answered(part.server, now.saturating_sub(since));
                }
                let end = offset + bytes.len() as u64;
                let is_all = end >= range.1.min(copy_length) && (offset <= range.0 || bytes.is_empty());
                if !damaged.is_empty() || !is_all {
                    part.state = State::Failed;
                    return false;
                }
                let from = usize::try_from(range.0.saturating_sub(offset)).unwrap_or(usize::MAX);
                // Data beyond the end of a shard reads as zeros.
                let bytes = padded(bytes.slice(from.min(bytes.len())..), range.1 - range.0);
                part.state = State::Here { from: range.0, bytes };
                false
            }
            PartAnswer::Fault(cause) => {
                part.state = State::Failed;
                match cause {
                    ChunkCause::Silent | ChunkCause::Unreachable => pace.lost(part.server, now),
                    _ => pace.heard(part.server),
                }
                // A shard that may have lost writes never recovers: it is rebuilt from the others.
                may_pass(cause) && !matches!(cause, ChunkCause::InDoubt | ChunkCause::Interrupted)
            }
        }
    }

    /// Returns the shard range that covers all wanted data.
    fn all_rows(&self) -> Range {
        let wanted = || self.parts.iter().map(|part| part.wanted).filter(|(from, to)| from < to);
        (wanted().map(|it| it.0).min().unwrap_or(0), wanted().map(|it| it.1).max().unwrap_or(0))
    }

    /// Decodes the missing data.
    fn decode(&mut self, rows: Range) -> Option<()> {
        let missing: Vec<usize> = (0..self.parts.len())
            .filter(|place| {
                let part = &self.parts[*place];
                part.wanted.0 < part.wanted.1 && !part.has(part.wanted)
            })
            .collect();
        let there: Vec<(usize, &[u8])> = self
            .parts
            .iter()
            .enumerate()
            .filter(|(_, part)| part.has(rows))
            .map(|(place, part)| (place, part.cut(rows)))
            .collect();
        let mut made = vec![vec![0; (rows.1 - rows.0) as usize]; missing.len()];
        let mut wanted: Vec<(usize, &mut [u8])> =
            missing.iter().copied().zip(made.iter_mut().map(Vec::as_mut_slice)).collect();
        let coder = ErasureCoder::shared(self.code.data().into(), self.code.parity().into()).ok()?;
        coder.rebuild(&there, &mut wanted).ok()?;
        for (place, bytes) in missing.into_iter().zip(made) {
            self.parts[place].state = State::Here { from: rows.0, bytes: bytes.into() };
        }
        Some(())
    }

    /// Assembles the data in chunk order.
    fn join(&self) -> Bytes {
        if let Some(pool) = self.pool.as_ref().filter(|_| self.length >= BLOCK_SIZE) {
            let mut whole = pool.lend(self.length as usize);
            self.join_into(&mut whole);
            return Bytes::from_owner(whole);
        }
        let mut whole = vec![0; self.length as usize];
        self.join_into(&mut whole);
        whole.into()
    }

    fn join_into(&self, whole: &mut [u8]) {
        let inside = |at: u64| (at - self.offset) as usize;
        let data = u64::from(self.code.data());
        let mut at = self.offset;
        while at < self.end {
            let block = at / BLOCK_SIZE;
            let end = ((block + 1) * BLOCK_SIZE).min(self.end);
            let from = block / data * BLOCK_SIZE + at % BLOCK_SIZE;
            let part = &self.parts[(block % data) as usize];
            whole[inside(at)..inside(end)].copy_from_slice(part.cut((from, from + end - at)));
            at = end;
        }
        whole[inside(self.end)..].fill(0);
    }
}

#[cfg(test)]
mod tests {
    use mooseng_types::{ChunkId, ChunkVersion};
    use proptest::prelude::*;

    use super::*;
    use crate::chunk::{ChunkRef, Placement};

    const AT_ONCE: u64 = 1 << 20;

    /// An erasure-coded chunk and its shards.
    struct Chunk {
        code: Code,
        bytes: Vec<u8>,
        parts: Vec<Vec<u8>>,
    }

    impl Chunk {
        fn new(code: Code, length: usize) -> Self {
            let bytes: Vec<u8> =
                (0..length as u32).map(|at| (at.wrapping_mul(2_654_435_761) >> 23) as u8).collect();
            let block = BLOCK_SIZE as usize;
            let rows = length.div_ceil(code.row_bytes() as usize);
            let mut data = vec![vec![0; rows * block]; code.data().into()];
            for (number, bytes) in bytes.chunks(block).enumerate() {
                let (part, row) = (number % data.len(), number / data.len());
                data[part][row * block..row * block + bytes.len()].copy_from_slice(bytes);
            }
            let mut parity = vec![vec![0; rows * block]; code.parity().into()];
            let coder = ErasureCoder::new(data.len(), parity.len()).unwrap();
            let views: Vec<&[u8]> = data.iter().map(Vec::as_slice).collect();
            coder.encode(&views, &mut parity.iter_mut().map(Vec::as_mut_slice).collect::<Vec<_>>()).unwrap();
            let mut parts: Vec<Vec<u8>> = data.into_iter().chain(parity).collect();
            for (index, part) in (1..).zip(&mut parts) {
                part.truncate(code.part_length(index, length as u64) as usize);
            }
            Self { code, bytes, parts }
        }

        fn source(&self) -> Source {
            let server = |raw| Placement { server: ServerId::from_raw(raw), address: format!("s{raw}") };
            let (chunk, version) = (ChunkId::from_raw(1), ChunkVersion::from_raw(1));
            Source {
                chunk: ChunkRef { chunk, version, token: Bytes::new() },
                servers: (1..=self.code.parts().into()).map(server).collect(),
                nearest: 0,
                valid_length: self.bytes.len() as u64,
                intact: false,
                in_order: false,
                code: Some(self.code),
            }
        }

        fn answer(&self, ask: Ask) -> PartAnswer {
            assert_eq!(usize::from(ask.index), ask.place + 1);
            let part = &self.parts[ask.place];
            let (from, to) = (ask.offset as usize, (ask.offset + ask.length) as usize);
            let bytes = Bytes::copy_from_slice(&part[from.min(part.len())..to.min(part.len())]);
            PartAnswer::Bytes { offset: ask.offset, bytes, damaged: vec![], copy_length: part.len() as u64 }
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
        let (mut pace, mut now, mut asked) = (Pace::default(), Duration::ZERO, 0);
        let pool = BufferPool::new(4 << 20);
        pool.lend(length as usize).fill(0xa5);
        let mut read =
            StripeRead::new(chunk.code, &chunk.source(), (offset, length), &pace).joined_in(Some(pool));
        let mut answers: Vec<(usize, PartAnswer)> = Vec::new();
        for _ in 0..1000 {
            match read.next(&mut pace, now) {
                StripeStep::Ask(ask) => {
                    asked += 1;
                    match ask.place {
                        place if dead.contains(&place) => {
                            answers.push((place, PartAnswer::Fault(ChunkCause::Unreachable)));
                        }
                        place if silent.contains(&place) => {}
                        place => answers.push((place, chunk.answer(ask))),
                    }
                }
                StripeStep::Listen(wait) => match answers.pop() {
                    Some((place, answer)) => {
                        read.answered(place, answer, &mut pace, now);
                    }
                    None => match wait {
                        Some(wait) => now += wait,
                        None => return (None, asked),
                    },
                },
                StripeStep::Done(bytes) => return (Some(bytes), asked),
                StripeStep::TooFew => return (None, asked),
            }
        }
        panic!("no end");
    }

    #[test]
    fn a_small_read_asks_one_server_and_a_long_one_each_that_has_data() {
        let chunk = Chunk::new(Code::new(4, 2).unwrap(), 3 << 20);
        let (bytes, asked) = read(&chunk, 5 * BLOCK_SIZE + 10, 100, &[], &[]);
        let from = 5 * BLOCK_SIZE as usize + 10;
        assert_eq!((bytes.as_deref(), asked), (Some(&chunk.bytes[from..from + 100]), 1));
        assert_eq!(read(&chunk, AT_ONCE, AT_ONCE, &[], &[]).1, 4);
        assert_eq!(read(&chunk, AT_ONCE, AT_ONCE, &[1], &[]).1, 5, "one more for the one that is dead");
        assert_eq!(read(&chunk, AT_ONCE, AT_ONCE, &[], &[0, 3]).1, 6);
        assert_eq!(read(&chunk, 0, AT_ONCE, &[0, 1, 5], &[]).0, None, "three of six cannot be missed");
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(200))]

        #[test]
        fn any_parts_that_are_enough_give_the_bytes(
            (data, parity) in (1..7u8, 1..4u8), length in 1..2_000_000usize,
            (offset, wanted) in (0..2_000_000u64, 1..AT_ONCE), lost in prop::collection::btree_set(0..10usize, 0..4),
            dead in 0..4usize,
        ) {
            let chunk = Chunk::new(Code::new(data, parity).unwrap(), length);
            let lost: Vec<usize> = lost.into_iter().filter(|place| *place < chunk.parts.len()).take(parity.into()).collect();
            let (dead, silent) = lost.split_at(dead.min(lost.len()));
            let (bytes, _) = read(&chunk, offset, wanted, dead, silent);
            let mut expected = chunk.bytes.get(offset as usize..).unwrap_or_default().to_vec();
            expected.resize(wanted as usize, 0);
            prop_assert_eq!(bytes.as_deref(), Some(&expected[..]));
        }
    }
}
