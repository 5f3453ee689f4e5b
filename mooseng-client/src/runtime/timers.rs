//! The current timers, shared by all threads.

use std::sync::{PoisonError, RwLock};

use crate::rpc::Timers;

/// Timers that the keep-alive thread replaces when the cluster's round-trip time changes.
#[derive(Debug)]
pub(crate) struct SharedTimers(RwLock<Timers>);

impl SharedTimers {
    pub(crate) fn new(timers: Timers) -> Self {
        Self(RwLock::new(timers))
    }

    pub(crate) fn get(&self) -> Timers {
        *self.0.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn set(&self, timers: Timers) {
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = timers;
    }
}
