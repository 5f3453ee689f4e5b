//! The requests in progress: where each one runs, what it waits for, and when it is cancelled. Pure.
//!
//! To *cancel* a request is to raise its token, which ends its handler's waits. A request is *abandoned* once its reply
//! has been taken away to send the kernel an error, although its handler may still be running.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use mooseng_types::{CellId, InodeId};

use super::request::{Kind, Phase, Request};
use crate::common::interrupt::Interrupt;

/// A request that has run for this long is stalled, and no longer counts towards the concurrency limit.
const STALLED: Duration = Duration::from_millis(10);
/// An interrupted request may run until it is this old, so that calls on a working cluster complete.
pub(super) const GRACE: Duration = Duration::from_millis(600);
/// The grace period of a close that follows a cancelled request of the same thread. A killed process closes its files
/// one by one.
const EXIT_GRACE: Duration = Duration::from_millis(20);
/// How long after a cancelled request [`EXIT_GRACE`] applies.
const EXIT_WINDOW: Duration = Duration::from_secs(1);
/// How long a cancelled change has to report its real outcome before it is abandoned.
pub(super) const UNWIND: Duration = Duration::from_millis(200);
/// Kernel read-ahead fails after this long, plus the link's allowance. The kernel then reads each page that a program needs
/// with a request of its own, which can be interrupted and takes no place in the background queue.
pub(super) const READ_AHEAD_TIMEOUT: Duration = Duration::from_secs(1);
/// How often `/proc` is read for one request.
const INSPECT_INTERVAL: Duration = Duration::from_millis(200);
/// Cancelled threads, and failed read-ahead ranges, that are remembered.
const HISTORY_MAX: usize = 4096;
/// Requests that may be handed to workers, running or queued.
const OFFLOADED_MAX: usize = 16_384;
/// Bytes of names and data that those requests may hold.
const OFFLOADED_BYTES_MAX: usize = 512 << 20;

/// Where a request runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Place {
    /// On the thread that read it.
    Reader,
    /// On a worker, with a copy of this many bytes.
    Worker(usize),
}

/// The condition on the calling thread for cancelling a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Condition {
    Always,
    /// It has a signal that ends waits on this mount.
    Signalled,
    /// An error would turn a page fault into `SIGBUS`.
    KilledOrNotFaulting,
    Killed,
}

/// Identifies a request in the table. Slots are reused; serial numbers are not.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Key {
    slot: usize,
    pub(super) serial: u64,
}

#[derive(Debug)]
struct Entry<R> {
    request: Request,
    serial: u64,
    received: Duration,
    /// Where it runs, and since when.
    admitted: Option<(Place, Duration)>,
    /// `None` once the handler has taken it, or the request is abandoned.
    reply: Option<R>,
    token: Interrupt,
    /// When the kernel's interrupt takes effect. `None` if the request has not been interrupted.
    deadline: Option<Duration>,
    /// When the token was raised.
    cancelled: Option<Duration>,
    /// When the thread was last inspected in `/proc`, or else when the request arrived. `None` after an interrupt,
    /// until the first inspection.
    inspected: Option<Duration>,
    /// The handler no longer waits, and is building its reply.
    is_committed: bool,
    /// It has had to wait for a rate limit.
    is_throttled: bool,
    /// The kernel has had an error for it, but its handler is still running.
    is_abandoned: bool,
}

/// The requests, each with its reply `R`.
#[derive(Debug)]
pub(super) struct Table<R> {
    slots: Vec<Option<Entry<R>>>,
    /// Free slots, each with an unraised token: the usual request allocates nothing.
    free: Vec<(usize, Interrupt)>,
    concurrency: usize,
    on_readers: usize,
    offloaded: usize,
    offloaded_bytes: usize,
    abandoned: usize,
    /// The number of requests so far, which is also the serial number of the latest.
    received: u64,
    write_backs: u64,
    phase: Phase,
    /// The threads whose requests were cancelled lately, and when.
    cancelled_threads: VecDeque<(u32, Duration)>,
    /// The ranges whose read-ahead was cancelled lately.
    failed_ranges: VecDeque<(InodeId, Range<u64>)>,
    /// How much longer read-ahead may take, because the mount's link is slow.
    pub(super) link_allowance: Duration,
}

impl<R> Entry<R> {
    fn is_cancellable(&self) -> bool {
        self.reply.is_some() && !self.is_committed
    }
}

impl<R> Table<R> {
    /// At most `concurrency` requests run on readers. The mount has one more reader, which is therefore never blocked.
    pub(super) fn new(concurrency: usize) -> Self {
        Self {
            slots: Vec::new(),
            free: Vec::new(),
            concurrency,
            on_readers: 0,
            offloaded: 0,
            offloaded_bytes: 0,
            abandoned: 0,
            received: 0,
            write_backs: 0,
            phase: Phase::Serving,
            cancelled_threads: VecDeque::new(),
            failed_ranges: VecDeque::new(),
            link_allowance: Duration::ZERO,
        }
    }

    fn entries(&self) -> impl Iterator<Item = (Key, &Entry<R>)> {
        let used = self.slots.iter().enumerate().filter_map(|(slot, entry)| Some((slot, entry.as_ref()?)));
        used.map(|(slot, entry)| (Key { slot, serial: entry.serial }, entry))
    }

    fn entry(&mut self, key: Key) -> Option<&mut Entry<R>> {
        self.slots.get_mut(key.slot)?.as_mut().filter(|entry| entry.serial == key.serial)
    }

    /// Records a request and returns its token.
    pub(super) fn insert(&mut self, request: Request, reply: R, now: Duration) -> (Key, Interrupt) {
        let (slot, token) = self.free.pop().unwrap_or_else(|| {
            self.slots.push(None);
            (self.slots.len() - 1, Interrupt::default())
        });
        self.received += 1;
        self.write_backs += u64::from(request.kind == Kind::WriteBack);
        self.slots[slot] = Some(Entry {
            request,
            serial: self.received,
            received: now,
            admitted: None,
            reply: Some(reply),
            token: token.clone(),
            deadline: None,
            cancelled: None,
            inspected: Some(now),
            is_committed: false,
            is_throttled: false,
            is_abandoned: false,
        });
        (Key { slot, serial: self.received }, token)
    }

    /// Decides where a request with `bytes` of arguments runs, or until when it waits for another request to end.
    ///
    /// Workers stand in for stalled requests only, so a busy mount does not open ever more connections.
    pub(super) fn admit(&mut self, key: Key, bytes: usize, now: Duration) -> Result<Place, Duration> {
        let is_full = self.offloaded >= OFFLOADED_MAX || self.offloaded_bytes + bytes > OFFLOADED_BYTES_MAX;
        // When the workers can take no more, the request runs on its reader even beyond `concurrency`.
        let place = if self.on_readers < self.concurrency || is_full {
            self.on_readers += 1;
            Place::Reader
        } else {
            // The times at which the requests that are not stalled yet will be.
            let stalls = || {
                let admitted = self.entries().filter_map(|(_, entry)| entry.admitted);
                admitted.map(|(_, since)| since + STALLED).filter(|time| *time > now)
            };
            if stalls().count() >= self.concurrency {
                return Err(stalls().min().unwrap_or(now));
            }
            self.offloaded += 1;
            self.offloaded_bytes += bytes;
            Place::Worker(bytes)
        };
        if let Some(entry) = self.entry(key) {
            entry.admitted = Some((place, now));
        }
        Ok(place)
    }

    /// Removes a request whose handler has returned. Returns the reply if it is unsent.
    pub(super) fn remove(&mut self, key: Key) -> Option<R> {
        // The slot may be empty, or have been reused for a later request.
        self.entry(key)?;
        let entry = self.slots[key.slot].take()?;
        match entry.admitted {
            Some((Place::Reader, _)) => self.on_readers -= 1,
            Some((Place::Worker(bytes), _)) => {
                self.offloaded -= 1;
                self.offloaded_bytes -= bytes;
            }
            None => {}
        }
        self.abandoned -= usize::from(entry.is_abandoned);
        let token = if entry.cancelled.is_some() { Interrupt::default() } else { entry.token };
        self.free.push((key.slot, token));
        entry.reply
    }

    /// The reply; `None` if the request is abandoned.
    pub(super) fn take_reply(&mut self, key: Key) -> Option<R> {
        self.entry(key)?.reply.take()
    }

    /// The reply, to be filled. With `commit` the request can no longer be abandoned.
    pub(super) fn reply_mut(&mut self, key: Key, commit: bool) -> Option<&mut R> {
        let entry = self.entry(key)?;
        entry.is_committed |= commit;
        entry.reply.as_mut()
    }

    /// Whether an abandoned request on one of the same objects can still have an effect. The kernel has released its
    /// locks, so only waiting keeps a late truncate or unlink from undoing what a program does next.
    pub(super) fn is_blocked(&self, key: Key) -> bool {
        if self.abandoned == 0 {
            return false;
        }
        let Some(Some(own)) = self.slots.get(key.slot) else { return false };
        // An abandoned sync may still take an error that the next one must report.
        let conflicts = |other: &Kind| match other {
            Kind::Change | Kind::WriteBack => true,
            Kind::Flush | Kind::Sync => matches!(own.request.kind, Kind::Flush | Kind::Sync | Kind::Release),
            _ => false,
        };
        self.entries().any(|(_, other)| {
            other.is_abandoned
                && other.serial < key.serial
                && conflicts(&other.request.kind)
                && other.request.objects.iter().any(|object| own.request.objects.contains(object))
        })
    }

    /// Records the kernel's interrupt of request `id`. Returns `false` if that request is not recorded.
    pub(super) fn interrupt(&mut self, id: u64) -> bool {
        let is_target = |entry: &&mut Entry<R>| entry.request.id == id && !entry.is_abandoned;
        let Some(entry) = self.slots.iter_mut().flatten().find(is_target) else { return false };
        let follows_cancellation = |(thread, at): &(u32, Duration)| {
            *thread == entry.request.thread && entry.received < *at + EXIT_WINDOW
        };
        let is_exiting =
            entry.request.kind == Kind::Flush && self.cancelled_threads.iter().any(follows_cancellation);
        entry.deadline = Some(entry.received + if is_exiting { EXIT_GRACE } else { GRACE });
        // The first inspection is due at the deadline, however short that is.
        entry.inspected = None;
        true
    }

    /// Interrupts all requests but those of the kernel itself, whose failure would lose data.
    pub(super) fn interrupt_programs(&mut self) {
        for entry in self.slots.iter_mut().flatten() {
            if !matches!(entry.request.kind, Kind::WriteBack | Kind::Release) {
                entry.deadline.get_or_insert(entry.received + GRACE);
            }
        }
    }

    /// Whether an interrupt awaits its first inspection, or a cancelled change its end.
    pub(super) fn has_interrupts(&self) -> bool {
        let is_urgent = |entry: &Entry<R>| entry.inspected.is_none() || entry.cancelled.is_some();
        self.entries().any(|(_, entry)| is_urgent(entry) && entry.is_cancellable())
    }

    /// Returns the requests to cancel now if their thread meets the condition.
    pub(super) fn due(&mut self, now: Duration) -> Vec<(Key, u32, Condition)> {
        let mut due = Vec::new();
        for (slot, entry) in self.slots.iter_mut().enumerate() {
            let Some(entry) = entry.as_mut().filter(|entry| entry.is_cancellable()) else { continue };
            let condition = condition(entry, &self.failed_ranges, self.link_allowance, now);
            let Some(condition) = condition else { continue };
            if condition != Condition::Always {
                if entry.inspected.is_some_and(|last| now < last + INSPECT_INTERVAL) {
                    continue;
                }
                entry.inspected = Some(now);
            }
            due.push((Key { slot, serial: entry.serial }, entry.request.thread, condition));
        }
        due
    }

    /// Raises a request's token. Returns the reply once the request is abandoned: at once, or after [`UNWIND`] for a
    /// change.
    pub(super) fn cancel(&mut self, key: Key, now: Duration) -> Option<R> {
        let entry = self.entry(key).filter(|entry| entry.is_cancellable())?;
        entry.token.raise();
        let is_first = entry.cancelled.is_none();
        let cancelled = *entry.cancelled.get_or_insert(now);
        let Request { thread, kind, objects, .. } = entry.request.clone();
        match &kind {
            // Without a deadline there was no interrupt, so this is read-ahead that has been given up.
            Kind::ReadPages(range) if entry.deadline.is_none() => {
                remember(&mut self.failed_ranges, (objects[0], range.clone()));
            }
            _ if is_first && thread != 0 => remember(&mut self.cancelled_threads, (thread, now)),
            _ => {}
        }
        if kind == Kind::Change && now < cancelled + UNWIND { None } else { self.abandon(key, now) }
    }

    /// Like [`Table::cancel`], but only for read-ahead.
    pub(super) fn cancel_read_ahead(&mut self, key: Key, now: Duration) -> Option<R> {
        let entry = self.slots.get(key.slot)?.as_ref().filter(|entry| entry.serial == key.serial)?;
        let Kind::ReadPages(range) = &entry.request.kind else { return None };
        if entry.deadline.is_some() || is_repeated(&self.failed_ranges, entry.request.objects[0], range) {
            return None;
        }
        self.cancel(key, now)
    }

    fn abandon(&mut self, key: Key, now: Duration) -> Option<R> {
        let entry = self.entry(key).filter(|entry| entry.is_cancellable())?;
        entry.token.raise();
        entry.cancelled.get_or_insert(now);
        entry.is_abandoned = true;
        let reply = entry.reply.take();
        self.abandoned += 1;
        reply
    }

    pub(super) fn phase(&self) -> Phase {
        self.phase
    }

    /// Enters a later phase. Returns the requests that are abandoned because of it.
    pub(super) fn enter(&mut self, phase: Phase, now: Duration) -> Vec<(Key, R)> {
        self.phase = self.phase.max(phase);
        // A change that has begun may finish while the mount is read-only.
        let is_over = |entry: &Entry<R>| phase > Phase::ReadOnly && !phase.serves(&entry.request.kind);
        let over: Vec<Key> = self.entries().filter(|(_, entry)| is_over(entry)).map(|(key, _)| key).collect();
        over.into_iter().filter_map(|key| Some((key, self.abandon(key, now)?))).collect()
    }

    /// When the oldest unanswered read into this file's pages, among the first `received` requests, counts as stalled.
    pub(super) fn read_stalls_at(&self, inode: InodeId, received: u64) -> Option<Duration> {
        // A taken reply counts until it is sent, because a drop in between would make the kernel ignore its length.
        let reads = self.entries().filter(|(key, entry)| {
            entry.request.pages_of(inode).is_some() && !entry.is_abandoned && key.serial <= received
        });
        reads.map(|(_, entry)| entry.received + GRACE).min()
    }

    /// Whether one of the first `received` requests reads this file's pages before `offset`, and is still to be answered.
    pub(super) fn has_read_before(&self, inode: InodeId, offset: u64, received: u64) -> bool {
        self.entries().any(|(key, entry)| {
            let is_before = entry.request.pages_of(inode).is_some_and(|pages| pages.start < offset);
            is_before && !entry.is_abandoned && key.serial <= received
        })
    }

    /// Requests received so far.
    pub(super) fn received(&self) -> u64 {
        self.received
    }

    /// Requests in progress.
    pub(super) fn in_progress(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    /// Records that a request waits for a rate limit.
    pub(super) fn note_throttled(&mut self, key: Key) {
        if let Some(entry) = self.entry(key) {
            entry.is_throttled = true;
        }
    }

    /// Requests in progress that a sync of `cell`, or of all cells, counts: those that may be in the kernel's background
    /// queue, and the cell's others unless they wait for a rate limit.
    pub(super) fn in_progress_for(&self, cell: Option<CellId>) -> usize {
        let counts = |entry: &Entry<R>| {
            let request = &entry.request;
            let is_background =
                request.is_direct || matches!(request.kind, Kind::ReadPages(_) | Kind::WriteBack);
            is_background || (!entry.is_throttled && cell.is_none_or(|cell| request.cell() == cell))
        };
        self.entries().filter(|(_, entry)| counts(entry)).count()
    }

    /// Write-back requests received so far.
    pub(super) fn write_backs(&self) -> u64 {
        self.write_backs
    }

    /// Whether a write-back request among the first `received` is still in progress, in `cell` if it is given.
    pub(super) fn has_write_back_among(&self, received: u64, cell: Option<CellId>) -> bool {
        let is_write_back = |request: &Request| {
            request.kind == Kind::WriteBack && cell.is_none_or(|cell| cell == request.cell())
        };
        self.entries().any(|(key, entry)| key.serial <= received && is_write_back(&entry.request))
    }
}

/// Returns the condition under which a request is to be cancelled now, or `None` if it must go on.
fn condition<R>(
    entry: &Entry<R>,
    failed: &VecDeque<(InodeId, Range<u64>)>,
    link_allowance: Duration,
    now: Duration,
) -> Option<Condition> {
    let Request { kind, objects, is_direct, .. } = &entry.request;
    let age = now.saturating_sub(entry.received);
    if entry.cancelled.is_some() {
        return Some(Condition::Always);
    }
    match (entry.deadline, kind) {
        (Some(deadline), _) if now < deadline => None,
        (Some(_), Kind::ReadPage(_) | Kind::ReadPages(_)) => Some(Condition::KilledOrNotFaulting),
        (Some(_), _) => Some(Condition::Signalled),
        (None, Kind::ReadPages(range)) if age >= READ_AHEAD_TIMEOUT + link_allowance => {
            (!is_repeated(failed, objects[0], range)).then_some(Condition::Always)
        }
        // The kernel sends no interrupt for direct I/O, nor for a close by a dying process that has taken its signal
        // already. Only `/proc` shows that such a caller was killed.
        (None, _) => ((*is_direct || *kind == Kind::Flush) && age >= GRACE).then_some(Condition::Killed),
    }
}

/// Whether a read lies within a range whose read-ahead was cancelled. A kernel with large folios repeats such a read
/// with several pages, and reports a second failure to the program, so the repetition must not time out.
fn is_repeated(failed: &VecDeque<(InodeId, Range<u64>)>, file: InodeId, range: &Range<u64>) -> bool {
    failed
        .iter()
        .any(|(inode, failed)| *inode == file && failed.start <= range.start && range.end <= failed.end)
}

fn remember<T>(history: &mut VecDeque<T>, item: T) {
    if history.len() >= HISTORY_MAX {
        history.pop_front();
    }
    history.push_back(item);
}

#[cfg(test)]
mod tests;
