//! The log's writer thread: takes all queued work, makes it durable with one sync, and reports progress.
//!
//! A caller with a single batch may write it directly while the thread is idle and the disk is fast, which saves the
//! round trip to the thread.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

use mooseng_env::{Clock, Threads};
use mooseng_types::CellId;
use mooseng_types::metrics::Histogram;
use parking_lot::{Mutex, MutexGuard};

use super::segments::{Holder, Segments};
use crate::raft::{HardState, Persist};

/// The queue length. The core submits one item per turn of its loop, and a turn takes a round trip.
const QUEUE_MAX: usize = 4096;
/// A disk is fast if none of the last few batches took longer than this.
const QUICK: Duration = Duration::from_millis(1);
const QUICK_BATCHES: u32 = 8;

/// A work item for a group. Items are processed in order.
pub enum Work {
    /// Make this batch durable.
    Append(Persist),
    /// Switch to a snapshot's store, then persist this batch, which restarts the log after the snapshot.
    Install(Box<dyn FnOnce() -> io::Result<()> + Send>, Persist),
    /// Entries up to here are not needed any more.
    Purge {
        /// The last entry to purge.
        index: u64,
        /// Its term.
        term: u64,
    },
    /// Empty the log of a group that has stopped.
    Reset {
        /// Whether its term and vote are dropped too.
        is_final: bool,
        /// Called once the reset is durable, and the group's earlier batches have been reported.
        done: Box<dyn FnOnce() + Send>,
    },
}

/// A progress report of the writer.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Written {
    /// The number of the last durable batch of each group that had some.
    pub batches: BTreeMap<CellId, u64>,
    /// Groups that must release the log up to an entry, because the log is too large.
    pub holders: Vec<Holder>,
}

impl std::fmt::Debug for Work {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Append(batch) => f.debug_tuple("Append").field(batch).finish(),
            Self::Install(_, batch) => f.debug_tuple("Install").field(batch).finish_non_exhaustive(),
            Self::Purge { index, term } => f.debug_tuple("Purge").field(index).field(term).finish(),
            Self::Reset { is_final, .. } => f.debug_tuple("Reset").field(is_final).finish_non_exhaustive(),
        }
    }
}

/// A handle to the writer. Dropping it stops the thread once all work is done.
#[derive(Debug)]
pub struct LogWriter {
    queue: SyncSender<(CellId, Work)>,
    log: Arc<Log>,
}

/// The log, shared by the writer thread and direct writers.
#[derive(Debug)]
pub struct Log {
    segments: Mutex<Segments>,
    /// The limit on full segments, exceeded only until the groups release the oldest.
    full_max: usize,
    clock: Arc<dyn Clock>,
    /// The number of unfinished items submitted to the thread.
    waiting: AtomicUsize,
    /// The number of batches since the last slow one.
    quick: AtomicU32,
    latency: Arc<Histogram>,
}

impl LogWriter {
    /// Starts the thread, which calls `done` to report what is durable. It waits while the disk is full; any other
    /// disk error aborts the process. More than `full_max` full segments are kept only until the groups release the
    /// oldest.
    pub fn start(
        threads: &Threads,
        (mut segments, full_max): (Segments, usize),
        clock: Arc<dyn Clock>,
        done: impl Fn(Written) + Send + 'static,
    ) -> io::Result<Self> {
        segments.waits_for_space = true;
        let (queue, work) = sync_channel(QUEUE_MAX);
        let waiting = AtomicUsize::new(0);
        let quick = AtomicU32::new(0);
        let log = Arc::new(Log {
            segments: Mutex::new(segments),
            full_max,
            clock,
            waiting,
            quick,
            latency: Arc::default(),
        });
        let to_write = Arc::clone(&log);
        threads.spawn("log-writer", move || or_stop(to_write.write_until_closed(&work, done)))?;
        Ok(Self { queue, log })
    }

    /// Returns the log, for writes that bypass the thread.
    #[must_use]
    pub fn log(&self) -> Arc<Log> {
        Arc::clone(&self.log)
    }

    /// Returns the latency of appends, including their sync.
    #[must_use]
    pub fn latency(&self) -> Arc<Histogram> {
        Arc::clone(&self.log.latency)
    }

    /// Submits work for a group. Blocks while the queue is full.
    pub fn submit(&self, cell: CellId, work: Work) {
        self.log.waiting.fetch_add(1, Ordering::AcqRel);
        // The thread ends only with the process or when this handle is gone.
        drop(self.queue.send((cell, work)));
    }
}

/// Aborts on an error. The disk's content is unknown after a failed sync, and a retry would only hide that.
fn or_stop<T>(done: io::Result<T>) -> T {
    done.unwrap_or_else(|error| {
        tracing::error!(%error, "failed to write the log; aborting, so that no unwritten entry is acknowledged");
        std::process::abort()
    })
}

/// Exclusive access to the log for writing a single batch directly.
#[derive(Debug)]
pub struct DirectWriter<'a> {
    log: &'a Log,
    segments: MutexGuard<'a, Segments>,
}

impl DirectWriter<'_> {
    /// Makes a group's batch durable. A disk error aborts the process.
    #[must_use]
    pub fn append(mut self, cell: CellId, batch: Persist) -> Written {
        let batches = BTreeMap::from([(cell, batch.number)]);
        or_stop(self.log.append(&mut self.segments, &[(cell, batch)]));
        Written { batches, holders: self.segments.holders(self.log.full_max) }
    }
}

impl Log {
    /// Returns a group's last durable hard state. Waits for a write in progress.
    #[must_use]
    pub fn hard_state(&self, cell: CellId) -> HardState {
        self.segments.lock().hard_state(cell)
    }

    /// Returns direct access to the log if the thread is idle and the disk is fast. Only the thread that submits work
    /// may call this.
    #[must_use]
    pub fn direct_writer(&self) -> Option<DirectWriter<'_>> {
        let is_idle_and_quick =
            self.waiting.load(Ordering::Acquire) == 0 && self.quick.load(Ordering::Relaxed) >= QUICK_BATCHES;
        if !is_idle_and_quick {
            return None;
        }
        let segments = self.segments.try_lock()?;
        // Only the writer thread prepares spare segments, a step after each batch. It gets the batches until a
        // spare is ready, or the disk has no space for one.
        segments.is_prepared().then_some(DirectWriter { log: self, segments })
    }

    fn append(&self, segments: &mut Segments, batches: &[(CellId, Persist)]) -> io::Result<()> {
        let begun = self.clock.monotonic();
        segments.append(batches)?;
        let took = self.clock.monotonic().saturating_sub(begun);
        self.latency.record(took);
        let quick_in_a_row =
            if took <= QUICK { self.quick.load(Ordering::Relaxed).saturating_add(1) } else { 0 };
        self.quick.store(quick_in_a_row, Ordering::Relaxed);
        Ok(())
    }

    fn write_until_closed(&self, work: &Receiver<(CellId, Work)>, done: impl Fn(Written)) -> io::Result<()> {
        let mut batches = Vec::new();
        let mut purge = BTreeMap::new();
        let mut resets = Vec::new();
        while let Ok(first) = work.recv() {
            let mut segments = self.segments.lock();
            let mut written = Written::default();
            let mut taken = 0;
            for (cell, item) in std::iter::once(first).chain(work.try_iter()) {
                taken += 1;
                match item {
                    Work::Append(batch) => {
                        written.batches.insert(cell, batch.number);
                        batches.push((cell, batch));
                    }
                    Work::Install(switch_store, batch) => {
                        self.append(&mut segments, &batches)?;
                        batches.clear();
                        switch_store()?;
                        written.batches.insert(cell, batch.number);
                        batches.push((cell, batch));
                    }
                    Work::Purge { index, term } => drop(purge.insert(cell, (index, term))),
                    Work::Reset { is_final, done } => resets.push((cell, is_final, done)),
                }
            }
            if !batches.is_empty() {
                self.append(&mut segments, &batches)?;
                batches.clear();
                written.holders = segments.holders(self.full_max);
                done(written);
                segments.prepare()?;
            }
            for (cell, (index, term)) in std::mem::take(&mut purge) {
                segments.purge(cell, index, term)?;
            }
            // A group submits nothing after a reset until it is done, so the order is kept.
            for (cell, is_final, done) in resets.drain(..) {
                segments.reset(cell, is_final)?;
                done();
            }
            drop(segments);
            self.waiting.fetch_sub(taken, Ordering::AcqRel);
        }
        Ok(())
    }
}
