//! Runs the kernel's requests: the threads, interrupts and rate limits.

pub(crate) mod caller;
pub(crate) mod calls;
pub(crate) mod dispatch;
pub(crate) mod failed_writes;
pub(crate) mod inspections;
pub(crate) mod pacing;
pub(crate) mod reply;
