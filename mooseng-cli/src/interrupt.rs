//! Lets a command clean up after a signal.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use mooseng_tree::Observer;
use parking_lot::Mutex;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

use crate::output::{self, Progress};

/// Returns a flag that the first signal sets. A second one ends the process.
pub(crate) fn flag() -> io::Result<Arc<AtomicBool>> {
    let is_interrupted = Arc::default();
    for signal in [SIGHUP, SIGINT, SIGTERM] {
        // The handlers run in this order, so the first signal finds the flag unset and does not end the process.
        signal_hook::flag::register_conditional_default(signal, Arc::clone(&is_interrupted))?;
        signal_hook::flag::register(signal, Arc::clone(&is_interrupted))?;
    }
    Ok(is_interrupted)
}

/// Prints the notices and the progress of an operation on a tree, and stops it after a signal.
#[derive(Default)]
pub(crate) struct Terminal {
    is_interrupted: OnceLock<Arc<AtomicBool>>,
    progress: Option<Mutex<Progress>>,
}

impl Terminal {
    /// `label` says what is being done.
    pub(crate) fn new(label: &str) -> Self {
        Self { is_interrupted: OnceLock::new(), progress: Some(Progress::new(label, "objects").into()) }
    }
}

impl Observer for Terminal {
    fn notice(&self, message: &str) {
        output::note(message);
    }

    fn progress(&self, done: u64, total: Option<u64>) {
        if let Some(progress) = &self.progress {
            progress.lock().update(done, total);
        }
    }

    /// Signals are caught from the first call on. Before it, or if that fails, they end the process at once.
    fn should_stop(&self) -> bool {
        self.is_interrupted.get_or_init(|| flag().unwrap_or_default()).load(Ordering::Relaxed)
    }
}
