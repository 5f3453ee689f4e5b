//! The counters of one disk's I/O, and the file through which they are counted.

use std::io;
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use mooseng_env::DiskFile;
use mooseng_types::metrics::Counter;

use super::errors::{is_full, out_of_files};

/// What the slowest healthy hard disk needs for a call, and for each byte (10 MB/s).
const SEEK: Duration = Duration::from_millis(20);
const NANOS_PER_BYTE: u64 = 100;
/// A call that takes this long has met a busy disk or a slow one.
const LONG_CALL: Duration = Duration::from_millis(100);

/// Returns how long the slowest healthy hard disk needs for one call that moves `bytes`.
fn hard_disk_time(bytes: u64) -> Duration {
    SEEK + Duration::from_nanos(bytes.saturating_mul(NANOS_PER_BYTE))
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

/// A kind of call.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Operation {
    Read,
    Write,
    Sync,
    /// Opens, renames, removes or resizes a file.
    Metadata,
}

impl Operation {
    pub(crate) const ALL: [Self; 4] = [Self::Read, Self::Write, Self::Sync, Self::Metadata];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Sync => "sync",
            Self::Metadata => "metadata",
        }
    }
}

/// The counters of one disk since the server started.
#[derive(Debug, Default)]
pub(crate) struct Meter {
    pub(crate) read_bytes: Counter,
    pub(crate) written_bytes: Counter,
    /// Calls that the disk has failed.
    pub(crate) errors: Counter,
    /// Calls that have failed for lack of space or inodes.
    pub(crate) refusals: Counter,
    calls: [Counter; Operation::ALL.len()],
    call_micros: [Counter; Operation::ALL.len()],
    /// The part of the calls' time that a healthy hard disk would have needed too.
    work_micros: Counter,
    long_calls: Counter,
    /// The value of `long_calls` when the last latency probe (`latency.rs`) began.
    long_calls_probed: AtomicU64,
}

impl Meter {
    /// Returns the number of calls of one kind, and the sum of their durations.
    pub(crate) fn calls(&self, operation: Operation) -> (u64, Duration) {
        let time = Duration::from_micros(self.call_micros[operation as usize].get());
        (self.calls[operation as usize].get(), time)
    }

    /// Returns for how long the calls so far would have kept a healthy disk busy, at most.
    pub(crate) fn work(&self) -> Duration {
        Duration::from_micros(self.work_micros.get())
    }

    /// Whether a call has taken long since the last probe began.
    pub(super) fn is_strained(&self) -> bool {
        self.long_calls.get() > self.long_calls_probed.load(Ordering::Relaxed)
    }

    /// Runs a probe. The disk stays strained only if a call takes long meanwhile or later.
    pub(super) fn follow_up<T>(&self, probe: impl FnOnce() -> T) -> T {
        let long_calls = self.long_calls.get();
        let result = probe();
        self.long_calls_probed.store(long_calls, Ordering::Relaxed);
        result
    }

    /// Records the work of a read that the kernel or another process is about to make through a descriptor.
    pub(in crate::store) fn expect_read(&self, file: &dyn DiskFile, offset: u64, length: u64) {
        // Asking the page cache costs a system call, and the answer matters only while probes take long.
        if self.is_strained() && !file.is_cached(offset, length) {
            self.work_micros.add(micros(hard_disk_time(length)));
        }
    }

    /// Makes a call that moves no data, and records it.
    pub(super) fn measure<T>(
        &self,
        operation: Operation,
        call: impl FnOnce() -> io::Result<T>,
    ) -> io::Result<T> {
        self.measure_work(operation, SEEK, call)
    }

    /// Makes a call for which a healthy hard disk needs `expected`, and records it.
    fn measure_work<T>(
        &self,
        operation: Operation,
        expected: Duration,
        call: impl FnOnce() -> io::Result<T>,
    ) -> io::Result<T> {
        let began = Instant::now();
        let result = call();
        self.record(operation, expected, began.elapsed());
        if let Err(error) = &result {
            self.count_error(error);
        }
        result
    }

    fn record(&self, operation: Operation, expected: Duration, took: Duration) {
        self.calls[operation as usize].add(1);
        self.call_micros[operation as usize].add(micros(took));
        // A call that the page cache has served is fast, and is no work for the disk.
        self.work_micros.add(micros(expected.min(took)));
        if took >= LONG_CALL {
            self.long_calls.add(1);
        }
    }

    /// Counts an error, unless it concerns only one file or the process.
    pub(in crate::store) fn count_error(&self, error: &io::Error) {
        use io::ErrorKind::{AlreadyExists, NotFound, UnexpectedEof, Unsupported};
        match error.kind() {
            NotFound | AlreadyExists | UnexpectedEof | Unsupported => {}
            _ if out_of_files(error) => {}
            _ if is_full(error) => self.refusals.add(1),
            _ => self.errors.add(1),
        }
    }
}

/// An open file whose calls are counted.
#[derive(Debug)]
pub(super) struct MeteredFile {
    file: Arc<dyn DiskFile>,
    meter: Arc<Meter>,
    /// The work that writes to the page cache have left for the next sync.
    unsynced_micros: AtomicU64,
}

impl MeteredFile {
    pub(super) fn new(file: Arc<dyn DiskFile>, meter: Arc<Meter>) -> Self {
        Self { file, meter, unsynced_micros: AtomicU64::new(0) }
    }

    fn read(&self, length: usize, call: impl FnOnce() -> io::Result<usize>) -> io::Result<usize> {
        let read = self.meter.measure_work(Operation::Read, hard_disk_time(length as u64), call)?;
        self.meter.read_bytes.add(read as u64);
        Ok(read)
    }

    fn write(&self, length: usize, call: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let expected = hard_disk_time(length as u64);
        self.meter.measure_work(Operation::Write, expected, call)?;
        self.meter.written_bytes.add(length as u64);
        self.unsynced_micros.fetch_add(micros(expected), Ordering::Relaxed);
        Ok(())
    }
}

impl DiskFile for MeteredFile {
    fn read_at(&self, into: &mut [u8], offset: u64) -> io::Result<usize> {
        self.read(into.len(), || self.file.read_at(into, offset))
    }

    fn read_bulk_at(&self, into: &mut [u8], offset: u64) -> io::Result<()> {
        let length = into.len();
        self.read(length, || self.file.read_bulk_at(into, offset).map(|()| length))?;
        Ok(())
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.write(bytes.len(), || self.file.write_all_at(bytes, offset))
    }

    fn write_vectored_at(&self, parts: &[&[u8]], offset: u64) -> io::Result<()> {
        let length = parts.iter().map(|part| part.len()).sum();
        self.write(length, || self.file.write_vectored_at(parts, offset))
    }

    fn write_bulk_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.write(bytes.len(), || self.file.write_bulk_at(bytes, offset))
    }

    fn sync_data(&self) -> io::Result<()> {
        let unsynced = Duration::from_micros(self.unsynced_micros.swap(0, Ordering::Relaxed));
        self.meter.measure_work(Operation::Sync, SEEK + unsynced, || self.file.sync_data())
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        self.meter.measure(Operation::Metadata, || self.file.set_len(length))
    }

    fn allocate(&self, offset: u64, length: u64) -> io::Result<()> {
        self.meter.measure(Operation::Metadata, || self.file.allocate(offset, length))
    }

    fn punch_hole(&self, offset: u64, length: usize) -> io::Result<()> {
        self.meter.measure(Operation::Metadata, || self.file.punch_hole(offset, length))
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn is_cached(&self, offset: u64, length: u64) -> bool {
        self.file.is_cached(offset, length)
    }

    fn start_writeback(&self, offset: u64, length: u64) {
        self.file.start_writeback(offset, length);
    }

    fn fd(&self) -> Option<BorrowedFd<'_>> {
        self.file.fd()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_is_the_time_that_a_hard_disk_would_have_needed_too() {
        let work_ms = |took_ms| {
            let meter = Meter::default();
            meter.record(Operation::Write, hard_disk_time(1_000_000), Duration::from_millis(took_ms));
            meter.work().as_millis()
        };
        assert_eq!([0, 30, 2000].map(work_ms), [0, 30, 120]);
    }

    #[test]
    fn disk_is_strained_until_a_probe_meets_no_long_call() {
        let meter = Meter::default();
        meter.record(Operation::Sync, SEEK, LONG_CALL / 2);
        assert!(!meter.is_strained());
        meter.record(Operation::Sync, SEEK, LONG_CALL);
        meter.follow_up(|| meter.record(Operation::Sync, SEEK, LONG_CALL));
        assert!(meter.is_strained());
        meter.follow_up(|| meter.record(Operation::Sync, SEEK, SEEK));
        assert!(!meter.is_strained());
    }
}
