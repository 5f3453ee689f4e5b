//! Keeps connections out of the children of `fork(2)`.
//!
//! A child has copies of a connection's sockets and locks, but none of its threads. `parking_lot` also keeps the waiting
//! threads in a table of the whole process, so even a new connection would follow pointers into the stacks of absent ones.

use std::process;
use std::sync::atomic::{AtomicU32, Ordering};

use crate::{ClientError, Result};

/// The number of connections in this address space. Both statics are atomics, because `fork` could copy a lock while it
/// is held.
static CONNECTIONS: AtomicU32 = AtomicU32::new(0);
/// The id of the process that has made those connections.
static CONNECTED: AtomicU32 = AtomicU32::new(0);

/// The process that has a connection's threads.
#[derive(Debug)]
pub(super) struct Process(u32);

impl Process {
    /// Counts a new connection. Fails if this process has inherited one.
    pub(super) fn connecting() -> Result<Self> {
        if CONNECTIONS.load(Ordering::SeqCst) > 0 {
            check(CONNECTED.load(Ordering::SeqCst))?;
        }
        CONNECTED.store(process::id(), Ordering::SeqCst);
        CONNECTIONS.fetch_add(1, Ordering::SeqCst);
        Ok(Self(process::id()))
    }

    /// Fails in a child. This must precede the use of any lock.
    pub(super) fn check(&self) -> Result<()> {
        check(self.0)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        CONNECTIONS.fetch_sub(1, Ordering::SeqCst);
    }
}

fn check(connected: u32) -> Result<()> {
    if process::id() == connected { Ok(()) } else { Err(ClientError::Forked) }
}
