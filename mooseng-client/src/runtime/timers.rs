//! The current timers, shared by all threads.

use parking_lot::RwLock;

use crate::pure::rpc::Timers;

/// Timers that the keep-alive thread replaces when the cluster's round-trip time changes.
#[derive(Debug)]
pub(crate) struct SharedTimers(RwLock<Timers>);

impl SharedTimers {
    pub(crate) fn new(timers: Timers) -> Self {
        Self(RwLock::new(timers))
    }

    pub(crate) fn get(&self) -> Timers {
        *self.0.read()
    }

    pub(crate) fn set(&self, timers: Timers) {
        *self.0.write() = timers;
    }
}
