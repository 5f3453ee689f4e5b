//! Owned threads. None is detached. By default a panic in one aborts the process, because a server that lost a thread
//! would keep running and give wrong replies.

use std::panic::{AssertUnwindSafe, RefUnwindSafe, UnwindSafe, catch_unwind};
use std::sync::Arc;
use std::thread::{Builder, JoinHandle};
use std::{fmt, io};

use parking_lot::Mutex;

/// A set of threads that is joined as a whole.
pub struct Threads {
    handles: Mutex<Vec<JoinHandle<()>>>,
    on_panic: Arc<dyn Fn() + Send + Sync>,
}

// No panic leaves the list of handles half changed.
impl UnwindSafe for Threads {}
impl RefUnwindSafe for Threads {}

impl Default for Threads {
    fn default() -> Self {
        Self::with_panic_handler(|| {
            tracing::error!("a thread panicked; stopping the process");
            std::process::abort();
        })
    }
}

impl fmt::Debug for Threads {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Threads").field("handles", &self.handles).finish_non_exhaustive()
    }
}

fn contain(on_panic: &dyn Fn(), body: impl FnOnce()) {
    if catch_unwind(AssertUnwindSafe(body)).is_err() {
        on_panic();
    }
}

impl Threads {
    /// Creates a set whose threads call `on_panic` instead of aborting. It must take their state out of use.
    #[doc(hidden)]
    pub fn with_panic_handler(on_panic: impl Fn() + Send + Sync + 'static) -> Self {
        Self { handles: Mutex::default(), on_panic: Arc::new(on_panic) }
    }

    /// Runs `body` on this thread, and treats a panic like one in a thread of the set.
    #[doc(hidden)]
    pub fn contain(&self, body: impl FnOnce()) {
        contain(&*self.on_panic, body);
    }

    /// Starts a thread in the set.
    pub fn spawn(&self, name: &str, body: impl FnOnce() + Send + 'static) -> io::Result<()> {
        let on_panic = Arc::clone(&self.on_panic);
        let handle = Builder::new().name(name.to_owned()).spawn(move || contain(&*on_panic, body))?;
        let mut handles = self.handles.lock();
        handles.retain(|handle| !handle.is_finished());
        handles.push(handle);
        Ok(())
    }

    /// Waits for every thread in the set, including those started meanwhile. The caller must have signaled them to
    /// stop.
    pub fn join(&self) {
        loop {
            let next = self.handles.lock().pop();
            let Some(handle) = next else { return };
            if handle.thread().id() != std::thread::current().id() {
                // The thread has handled its own panic.
                drop(handle.join());
            }
        }
    }
}
