//! Reads `/proc` for the monitor, on other threads. Such a read can wait for the mount itself, for example while its
//! program closes a file in `execve`. The monitor must go on ending the calls of other programs meanwhile.

use std::collections::HashSet;
use std::sync::Arc;

use mooseng_types::CellId;
use parking_lot::Mutex;

use crate::runtime::failure::Failure;
use crate::runtime::workers::Workers;

/// Each program that blocks its files in `/proc` can hold up a thread.
const THREADS_MAX: usize = 256;
/// As many as there can be waiting requests. The monitor repeats an inspection that finds no room.
const QUEUED_MAX: usize = 16_384;

/// What an inspection is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Subject {
    /// The signals of a request's caller.
    Request(u64),
    /// The same for a lock request.
    Lock(u64),
    /// The descriptors of a lock owner whose closes the kernel does not report.
    Descriptors(CellId, u64),
}

#[derive(Debug)]
pub(crate) struct Inspections {
    workers: Workers,
    unfinished: Arc<Mutex<HashSet<Subject>>>,
}

impl Inspections {
    pub(crate) fn new() -> Self {
        let failure = Arc::<Failure>::default();
        failure.abort_on_panic();
        let workers = Workers::new("inspect", THREADS_MAX, QUEUED_MAX, &failure);
        // Programs must stay killable when no further thread can start. Without this one, each inspection tries again.
        workers.keep_one().ok();
        Self { workers, unfinished: Arc::default() }
    }

    /// Starts an inspection, unless the last one of its subject is unfinished.
    pub(crate) fn start(&self, subject: Subject, inspect: impl FnOnce() + Send + 'static) {
        if !self.unfinished.lock().insert(subject) {
            return;
        }
        let unfinished = Arc::clone(&self.unfinished);
        let is_queued = self.workers.try_submit(move || {
            inspect();
            unfinished.lock().remove(&subject);
        });
        if !is_queued {
            self.unfinished.lock().remove(&subject);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::sync_channel;
    use std::time::Duration;

    use super::*;

    #[test]
    fn blocked_inspection_delays_no_other_and_is_not_repeated() {
        let inspections = Inspections::new();
        let (release, released) = sync_channel::<()>(0);
        let (report, reports) = sync_channel(9);
        inspections.start(Subject::Request(1), move || released.recv().unwrap());
        for id in [1, 2] {
            let report = report.clone();
            inspections.start(Subject::Request(id), move || report.send(id).unwrap());
        }
        assert_eq!(reports.recv_timeout(Duration::from_secs(60)), Ok(2));
        release.send(()).unwrap();
        drop(report);
        assert_eq!(reports.recv().ok(), None);
    }
}
