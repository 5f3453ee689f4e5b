//! Reads one range of a chunk from whichever copies can serve it, block by block. Pure.
//!
//! Damage is handled per block: blocks that match their checksums are kept, and only the rest is requested from the
//! next copy. A server refuses a whole range for one damaged block, so a read that hits damage continues one block at a
//! time. Copies or shards that are damaged in different blocks still yield the complete data.
//!
//! The read proceeds in *rounds*. A round tries the servers of one `Source`, the chunk's location as the masters gave
//! it. If data is still missing afterwards, the caller locates the chunk again and begins the next round.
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

/// Whether a read asks one more copy.
#[derive(Debug, Clone, Copy)]
enum Hedge {
    Now,
    /// It first waits this long for the outstanding requests; with `None`, until they end.
    NotYet(Option<Duration>),
}

/// A server that can be asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Candidate {
    position: usize,
    server: ServerId,
}

/// A server with an outstanding request.
#[derive(Debug)]
struct Outstanding {
    candidate: Candidate,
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
    /// The result, as far as it is assembled from several replies.
    bytes: Vec<u8>,
    /// Ranges of the chunk that are still missing, in order.
    missing: Vec<(u64, u64)>,
    /// Servers to be asked in this round, the next one last.
    queue: Vec<Candidate>,
    /// Servers with outstanding requests, the latest last.
    outstanding: Vec<Outstanding>,
    /// The maximum number of concurrent requests.
    requests_max: usize,
    /// Whether the copies are equal, so that the read may be hedged.
    may_hedge: bool,
    /// When to hedge, set once the reader starts waiting.
    hedge_at: Option<Duration>,
    /// Servers of this round whose copies are in doubt.
    in_doubt: Vec<Candidate>,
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
    /// The result, if one reply has brought all of it, which then needs no copy.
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
            requests_max: 1,
            may_hedge: false,
            hedge_at: None,
            in_doubt: Vec::new(),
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
        let block = match self.missing.first() {
            Some(&(from, to)) if self.by_block => {
                Some((from, to.min((from + 1).next_multiple_of(BLOCK_SIZE))))
            }
            _ => None,
        };
        self.block = block.map(|block| (block, source.clone()));

        // If the copies may differ, readers that chose for themselves would see different data.
        let order =
            if source.in_order { (0..source.servers.len()).collect() } else { hedging.order(source, now) };
        let candidate =
            |position: usize| Some(Candidate { position, server: source.servers.get(position)?.server });
        self.queue = order.into_iter().rev().filter_map(candidate).collect();

        self.outstanding.clear();
        self.requests_max = 1;
        self.hedge_at = None;
        self.may_hedge = !source.in_order;
        self.in_doubt.clear();
        self.last_resort = false;
        self.may_recover = false;
        self.busy = false;
        self.moved = false;
        self.found_damage = false;
        self.lost = None;

        let range = block.map_or((self.offset, self.length), |(from, to)| (from, to - from));
        let code = if self.missing.is_empty() { None } else { source.code };
        self.stripe =
            code.map(|code| StripeRead::new(code, source, range, hedging).with_pool(self.pool.clone()));
    }

    /// Returns the next step.
    pub fn next(&mut self, hedging: &mut HedgePolicy, now: Duration) -> Result<RangeStep, ClientError> {
        let Some(stripe) = &mut self.stripe else { return self.next_from_copies(hedging, now) };
        match stripe.next(hedging, now) {
            // Only the first round gives up early on a connection. A retry waits for it, or a distant server would
            // never be reached.
            StripeStep::Request(request) => {
                Ok(RangeStep::Ask(ReadRequest { others: self.rounds == 1, ..request }))
            }
            StripeStep::Listen(wait) => Ok(RangeStep::Listen(wait)),
            StripeStep::Done(bytes) => {
                let Some(((from, _), _)) = self.block else { return Ok(RangeStep::Done(bytes)) };
                let is_idle = stripe.is_idle();
                // Data from shards has no damaged blocks, and no end of a copy beyond which zeros would follow.
                self.accept(from, &bytes, &[], u64::MAX);
                self.next_block(is_idle, hedging, now)
            }
            StripeStep::TooFew => self.end_round(now),
        }
    }

    /// Returns the next step for a chunk that has full copies.
    fn next_from_copies(
        &mut self,
        hedging: &mut HedgePolicy,
        now: Duration,
    ) -> Result<RangeStep, ClientError> {
        let Some((missing_from, missing_to)) = self.missing.first().copied() else {
            return Ok(RangeStep::Done(self.take()));
        };
        let (from, to) = self.block.as_ref().map_or((missing_from, missing_to), |(block, _)| *block);
        let is_block_complete = from != missing_from;
        if is_block_complete {
            return self.next_block(self.outstanding.is_empty(), hedging, now);
        }

        let must_wait = self.outstanding.len() >= self.requests_max
            || (self.queue.is_empty() && !self.outstanding.is_empty());
        if must_wait {
            match self.decide_hedge(hedging, now) {
                Hedge::NotYet(wait) => return Ok(RangeStep::Listen(wait)),
                Hedge::Now => self.requests_max += 1,
            }
        }

        // A copy in doubt may lack data, so it is not read while a server that is only busy may still answer.
        let awaits_busy_server = self.busy && self.rounds < ROUNDS_BEFORE_IN_DOUBT && now < self.until;
        if self.queue.is_empty() && !awaits_busy_server {
            // These copies may differ, so try them one at a time in the masters' order.
            self.in_doubt.sort_by_key(|candidate| std::cmp::Reverse(candidate.position));
            self.queue.append(&mut self.in_doubt);
            self.last_resort = true;
            self.requests_max = 1;
        }

        let Some(candidate) = self.queue.pop() else { return self.end_round(now) };
        self.outstanding.push(Outstanding { candidate, since: now, overdue: false });
        self.hedge_at = None;
        Ok(RangeStep::Ask(ReadRequest {
            place: candidate.position,
            index: 0,
            offset: from,
            length: to - from,
            // With `whole`, a server refuses to serve a copy in doubt. With `others`, the reader gives up early on a
            // connection, because it has another copy to ask.
            whole: !self.last_resort,
            others: self.may_hedge && self.rounds == 1 && !self.queue.is_empty(),
        }))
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
    fn end_round(&mut self, now: Duration) -> Result<RangeStep, ClientError> {
        // A server refuses a whole range for one damaged block, although the copies together may have every block.
        if self.found_damage && !self.by_block {
            self.by_block = true;
            return Ok(RangeStep::Again(Duration::ZERO));
        }

        // One failed round proves no loss, because the chunk may have moved. It takes a second one with the same servers.
        let failed_before = self.failed_layout;
        self.failed_layout = if self.may_recover { None } else { Some(self.layout) };
        let is_over = now >= self.until;
        // When the time is up, one round suffices, unless a reply suggests that the chunk has moved.
        let is_loss_confirmed = failed_before == Some(self.layout) || (is_over && !self.moved);
        if !self.may_recover && is_loss_confirmed {
            return Err(Unreadable::NoWholeCopy.into());
        }
        if is_over {
            return Err(Unreadable::NoAnswer.into());
        }

        let pause = self.pause;
        self.pause = (self.pause * 2).min(PAUSE_LONGEST);
        Ok(RangeStep::Again(pause))
    }

    /// Decides whether to ask the next copy while requests are outstanding.
    fn decide_hedge(&mut self, hedging: &mut HedgePolicy, now: Duration) -> Hedge {
        if !self.may_hedge || self.last_resort {
            return Hedge::NotYet(None);
        }
        let Some(next) = self.queue.last() else { return Hedge::NotYet(None) };

        // A copy in another region is worth asking only once the wait exceeds its distance.
        let delays =
            self.outstanding.iter().map(|outstanding| hedging.delay_of(outstanding.candidate.server));
        let delay = delays.fold(hedging.delay_of(next.server), Duration::max);
        let hedge_at = *self.hedge_at.get_or_insert(now + delay);
        if now < hedge_at {
            return Hedge::NotYet(Some(hedge_at - now));
        }

        // On a slow link every reply is late, and a hedge would only add to the load.
        let is_excused = |outstanding: &Outstanding| {
            hedging.is_excused(outstanding.candidate.server, outstanding.since, now)
        };
        if self.outstanding.iter().any(is_excused) {
            self.hedge_at = Some(now + delay);
            return Hedge::NotYet(Some(delay));
        }

        for outstanding in self.outstanding.iter_mut().filter(|outstanding| !outstanding.overdue) {
            outstanding.overdue = true;
            hedging.overdue(outstanding.candidate.server, now);
        }
        // Without a budget, hedges would make servers that are all slow even slower.
        if hedging.spend() {
            return Hedge::Now;
        }
        self.hedge_at = Some(now + delay);
        Hedge::NotYet(Some(delay))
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
            self.outstanding.iter().position(|outstanding| outstanding.candidate.position == position)
        else {
            return;
        };
        let Outstanding { candidate, since, overdue } = self.outstanding.remove(at);
        match reply {
            ReadReply::Bytes { offset, bytes, damaged, copy_length } => {
                // An overdue reply was counted as late already.
                if overdue {
                    hedging.responded(candidate.server);
                } else {
                    hedging.on_reply(candidate.server, now.saturating_sub(since));
                }
                let first = self.missing.first().copied();
                self.accept(offset, &bytes, &damaged, copy_length);
                // Ask the same server for the other missing ranges, unless it could not supply all of this one.
                if first != self.missing.first().copied() && damaged.is_empty() {
                    self.queue.push(candidate);
                }
            }
            ReadReply::Fault(ChunkCause::InDoubt) => self.in_doubt.push(candidate),
            ReadReply::Fault(cause) => {
                self.may_recover |= is_transient(cause);
                self.busy |= matches!(cause, ChunkCause::Busy | ChunkCause::Garbled);
                if cause == ChunkCause::Interrupted {
                    self.lost = Some(candidate.server);
                }
                match cause {
                    ChunkCause::Silent | ChunkCause::Unreachable => hedging.lost(candidate.server, now),
                    _ => hedging.responded(candidate.server),
                }
            }
        }
    }

    /// Returns the server whose copy has lost the lease holder's writes.
    #[must_use]
    pub fn lost(&self) -> Option<ServerId> {
        self.lost
    }

    /// Keeps the blocks of a reply that have passed verification. The others stay missing.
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

        let reply_end = offset + bytes.len() as u64;
        let mut still_missing = Vec::new();
        for (from, to) in std::mem::take(&mut self.missing) {
            let mut start = from;
            while start < to {
                let block = start / BLOCK_SIZE;
                let end = ((block + 1) * BLOCK_SIZE).min(to);
                let is_intact = !damaged.contains(&block) && start >= offset;
                if is_intact && end <= reply_end {
                    self.put(start, &bytes[(start - offset) as usize..(end - offset) as usize]);
                } else if is_intact && reply_end >= copy_length {
                    // The copy ends within this block: zeros follow.
                    let data_end = reply_end.clamp(start, end);
                    if data_end > start {
                        self.put(start, &bytes[(start - offset) as usize..(data_end - offset) as usize]);
                    }
                } else {
                    still_missing.push((start, end));
                }
                start = end;
            }
        }
        self.missing = joined(still_missing);
    }

    /// Copies `bytes` into the result. `at` is their offset in the chunk.
    fn put(&mut self, at: u64, bytes: &[u8]) {
        let from = (at - self.offset) as usize;
        self.bytes[from..from + bytes.len()].copy_from_slice(bytes);
    }

    /// Takes the result. Whatever no reply has supplied reads as zeros.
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

/// Merges the ascending ranges that adjoin each other.
fn joined(ranges: Vec<(u64, u64)>) -> Vec<(u64, u64)> {
    let mut out: Vec<(u64, u64)> = Vec::new();
    for (from, to) in ranges {
        match out.last_mut() {
            Some((_, last_end)) if *last_end == from => *last_end = to,
            _ => out.push((from, to)),
        }
    }
    out
}

#[cfg(test)]
pub(crate) mod tests;
