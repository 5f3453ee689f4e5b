//! Runs the kernel's requests: the negotiation, the threads, interrupts, rate limits and the routing to a cell.

pub(crate) mod caller;
pub(crate) mod calls;
pub(crate) mod dispatch;
pub(crate) mod features;
pub(crate) mod inspections;
pub(crate) mod pacing;
pub(crate) mod reply;
pub(crate) mod router;
