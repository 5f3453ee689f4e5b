//! Short-circuit reads: local copies are read through a file descriptor passed by their chunkserver. All data is
//! checksummed as on the network path. A mismatch means a concurrent write or corruption, and the read falls back to
//! the server.
//!
//! A descriptor is valid only briefly, because another file may replace the copy.
//!
//! A read from a hung disk cannot be cancelled. Concurrent short-circuit reads are therefore limited, and none starts
//! on a server where another is overdue. Other reads go to the server, on a path that handles unresponsive servers.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use mooseng_env::disk::{FsDisk, PastCache};
use mooseng_env::handover::Mailbox;
use mooseng_env::{BufferPool, Clock, DiskFile, Signal, waits};
use mooseng_protocol::pb;
use mooseng_types::{BLOCK_SIZE, Part, ServerId};

use crate::file::{Ask, PartAnswer, Source};
use crate::lock;

/// How long a short-circuit descriptor is valid.
const LENT_FOR: Duration = Duration::from_secs(1);
/// Retry delays for a remote server, and for a copy whose descriptor was refused.
const AGAIN: Duration = Duration::from_secs(60);
const AGAIN_FOR_COPY: Duration = Duration::from_secs(1);
/// A single short read does not justify a descriptor; this many reads of one copy within [`LENT_FOR`] do.
const SHORT: u64 = 128 << 10;
const SHORT_READS: u32 = 3;
/// Maximum number of cached copies, each with up to two open files.
const COPIES_MAX: usize = 128;

/// Maximum number of concurrent short-circuit reads; lower than the number of threads.
const AT_ONCE_MAX: usize = 6;
/// If a read takes longer than this, further reads from that disk go through its server.
const LATE: Duration = Duration::from_millis(100);

/// Identifies a copy or shard on a server.
type Key = (ServerId, Part);

/// Cached state of a copy.
#[derive(Debug, Default)]
struct Copy {
    /// The number of short reads, and when counting began.
    short_reads: (u32, Duration),
    loan: Option<Arc<Loan>>,
    /// No descriptor is requested before this time.
    not_before: Duration,
    past_cache: PastCache,
}

/// A short-circuit descriptor and the data needed to verify reads from it.
#[derive(Debug)]
struct Loan {
    file: Arc<dyn DiskFile>,
    reply: pb::LendCopyReply,
    until: Duration,
}

/// Reads in progress: the server and the start time of each.
#[derive(Debug, Default)]
struct UnderWay(Vec<(ServerId, Duration)>);

impl UnderWay {
    /// Registers a read if one more is allowed. The caller must end it with the same arguments.
    fn begin(&mut self, server: ServerId, now: Duration) -> bool {
        let is_late = |(other, since): &(ServerId, Duration)| *other == server && now >= *since + LATE;
        let may = self.0.len() < AT_ONCE_MAX && !self.0.iter().any(is_late);
        if may {
            self.0.push((server, now));
        }
        may
    }

    /// Whether the concurrency limit is reached and no read is overdue.
    fn is_busy(&self, now: Duration) -> bool {
        self.0.len() >= AT_ONCE_MAX && self.0.iter().all(|(_, since)| now < *since + LATE)
    }

    fn end(&mut self, server: ServerId, begun: Duration) {
        if let Some(at) = self.0.iter().position(|one| *one == (server, begun)) {
            self.0.swap_remove(at);
        }
    }
}

/// Short-circuit state for the copies on this machine.
#[derive(Debug)]
pub(super) struct LocalCopies {
    under_way: Mutex<UnderWay>,
    /// Signalled when a read ends.
    ended: Signal,
    copies: Mutex<HashMap<Key, Copy>>,
    /// Remote servers, and when to try each again.
    far: Mutex<HashMap<ServerId, Duration>>,
    clock: Arc<dyn Clock>,
}

/// The path that a read takes.
enum Way {
    /// Read from the file, with or without the page cache.
    Local(Arc<Loan>),
    /// Request the descriptor first.
    Borrow,
    /// Read through the server.
    Remote,
}

impl LocalCopies {
    pub(super) fn new(clock: Arc<dyn Clock>) -> Self {
        Self {
            under_way: Mutex::default(),
            ended: Signal::default(),
            copies: Mutex::default(),
            far: Mutex::default(),
            clock,
        }
    }

    /// Reads from a copy's file; returns `None` if the read must go to its server. `borrow` requests that the
    /// descriptor be sent to a mailbox.
    pub(super) fn read(
        &self,
        source: &Source,
        ask: Ask,
        buffers: &Arc<BufferPool>,
        borrow: impl FnOnce(&pb::LendCopyRequest) -> Option<pb::LendCopyReply>,
    ) -> Option<PartAnswer> {
        let server = source.servers.get(ask.place)?.server;
        let part = Part::new(source.chunk.chunk, ask.index)?;
        let key = (server, part);
        let loan = match self.way(key, source, ask) {
            Way::Local(loan) => loan,
            Way::Borrow => self.borrow(key, source, ask, borrow)?,
            Way::Remote => return None,
        };
        // Another writer may have extended the copy.
        if ask.offset + ask.length > u64::from(loan.reply.copy_length) {
            return None;
        }
        let begun = self.begin(server, ask)?;
        let answer = self.read_loan(key, &loan, ask, buffers);
        lock(&self.under_way).end(server, begun);
        self.ended.notify_one();
        if answer.is_none() {
            self.give_up(key);
        }
        answer
    }

    /// Returns the start time of a short-circuit read, or `None` if it may not start. A long read waits for its turn
    /// while the disks respond, because the server would be no faster.
    fn begin(&self, server: ServerId, ask: Ask) -> Option<Duration> {
        let waits =
            |under_way: &mut UnderWay| ask.length >= SHORT && under_way.is_busy(self.clock.monotonic());
        let waited = self.ended.wait_timeout_while(lock(&self.under_way), LATE, waits);
        let now = self.clock.monotonic();
        waited.unwrap_or_else(PoisonError::into_inner).0.begin(server, now).then_some(now)
    }

    fn way(&self, key: Key, source: &Source, ask: Ask) -> Way {
        let now = self.clock.monotonic();
        // A copy may have lost this client's own writes, which only its server can detect. Long shard reads run in
        // parallel on their servers.
        let is_long_of_part = !key.1.is_whole() && ask.length >= SHORT;
        if source.intact || is_long_of_part || lock(&self.far).get(&key.0).is_some_and(|again| now < *again) {
            return Way::Remote;
        }
        let mut copies = lock(&self.copies);
        if copies.len() >= COPIES_MAX && !copies.contains_key(&key) {
            copies.retain(|_, copy| copy.loan.as_ref().is_some_and(|loan| now < loan.until));
            if copies.len() >= COPIES_MAX {
                copies.clear();
            }
        }
        let copy = copies.entry(key).or_default();
        let is_valid = |loan: &&Arc<Loan>| now < loan.until && source.accepts(loan.reply.version);
        if let Some(loan) = copy.loan.as_ref().filter(is_valid) {
            return Way::Local(Arc::clone(loan));
        }
        copy.loan = None;
        let (reads, since) = &mut copy.short_reads;
        if now >= *since + LENT_FOR {
            (*reads, *since) = (0, now);
        }
        *reads += 1;
        let is_worth_it = ask.length >= SHORT || *reads > SHORT_READS;
        if is_worth_it && now >= copy.not_before { Way::Borrow } else { Way::Remote }
    }

    fn borrow(
        &self,
        key: Key,
        source: &Source,
        ask: Ask,
        borrow: impl FnOnce(&pb::LendCopyRequest) -> Option<pb::LendCopyReply>,
    ) -> Option<Arc<Loan>> {
        let asked = self.clock.monotonic();
        let mailbox = Mailbox::open().ok()?;
        let reply = borrow(&pb::LendCopyRequest {
            token: source.chunk.token.clone(),
            chunk: source.chunk.chunk.raw(),
            version: source.chunk.version.raw(),
            part: ask.index.into(),
            whole: ask.whole,
            mailbox: mailbox.name().to_vec().into(),
        });
        // An earlier release passes a descriptor for a shard of any newer layout.
        let Some(reply) = reply.filter(|reply| !reply.lent || source.accepts(reply.version)) else {
            self.give_up(key);
            return None;
        };
        let Some(file) = mailbox.take().ok().filter(|_| reply.lent) else {
            lock(&self.far).insert(key.0, asked + AGAIN);
            return None;
        };
        let loan = Arc::new(Loan { file: FsDisk::opened(file), reply, until: asked + LENT_FOR });
        lock(&self.copies).entry(key).or_default().loan = Some(Arc::clone(&loan));
        Some(loan)
    }

    /// Reads and verifies whole blocks. Returns `None` on a read error or checksum mismatch.
    fn read_loan(&self, key: Key, loan: &Loan, ask: Ask, buffers: &Arc<BufferPool>) -> Option<PartAnswer> {
        let copy_length = u64::from(loan.reply.copy_length);
        let start = ask.offset / BLOCK_SIZE * BLOCK_SIZE;
        let end = (ask.offset + ask.length).next_multiple_of(BLOCK_SIZE).min(copy_length);
        let length = end - start;
        let mut buffer = buffers.lend(usize::try_from(length).ok()?);
        let is_long = PastCache::is_for(length, key.1.is_whole()) || end == copy_length;
        let past_cache = is_long && !loan.file.is_cached(start, length) && {
            let now = self.clock.monotonic();
            lock(&self.copies).get_mut(&key).is_some_and(|copy| copy.past_cache.admit(now, start, length))
        };
        waits::begin();
        let read = match past_cache {
            true => loan.file.read_bulk_at(&mut buffer, start),
            false => loan.file.read_exact_at(&mut buffer, start),
        };
        read.ok()?;
        let first = usize::try_from(start / BLOCK_SIZE).ok()?;
        let checksums = loan.reply.checksums.get(first..).unwrap_or_default();
        let payload = (start, Bytes::from_owner(buffer));
        let range = (ask.offset, ask.length);
        match PartAnswer::verified(key.1, payload, checksums, copy_length, range) {
            PartAnswer::Bytes { damaged, .. } if !damaged.is_empty() => None,
            answer => Some(answer),
        }
    }

    /// Closes expired descriptors: a deleted copy occupies disk space while one is open.
    pub(super) fn give_back(&self) {
        let now = self.clock.monotonic();
        lock(&self.copies).retain(|_, copy| copy.loan.as_ref().is_none_or(|loan| now < loan.until));
    }

    /// Routes reads of the copy through its server for a while.
    fn give_up(&self, key: Key) {
        let now = self.clock.monotonic();
        let mut copies = lock(&self.copies);
        let copy = copies.entry(key).or_default();
        (copy.loan, copy.not_before) = (None, now + AGAIN_FOR_COPY);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_that_hangs_holds_some_threads_and_never_all() {
        let (mut under_way, at) = (UnderWay::default(), Duration::from_millis);
        let [hangs, works] = [1, 2].map(ServerId::from_raw);
        assert!(under_way.begin(hangs, at(0)) && under_way.begin(hangs, at(50)));
        assert!(!under_way.begin(hangs, at(100)), "the first one has waited for long");
        for _ in 2..AT_ONCE_MAX {
            assert!(under_way.begin(works, at(100)));
        }
        assert!(!under_way.begin(works, at(101)), "as many as may");
        assert!(
            under_way.is_busy(at(99)) && !under_way.is_busy(at(101)),
            "nobody waits behind one that is late"
        );
        under_way.end(works, at(100));
        assert!(under_way.begin(works, at(102)));
        for begun in [at(0), at(50)] {
            under_way.end(hangs, begun);
        }
        assert!(under_way.begin(hangs, at(200)));
    }
}
