//! The thread that probes a node's paths when they are due. It sleeps while no connection is opened and no path fails.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};

use super::probe;
use crate::handshake::Caller;
use crate::paths::{Diagnosis, Path, Paths, Probe, diagnose};
use crate::schema::PathFault;

/// A running prober. Dropping it stops its threads.
#[derive(Debug)]
pub struct Prober {
    paths: Arc<Paths>,
    stopping: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Prober {
    /// Starts the prober of `caller`'s node.
    pub fn start(caller: &Caller) -> io::Result<Self> {
        let stopping = Arc::new(AtomicBool::new(false));
        let worker =
            Worker { caller: caller.clone(), paths: caller.paths(), stopping: Arc::clone(&stopping) };
        let paths = Arc::clone(&worker.paths);
        let thread = thread::Builder::new().name("prober".into()).spawn(move || worker.run())?;
        Ok(Self { paths, stopping, thread: Some(thread) })
    }
}

impl Drop for Prober {
    fn drop(&mut self) {
        self.stopping.store(true, Ordering::Release);
        self.paths.wake();
        if let Some(thread) = self.thread.take() {
            drop(thread.join());
        }
    }
}

struct Worker {
    caller: Caller,
    paths: Arc<Paths>,
    stopping: Arc<AtomicBool>,
}

impl Worker {
    fn is_running(&self) -> bool {
        !self.stopping.load(Ordering::Acquire)
    }

    fn run(&self) {
        thread::scope(|scope| {
            while let Some(probe) = self.paths.await_probe(&|| self.is_running()) {
                let probe = Arc::new(probe);
                let for_thread = Arc::clone(&probe);
                let builder = thread::Builder::new().name("probe".into());
                // If no thread can be started, this one runs the probe.
                if builder.spawn_scoped(scope, move || self.probe(&for_thread)).is_err() {
                    self.probe(&probe);
                }
            }
        });
    }

    fn probe(&self, probe: &Probe) {
        let caller = self.caller.for_probes(probe.role);
        let mut test = |path: &Path| match probe::test(&probe.first, path, &caller, &mut || self.is_running())
        {
            Ok(_) => PathFault::None,
            Err(failed) => {
                tracing::debug!(server = probe.first, path = %path.socket, failed.detail, "a probe failed");
                failed.fault
            }
        };
        let diagnosis = diagnose(&probe.paths, &probe.former, &mut test);
        // When the prober stops, the remaining tests fail although their paths may work. That must not close any
        // connection, so the diagnosis is then discarded.
        self.paths.end_probe(probe, if self.is_running() { diagnosis } else { Diagnosis::new() });
    }
}
