//! The threads of write-back or of read-ahead, whose number follows a [`Window`].

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::failure::Failure;
use super::workers::Workers;
use crate::pure::rpc::Timers;
use crate::pure::rpc::window::Window;

/// The jobs that may wait for a thread. The buffers usually bound them sooner.
const QUEUED_MAX: usize = 4096;

/// The bulk transfers of one cell in one direction.
#[derive(Debug)]
pub(crate) struct Transfers {
    pub(crate) workers: Workers,
    /// Locked before the queue of the workers.
    window: Mutex<Window>,
}

impl Transfers {
    pub(crate) fn new(
        name: &'static str,
        timers: Timers,
        budget_bytes: usize,
        failure: &Arc<Failure>,
    ) -> Arc<Self> {
        let window = Window::new(timers.smallest_window(), budget_bytes);
        let workers = Workers::new(name, window.transfers(), QUEUED_MAX, failure);
        Arc::new(Self { workers, window: Mutex::new(window) })
    }

    /// See [`Window::transfers`].
    pub(crate) fn in_flight_max(&self) -> usize {
        self.window.lock().transfers()
    }

    /// See [`Window::span_bytes`].
    pub(crate) fn span_bytes(&self) -> usize {
        self.window.lock().span_bytes()
    }

    /// See [`Window::latency`].
    pub(crate) fn latency(&self) -> Duration {
        self.window.lock().latency()
    }

    /// See [`Window::completed`].
    pub(crate) fn completed(&self, bytes: usize, begun: Duration, now: Duration) {
        self.change(|window| window.completed(bytes, begun, now));
    }

    /// See [`Window::tick`].
    pub(crate) fn tick(&self, now: Duration) {
        self.change(|window| window.tick(now));
    }

    /// Adapts to the cluster's round-trip time.
    pub(crate) fn set_timers(&self, timers: Timers) {
        self.change(|window| window.set_smallest(timers.smallest_window()));
    }

    fn change(&self, change: impl FnOnce(&mut Window)) {
        let mut window = self.window.lock();
        let before = window.transfers();
        change(&mut window);
        if window.transfers() != before {
            self.workers.resize(window.transfers());
        }
    }
}
