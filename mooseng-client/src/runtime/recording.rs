//! Records the mount's calls while `mooseng trace` asks for them. Otherwise a call costs one atomic load.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use mooseng_env::Clock;
use mooseng_protocol::schema::{TracePage, TracedCall};
use mooseng_types::InodeId;
use parking_lot::Mutex;
use prost::Message as _;

/// The calls that are kept for the watchers. One that falls further behind misses some.
const CALLS_MAX: usize = 16_384;
/// The size of a page after which it takes no further call. It must fit into an extended attribute.
const PAGE_BYTES: usize = 60 << 10;
/// The recording ends this long after the last request for a page.
const WATCHED_FOR: Duration = Duration::from_secs(5);
/// Longer names are cut short.
const NAME_MAX: usize = 255;

/// A request of the kernel, as a trace names it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operation {
    /// Its arguments are names.
    OnNames(&'static str),
    /// Only its first argument is a name.
    OnValue(&'static str),
    /// It has an offset and a length.
    OnRange(&'static str, u64, u64),
    /// None of its arguments is shown.
    Plain(&'static str),
}

/// The calls of one recording. Pure.
#[derive(Debug)]
struct Recording {
    id: u64,
    /// The number of the first call.
    first: u64,
    calls: VecDeque<TracedCall>,
    until: Duration,
}

impl Recording {
    fn push(&mut self, call: TracedCall) {
        if self.calls.len() == CALLS_MAX {
            self.calls.pop_front();
            self.first += 1;
        }
        self.calls.push_back(call);
    }

    /// Returns the calls from number `from` on. If `recording` is not this one's id, the watcher is new, and begins
    /// with the next call.
    fn page(&self, recording: u64, from: u64) -> TracePage {
        let end = self.first + self.calls.len() as u64;
        let from = if recording == self.id { from.min(end) } else { end };
        let start = from.max(self.first);
        let mut bytes = 0;
        let fits = |call: &&TracedCall| {
            bytes += call.encoded_len() + 4;
            bytes <= PAGE_BYTES
        };
        let calls: Vec<_> =
            self.calls.iter().skip((start - self.first) as usize).take_while(fits).cloned().collect();
        let next = start + calls.len() as u64;
        TracePage { calls, recording: self.id, next, missed: start - from, has_more: next < end }
    }
}

/// The recording of a mount, while it has a watcher.
#[derive(Debug)]
pub(crate) struct Trace {
    is_on: AtomicBool,
    recording: Mutex<Option<Recording>>,
    clock: Arc<dyn Clock>,
}

/// A call that is recorded when it ends.
pub(crate) struct RunningCall {
    trace: Arc<Trace>,
    call: TracedCall,
    at: Duration,
}

impl Trace {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Arc<Self> {
        Arc::new(Self { is_on: AtomicBool::new(false), recording: Mutex::default(), clock })
    }

    /// Begins a call of a thread and its user. Returns `None` without a watcher.
    pub(crate) fn begin(
        self: &Arc<Self>,
        operation: Operation,
        (thread, user): (u32, Option<u32>),
        inode: InodeId,
        arguments: &[&[u8]],
    ) -> Option<Box<RunningCall>> {
        if !self.is_on.load(Ordering::Relaxed) {
            return None;
        }
        let (name, shown, range) = match operation {
            Operation::OnNames(name) => (name, arguments.len(), None),
            Operation::OnValue(name) => (name, 1, None),
            Operation::OnRange(name, offset, length) => (name, 0, Some((offset, length))),
            Operation::Plain(name) => (name, 0, None),
        };
        let names = arguments
            .iter()
            .take(shown)
            .map(|argument| Bytes::copy_from_slice(&argument[..argument.len().min(NAME_MAX)]));
        let (offset, length) = range.unzip();
        let names = names.collect();
        let call = TracedCall {
            call: name.into(),
            thread,
            user,
            inode: inode.raw(),
            names,
            offset,
            length,
            ..Default::default()
        };
        Some(Box::new(RunningCall { trace: Arc::clone(self), call, at: self.clock.monotonic() }))
    }

    /// Returns a page of the recording, and prolongs it. Starts a recording if there is none.
    pub(crate) fn page(&self, recording: u64, from: u64) -> TracePage {
        let until = self.clock.monotonic() + WATCHED_FOR;
        let mut current = self.recording.lock();
        let id = self.clock.wall().raw().cast_unsigned().max(1);
        let current = current.get_or_insert(Recording { id, first: 0, calls: VecDeque::new(), until });
        current.until = until;
        self.is_on.store(true, Ordering::Relaxed);
        current.page(recording, from)
    }

    /// Ends the recording if its last watcher has gone.
    pub(crate) fn expire(&self) {
        let mut recording = self.recording.lock();
        if recording.as_ref().is_some_and(|recording| recording.until < self.clock.monotonic()) {
            *recording = None;
            self.is_on.store(false, Ordering::Relaxed);
        }
    }
}

impl RunningCall {
    /// Records the call, with its error number or 0.
    pub(crate) fn end(self, errno: i32) {
        let Self { trace, call, at } = self;
        let latency_ns =
            u64::try_from(trace.clock.monotonic().saturating_sub(at).as_nanos()).unwrap_or(u64::MAX);
        let call =
            TracedCall { time_ns: trace.clock.wall().raw(), latency_ns, errno: errno.unsigned_abs(), ..call };
        if let Some(recording) = &mut *trace.recording.lock() {
            recording.push(call);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_watcher_learns_how_many_calls_it_has_missed() {
        let mut recording = Recording { id: 7, first: 0, calls: VecDeque::new(), until: Duration::ZERO };
        let call =
            |inode| TracedCall { inode, names: vec![vec![b'n'; NAME_MAX].into(); 2], ..Default::default() };
        for number in 0..CALLS_MAX as u64 + 10 {
            recording.push(call(number));
        }
        let mut page = recording.page(7, 4);
        assert_eq!((page.missed, page.calls[0].inode), (6, 10));
        let mut seen = page.calls.len();
        while page.has_more {
            page = recording.page(7, page.next);
            assert!(page.missed == 0 && page.encoded_len() < 64 << 10);
            seen += page.calls.len();
        }
        assert_eq!(seen, CALLS_MAX);
        assert_eq!(recording.page(0, 0), TracePage { recording: 7, next: page.next, ..Default::default() });
    }
}
