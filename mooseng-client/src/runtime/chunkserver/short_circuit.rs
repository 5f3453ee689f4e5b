//! Short-circuit reads: local copies are read through a file descriptor passed by their chunkserver. All data is
//! checksummed as on the network path. A mismatch means a concurrent write or corruption, and the read falls back to
//! the server.
//!
//! A descriptor is valid only briefly, because another file may replace the copy.
//!
//! A read from a hung disk cannot be cancelled. Concurrent short-circuit reads are therefore limited, and none starts
//! on a server where another is overdue. Other reads go to the server, on a path that handles unresponsive servers.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mooseng_env::disk::{CacheBypass, FsDisk};
use mooseng_env::fd_passing::Mailbox;
use mooseng_env::{BufferPool, Clock, Condvar, DiskFile, waits};
use mooseng_protocol::pb;
use mooseng_types::{BLOCK_SIZE, ReplicaId, ServerId};
use parking_lot::Mutex;

use crate::pure::eviction::EvictionFilter;
use crate::pure::file::{ReadReply, ReadRequest, Source};

/// How long a short-circuit descriptor is valid.
const DESCRIPTOR_TTL: Duration = Duration::from_secs(1);
/// Retry delays for a remote server or a packed copy, and for a copy whose descriptor was refused.
const RETRY_AFTER: Duration = Duration::from_secs(60);
const RETRY_REFUSED_AFTER: Duration = Duration::from_secs(1);
/// A single short read does not justify a descriptor; this many reads of one copy within [`DESCRIPTOR_TTL`] do.
const SHORT: u64 = 128 << 10;
const SHORT_READS: u32 = 3;
/// Maximum number of cached copies, each with up to two open files.
const COPIES_MAX: usize = 128;

/// Maximum number of concurrent short-circuit reads; lower than the number of threads.
const AT_ONCE_MAX: usize = 6;
/// If a read takes longer than this, further reads from that disk go through its server.
const LATE: Duration = Duration::from_millis(100);

/// Identifies a copy or shard on a server.
type Key = (ServerId, ReplicaId);

/// Cached state of a copy.
#[derive(Debug, Default)]
struct Copy {
    /// The number of short reads, and when counting began.
    short_reads: (u32, Duration),
    descriptor: Option<Arc<Descriptor>>,
    /// No descriptor is requested before this time.
    not_before: Duration,
    past_cache: CacheBypass,
}

/// A short-circuit descriptor and the data needed to verify reads from it.
#[derive(Debug)]
struct Descriptor {
    file: Arc<dyn DiskFile>,
    reply: pb::LendCopyReply,
    until: Duration,
}

/// Reads in progress: the server and the start time of each.
#[derive(Debug, Default)]
struct ReadsInFlight(Vec<(ServerId, Duration)>);

impl ReadsInFlight {
    /// Registers a read if one more is allowed. The caller must end it with the same arguments.
    fn begin(&mut self, server: ServerId, now: Duration) -> bool {
        let is_late = |(other, since): &(ServerId, Duration)| *other == server && now >= *since + LATE;
        let is_allowed = self.0.len() < AT_ONCE_MAX && !self.0.iter().any(is_late);
        if is_allowed {
            self.0.push((server, now));
        }
        is_allowed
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
pub(crate) struct LocalCopies {
    in_flight: Mutex<ReadsInFlight>,
    /// Signalled when a read ends.
    ended: Condvar,
    copies: Mutex<HashMap<Key, Copy>>,
    /// Remote servers, and when to try each again.
    remote: Mutex<HashMap<ServerId, Duration>>,
    clock: Arc<dyn Clock>,
}

/// The path that a read takes.
enum ReadPath {
    /// Read from the file, with or without the page cache.
    Local(Arc<Descriptor>),
    /// Request the descriptor first.
    RequestDescriptor,
    /// Read through the server.
    Remote,
}

impl LocalCopies {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Self {
        Self {
            in_flight: Mutex::default(),
            ended: Condvar::default(),
            copies: Mutex::default(),
            remote: Mutex::default(),
            clock,
        }
    }

    /// Reads from a copy's file; returns `None` if the read must go to its server. `request_descriptor` asks the
    /// server to send the descriptor to a mailbox, a local socket that receives it.
    pub(crate) fn read(
        &self,
        source: &Source,
        wanted: ReadRequest,
        buffers: &Arc<BufferPool>,
        request_descriptor: impl FnOnce(&pb::LendCopyRequest) -> Option<pb::LendCopyReply>,
    ) -> Option<ReadReply> {
        let server = source.servers.get(wanted.place)?.server;
        let replica = ReplicaId::new(source.chunk.chunk, wanted.index)?;
        let key = (server, replica);
        let descriptor = match self.read_path(key, source, wanted) {
            ReadPath::Local(descriptor) => descriptor,
            ReadPath::RequestDescriptor => {
                self.request_descriptor(key, source, wanted, request_descriptor)?
            }
            ReadPath::Remote => return None,
        };
        // Another writer may have extended the copy.
        if wanted.offset + wanted.length > u64::from(descriptor.reply.copy_length) {
            return None;
        }
        let begun = self.begin(server, wanted)?;
        let result = self.read_descriptor(key, &descriptor, wanted, buffers);
        self.in_flight.lock().end(server, begun);
        self.ended.notify_one();
        if result.is_none() {
            self.back_off(key);
        }
        result
    }

    /// Returns the start time of a short-circuit read, or `None` if it may not start. A long read waits for its turn
    /// while the disks respond, because the server would be no faster.
    fn begin(&self, server: ServerId, wanted: ReadRequest) -> Option<Duration> {
        let waits = |in_flight: &mut ReadsInFlight| {
            wanted.length >= SHORT && in_flight.is_busy(self.clock.monotonic())
        };
        let mut in_flight = self.in_flight.lock();
        self.ended.wait_while_for(&mut in_flight, waits, LATE);
        let now = self.clock.monotonic();
        in_flight.begin(server, now).then_some(now)
    }

    fn read_path(&self, key: Key, source: &Source, wanted: ReadRequest) -> ReadPath {
        let (server, replica) = key;
        let now = self.clock.monotonic();
        // With `intact`, the copy may have lost this client's own writes, which only its server can detect. Long shard
        // reads go to their servers too, because they run in parallel there.
        let is_long_shard_read = !replica.is_full_copy() && wanted.length >= SHORT;
        if source.intact
            || is_long_shard_read
            || self.remote.lock().get(&server).is_some_and(|retry_at| now < *retry_at)
        {
            return ReadPath::Remote;
        }
        let mut copies = self.copies.lock();
        if copies.len() >= COPIES_MAX && !copies.contains_key(&key) {
            copies
                .retain(|_, copy| copy.descriptor.as_ref().is_some_and(|descriptor| now < descriptor.until));
            if copies.len() >= COPIES_MAX {
                let mut filter = EvictionFilter::default();
                copies.retain(|_, _| filter.keeps());
            }
        }
        let copy = copies.entry(key).or_default();
        let is_valid = |descriptor: &&Arc<Descriptor>| {
            now < descriptor.until && source.accepts(descriptor.reply.version)
        };
        if let Some(descriptor) = copy.descriptor.as_ref().filter(is_valid) {
            return ReadPath::Local(Arc::clone(descriptor));
        }
        copy.descriptor = None;
        let (reads, since) = &mut copy.short_reads;
        if now >= *since + DESCRIPTOR_TTL {
            *reads = 0;
            *since = now;
        }
        *reads += 1;
        let is_worth_it = wanted.length >= SHORT || *reads > SHORT_READS;
        if is_worth_it && now >= copy.not_before { ReadPath::RequestDescriptor } else { ReadPath::Remote }
    }

    fn request_descriptor(
        &self,
        key: Key,
        source: &Source,
        wanted: ReadRequest,
        request_descriptor: impl FnOnce(&pb::LendCopyRequest) -> Option<pb::LendCopyReply>,
    ) -> Option<Arc<Descriptor>> {
        let (server, _) = key;
        let requested_at = self.clock.monotonic();
        let mailbox = Mailbox::open().ok()?;
        let reply = request_descriptor(&pb::LendCopyRequest {
            token: source.chunk.token.clone(),
            chunk: source.chunk.chunk.raw(),
            version: source.chunk.version.raw(),
            part: wanted.index.into(),
            whole: wanted.whole,
            mailbox: mailbox.name().to_vec().into(),
        });
        // An earlier release passes a descriptor for a shard of any newer layout.
        let Some(reply) = reply.filter(|reply| !reply.lent || source.accepts(reply.version)) else {
            self.back_off(key);
            return None;
        };
        if reply.packed {
            self.copies.lock().entry(key).or_default().not_before = requested_at + RETRY_AFTER;
            return None;
        }
        // A server that passes no descriptor is treated as being on another machine.
        let file = match mailbox.take(&reply.receipt) {
            Ok(file) if reply.lent => file,
            _ => {
                self.remote.lock().insert(server, requested_at + RETRY_AFTER);
                return None;
            }
        };
        let descriptor =
            Arc::new(Descriptor { file: FsDisk::opened(file), reply, until: requested_at + DESCRIPTOR_TTL });
        self.copies.lock().entry(key).or_default().descriptor = Some(Arc::clone(&descriptor));
        Some(descriptor)
    }

    /// Reads and verifies whole blocks. Returns `None` on a read error or checksum mismatch.
    fn read_descriptor(
        &self,
        key: Key,
        descriptor: &Descriptor,
        wanted: ReadRequest,
        buffers: &Arc<BufferPool>,
    ) -> Option<ReadReply> {
        let (_, replica) = key;
        let copy_length = u64::from(descriptor.reply.copy_length);
        let start = wanted.offset / BLOCK_SIZE * BLOCK_SIZE;
        let end = (wanted.offset + wanted.length).next_multiple_of(BLOCK_SIZE).min(copy_length);
        let length = end - start;
        let mut buffer = buffers.take_unbounded(usize::try_from(length).ok()?);
        let is_long = CacheBypass::applies_to(length, replica.is_full_copy()) || end == copy_length;
        // A long read of uncached data bypasses the page cache if `admit`, which also records the read, agrees.
        let past_cache = is_long && !descriptor.file.is_cached(start, length) && {
            let now = self.clock.monotonic();
            self.copies.lock().get_mut(&key).is_some_and(|copy| copy.past_cache.admit(now, start, length))
        };
        waits::begin();
        let read = match past_cache {
            true => descriptor.file.read_bulk_at(&mut buffer, start),
            false => descriptor.file.read_exact_at(&mut buffer, start),
        };
        read.ok()?;
        let first = usize::try_from(start / BLOCK_SIZE).ok()?;
        let checksums = descriptor.reply.checksums.get(first..).unwrap_or_default();
        let payload = (start, Bytes::from_owner(buffer));
        let range = (wanted.offset, wanted.length);
        match ReadReply::verified(replica, payload, checksums, copy_length, range) {
            ReadReply::Bytes { damaged, .. } if !damaged.is_empty() => None,
            result => Some(result),
        }
    }

    /// Closes expired descriptors: a deleted copy occupies disk space while one is open.
    pub(crate) fn release(&self) {
        let now = self.clock.monotonic();
        self.copies
            .lock()
            .retain(|_, copy| copy.descriptor.as_ref().is_none_or(|descriptor| now < descriptor.until));
    }

    /// Routes reads of the copy through its server for a while.
    fn back_off(&self, key: Key) {
        let now = self.clock.monotonic();
        let mut copies = self.copies.lock();
        let copy = copies.entry(key).or_default();
        copy.descriptor = None;
        copy.not_before = now + RETRY_REFUSED_AFTER;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hung_disk_cannot_block_all_threads() {
        let mut in_flight = ReadsInFlight::default();
        let at = Duration::from_millis;
        let [hangs, works] = [1, 2].map(ServerId::from_raw);
        assert!(in_flight.begin(hangs, at(0)) && in_flight.begin(hangs, at(50)));
        assert!(!in_flight.begin(hangs, at(100)), "the first read is overdue");
        for _ in 2..AT_ONCE_MAX {
            assert!(in_flight.begin(works, at(100)));
        }
        assert!(!in_flight.begin(works, at(101)), "the limit is reached");
        assert!(
            in_flight.is_busy(at(99)) && !in_flight.is_busy(at(101)),
            "no read waits behind an overdue one"
        );
        in_flight.end(works, at(100));
        assert!(in_flight.begin(works, at(102)));
        for begun in [at(0), at(50)] {
            in_flight.end(hangs, begun);
        }
        assert!(in_flight.begin(hangs, at(200)));
    }
}
