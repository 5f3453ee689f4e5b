//! Reads one range of a chunk from whichever copies can serve it, block by block. Pure.
//!
//! Damage is handled per block: blocks that match their checksums are kept, and only the rest is requested from the
//! next copy. A server refuses a whole range for one damaged block, so a read that hits damage continues one block at a
//! time. Copies or shards that are damaged in different blocks still yield the complete data.
//!
//! A read fails only on evidence that a block is lost: every server has replied that it cannot supply the block, and
//! has done so again after the masters have confirmed the layout. While any server is unavailable, the read retries
//! until its timeout.
//!
//! If a server takes longer than usual ([`HedgePolicy`]), the read is hedged to the next copy and the first good reply
//! wins. Copies that may differ are not hedged, because their order determines which is authoritative.
//!
//! A copy in doubt may lack data written before its server crashed, and is read only as a last resort. Of several, the
//! one that the masters list first is used, so that all readers see the same data.
//!
//! For an erasure-coded chunk, [`StripeRead`] chooses the servers.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mooseng_env::BufferPool;
use mooseng_types::{BLOCK_SIZE, ChunkCause, ServerId};

use super::hedge::HedgePolicy;
use super::request::{ReadReply, ReadRequest, is_transient};
use super::stripe::{StripeRead, StripeStep};
use crate::pure::file::plan::Source;
use crate::{ClientError, Unreadable};

/// The reader's next step.
#[derive(Debug, PartialEq, Eq)]
pub enum RangeStep {
    /// Send a request without waiting for the reply.
    Ask(ReadRequest),
    /// Wait at most this long for any reply; with `None`, until the server timeout.
    Listen(Option<Duration>),
    /// Discard the outstanding requests, locate the chunk again, wait this long, and restart with a new source.
    Again(Duration),
    /// The read is complete with this data.
    Done(Bytes),
}

/// A server that can be asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Holder {
    position: usize,
    server: ServerId,
}

/// A server with an outstanding request.
#[derive(Debug)]
struct Outstanding {
    holder: Holder,
    since: Duration,
    overdue: bool,
}

/// The backoff between rounds.
const PAUSE: Duration = Duration::from_millis(20);
const PAUSE_LONGEST: Duration = Duration::from_millis(500);
/// Rounds (0.3 s) during which a copy in doubt is skipped because another server is only busy.
const ROUNDS_BEFORE_IN_DOUBT: u32 = 5;

/// The read of one range.
#[derive(Debug)]
pub struct RangeRead {
    offset: u64,
    length: u64,
    until: Duration,
    pause: Duration,
    bytes: Vec<u8>,
    /// Ranges of the chunk that are still missing, in order.
    missing: Vec<(u64, u64)>,
    /// Servers to be asked in this round, the next one last.
    queue: Vec<Holder>,
    /// Servers with outstanding requests, the latest last.
    outstanding: Vec<Outstanding>,
    /// The maximum number of concurrent requests.
    at_once: usize,
    /// Whether the copies are equal, so that the read may be hedged.
    may_hedge: bool,
    /// When to hedge, set once the reader starts waiting.
    more_at: Option<Duration>,
    /// Servers of this round whose copies are in doubt.
    doubtful: Vec<Holder>,
    /// The queue holds the servers with copies in doubt.
    last_resort: bool,
    rounds: u32,
    /// A server of this round might succeed in the next.
    may_recover: bool,
    /// A server was reachable but temporarily unable to reply.
    busy: bool,
    /// A server lacks the required version, so the chunk may have moved since it was located.
    moved: bool,
    /// A server of this round has damaged blocks in the range.
    found_damage: bool,
    /// The fingerprint of this round's source.
    layout: u64,
    /// The fingerprint of the previous round, if all its servers replied and the read still failed.
    failed_layout: Option<u64>,
    /// The rest is read one block at a time.
    by_block: bool,
    /// The range that is being read in that mode, and its source.
    block: Option<((u64, u64), Source)>,
    /// The server whose copy has lost the lease holder's writes.
    lost: Option<ServerId>,
    single: Option<Bytes>,
    /// Set if the chunk is erasure-coded in this round.
    stripe: Option<StripeRead>,
    pool: Option<Arc<BufferPool>>,
}

impl RangeRead {
    /// Creates a read of `length` bytes at `offset` of a chunk, retried for `time_limit`.
    #[must_use]
    pub fn new(offset: u64, length: u64, now: Duration, time_limit: Duration) -> Self {
        Self {
            offset,
            length,
            until: now.saturating_add(time_limit),
            pause: PAUSE,
            bytes: Vec::new(),
            missing: vec![(offset, offset + length)],
            queue: Vec::new(),
            outstanding: Vec::new(),
            at_once: 1,
            may_hedge: false,
            more_at: None,
            doubtful: Vec::new(),
            last_resort: false,
            rounds: 0,
            may_recover: false,
            busy: false,
            moved: false,
            found_damage: false,
            layout: 0,
            failed_layout: None,
            by_block: false,
            block: None,
            lost: None,
            single: None,
            stripe: None,
            pool: None,
        }
    }

    /// Sets the pool in which shard data is assembled. The read must not exceed 1 MiB.
    pub(crate) fn set_pool(&mut self, pool: Arc<BufferPool>) {
        self.pool = Some(pool);
    }

    /// Begins a round with a source.
    pub fn begin(&mut self, source: &Source, hedging: &mut HedgePolicy, now: Duration) {
        let valid = source.valid_length;
        // Data beyond the valid length reads as zeros, whatever a copy holds.
        self.missing = self
            .missing
            .iter()
            .map(|(from, to)| (*from, (*to).min(valid)))
            .filter(|(from, to)| from < to)
            .collect();
        self.rounds = self.rounds.saturating_add(1);
        self.layout = fingerprint(source);
        self.start(source, hedging, now);
    }

    /// Starts an attempt at everything that is missing, or at its first block.
    fn start(&mut self, source: &Source, hedging: &mut HedgePolicy, now: Duration) {
        let first_block = |&(from, to): &(u64, u64)| (from, to.min((from + 1).next_multiple_of(BLOCK_SIZE)));
        let block = self.missing.first().filter(|_| self.by_block).map(first_block);
        self.block = block.map(|block| (block, source.clone()));
        let order =
            if source.in_order { (0..source.servers.len()).collect() } else { hedging.order(source, now) };
        let holder =
            |position: usize| Some(Holder { position, server: source.servers.get(position)?.server });
        self.queue = order.into_iter().rev().filter_map(holder).collect();
        self.outstanding.clear();
        self.at_once = 1;
        self.more_at = None;
        self.may_hedge = !source.in_order;
        self.doubtful.clear();
        self.last_resort = false;
        self.may_recover = false;
        self.busy = false;
        self.moved = false;
        self.found_damage = false;
        self.lost = None;
        let range = block.map_or((self.offset, self.length), |(from, to)| (from, to - from));
        let code = source.code.filter(|_| !self.missing.is_empty());
        self.stripe =
            code.map(|code| StripeRead::new(code, source, range, hedging).with_pool(self.pool.clone()));
    }

    /// Returns the next step.
    pub fn next(&mut self, hedging: &mut HedgePolicy, now: Duration) -> Result<RangeStep, ClientError> {
        if let Some(stripe) = &mut self.stripe {
            return match stripe.next(hedging, now) {
                // A retry waits for the connection, or a distant server would never be reached.
                StripeStep::Request(request) => {
                    Ok(RangeStep::Ask(ReadRequest { others: self.rounds == 1, ..request }))
                }
                StripeStep::Listen(wait) => Ok(RangeStep::Listen(wait)),
                StripeStep::Done(bytes) => {
                    let Some(((from, _), _)) = self.block else { return Ok(RangeStep::Done(bytes)) };
                    let is_idle = stripe.is_idle();
                    self.accept(from, &bytes, &[], u64::MAX);
                    self.next_block(is_idle, hedging, now)
                }
                StripeStep::TooFew => self.again(now),
            };
        }
        let Some(missing) = self.missing.first().copied() else {
            return Ok(RangeStep::Done(self.take()));
        };
        let (from, to) = self.block.as_ref().map_or(missing, |(block, _)| *block);
        if from != missing.0 {
            return self.next_block(self.outstanding.is_empty(), hedging, now);
        }
        if self.outstanding.len() >= self.at_once || (self.queue.is_empty() && !self.outstanding.is_empty()) {
            if let Some(wait) = self.listen(hedging, now) {
                return Ok(RangeStep::Listen(wait));
            }
            self.at_once += 1;
        }
        let another_may_do = self.busy && self.rounds < ROUNDS_BEFORE_IN_DOUBT && now < self.until;
        if self.queue.is_empty() && !another_may_do {
            // These copies may differ, so try them one at a time in the masters' order.
            self.doubtful.sort_by_key(|holder| std::cmp::Reverse(holder.position));
            self.queue.append(&mut self.doubtful);
            self.last_resort = true;
            self.at_once = 1;
        }
        if let Some(holder) = self.queue.pop() {
            self.outstanding.push(Outstanding { holder, since: now, overdue: false });
            self.more_at = None;
            let others = self.may_hedge && self.rounds == 1 && !self.queue.is_empty();
            let whole = !self.last_resort;
            return Ok(RangeStep::Ask(ReadRequest {
                place: holder.position,
                index: 0,
                offset: from,
                length: to - from,
                whole,
                others,
            }));
        }
        self.again(now)
    }

    /// Continues after one block. A late reply for it must not be mistaken for the next block's, so a new round starts
    /// unless the read `is_idle`.
    fn next_block(
        &mut self,
        is_idle: bool,
        hedging: &mut HedgePolicy,
        now: Duration,
    ) -> Result<RangeStep, ClientError> {
        self.failed_layout = None;
        self.pause = PAUSE;
        match self.block.take() {
            _ if self.missing.is_empty() => Ok(RangeStep::Done(self.take())),
            Some((_, source)) if is_idle => {
                self.start(&source, hedging, now);
                self.next(hedging, now)
            }
            _ => Ok(RangeStep::Again(Duration::ZERO)),
        }
    }

    /// Ends a round in which all servers have been tried.
    fn again(&mut self, now: Duration) -> Result<RangeStep, ClientError> {
        if self.found_damage && !std::mem::replace(&mut self.by_block, true) {
            return Ok(RangeStep::Again(Duration::ZERO));
        }
        let failed_before =
            std::mem::replace(&mut self.failed_layout, (!self.may_recover).then_some(self.layout));
        let is_over = now >= self.until;
        if !self.may_recover && (failed_before == Some(self.layout) || is_over && !self.moved) {
            return Err(Unreadable::NoWholeCopy.into());
        }
        if is_over {
            return Err(Unreadable::NoAnswer.into());
        }
        let pause = self.pause;
        self.pause = (self.pause * 2).min(PAUSE_LONGEST);
        Ok(RangeStep::Again(pause))
    }

    /// Returns how long to wait for outstanding requests, or `None` to hedge now.
    fn listen(&mut self, hedging: &mut HedgePolicy, now: Duration) -> Option<Option<Duration>> {
        let Some(next) = self.queue.last().filter(|_| self.may_hedge && !self.last_resort) else {
            return Some(None);
        };
        // A copy in another region is worth asking only once the wait exceeds its distance.
        let delays = self.outstanding.iter().map(|outstanding| hedging.delay_of(outstanding.holder.server));
        let delay = delays.fold(hedging.delay_of(next.server), Duration::max);
        let at = *self.more_at.get_or_insert(now + delay);
        if now < at {
            return Some(Some(at - now));
        }
        let is_excused =
            |outstanding: &Outstanding| hedging.is_excused(outstanding.holder.server, outstanding.since, now);
        if self.outstanding.iter().any(is_excused) {
            self.more_at = Some(now + delay);
            return Some(Some(delay));
        }
        for outstanding in self.outstanding.iter_mut().filter(|outstanding| !outstanding.overdue) {
            outstanding.overdue = true;
            hedging.overdue(outstanding.holder.server, now);
        }
        if hedging.spend() {
            return None;
        }
        self.more_at = Some(now + delay);
        Some(Some(delay))
    }

    /// Applies the reply of the server at `position` of the source.
    pub fn on_reply(&mut self, position: usize, reply: ReadReply, hedging: &mut HedgePolicy, now: Duration) {
        self.moved |= matches!(reply, ReadReply::Fault(ChunkCause::NoCopy | ChunkCause::Stale));
        self.found_damage |= match &reply {
            ReadReply::Bytes { damaged, .. } => !damaged.is_empty(),
            ReadReply::Fault(cause) => *cause == ChunkCause::Damaged,
        };
        if let Some(stripe) = &mut self.stripe {
            self.may_recover |= stripe.on_reply(position, reply, hedging, now);
            return;
        }
        let Some(at) =
            self.outstanding.iter().position(|outstanding| outstanding.holder.position == position)
        else {
            return;
        };
        let Outstanding { holder, since, overdue } = self.outstanding.remove(at);
        match reply {
            ReadReply::Bytes { offset, bytes, damaged, copy_length } => {
                if overdue {
                    hedging.responded(holder.server);
                } else {
                    hedging.on_reply(holder.server, now.saturating_sub(since));
                }
                let first = self.missing.first().copied();
                self.accept(offset, &bytes, &damaged, copy_length);
                // Ask the same server for the other missing ranges, unless it could not supply all of this one.
                if first != self.missing.first().copied() && damaged.is_empty() {
                    self.queue.push(holder);
                }
            }
            ReadReply::Fault(ChunkCause::InDoubt) => self.doubtful.push(holder),
            ReadReply::Fault(cause) => {
                self.may_recover |= is_transient(cause);
                self.busy |= matches!(cause, ChunkCause::Busy | ChunkCause::Garbled);
                if cause == ChunkCause::Interrupted {
                    self.lost = Some(holder.server);
                }
                match cause {
                    ChunkCause::Silent | ChunkCause::Unreachable => hedging.lost(holder.server, now),
                    _ => hedging.responded(holder.server),
                }
            }
        }
    }

    /// Returns the server whose copy has lost the lease holder's writes.
    #[must_use]
    pub fn lost(&self) -> Option<ServerId> {
        self.lost
    }

    fn accept(&mut self, offset: u64, bytes: &Bytes, damaged: &[u64], copy_length: u64) {
        let whole = self.missing == [(self.offset, self.offset + self.length)];
        let covers = offset == self.offset && bytes.len() as u64 == self.length;
        if whole && covers && damaged.is_empty() {
            self.single = Some(bytes.clone());
            self.missing.clear();
            return;
        }
        if self.bytes.is_empty() {
            self.bytes = vec![0; self.length as usize];
        }
        let have_to = offset + bytes.len() as u64;
        let mut left = Vec::new();
        for (from, to) in std::mem::take(&mut self.missing) {
            let mut at = from;
            while at < to {
                let block = at / BLOCK_SIZE;
                let end = ((block + 1) * BLOCK_SIZE).min(to);
                let good = !damaged.contains(&block) && at >= offset;
                if good && end <= have_to {
                    self.put(at, &bytes[(at - offset) as usize..(end - offset) as usize]);
                } else if good && have_to >= copy_length {
                    // The copy ends within this block: zeros follow.
                    let have = have_to.clamp(at, end);
                    if have > at {
                        self.put(at, &bytes[(at - offset) as usize..(have - offset) as usize]);
                    }
                } else {
                    left.push((at, end));
                }
                at = end;
            }
        }
        self.missing = joined(left);
    }

    fn put(&mut self, at: u64, bytes: &[u8]) {
        let from = (at - self.offset) as usize;
        self.bytes[from..from + bytes.len()].copy_from_slice(bytes);
    }

    fn take(&mut self) -> Bytes {
        if let Some(single) = self.single.take() {
            return single;
        }
        let mut bytes = std::mem::take(&mut self.bytes);
        bytes.resize(self.length as usize, 0);
        bytes.into()
    }
}

/// Identifies the chunk, version and servers of a source. The order of copies is ignored, because the masters vary it.
fn fingerprint(source: &Source) -> u64 {
    let of_server = |(position, at): (usize, &crate::pure::chunk::Placement)| {
        let mut hasher = DefaultHasher::new();
        (source.chunk.identity(), source.code.map(|_| position), at.server, &at.address).hash(&mut hasher);
        hasher.finish()
    };
    source.servers.iter().enumerate().map(of_server).fold(0, u64::wrapping_add)
}

fn joined(ranges: Vec<(u64, u64)>) -> Vec<(u64, u64)> {
    let mut out: Vec<(u64, u64)> = Vec::new();
    for (from, to) in ranges {
        match out.last_mut() {
            Some(last) if last.1 == from => last.1 = to,
            _ => out.push((from, to)),
        }
    }
    out
}

#[cfg(test)]
pub(crate) mod tests;
