//! The leader's soft state about file locks: who waits, and what clients report of their delegations. Pure.
//!
//! The locks themselves are replicated state. Nothing here is needed for mutual exclusion, and waiters restore their
//! places after a leader change.

mod arbiter;
mod probes;
mod standby;
mod survey;

pub(crate) use self::arbiter::{Arbiter, Ask, LockCounts, Signal, Verdict};
pub(crate) use self::probes::Confirmation;
pub(crate) use self::standby::Turn;
pub(crate) use self::survey::{Reported, Survey};
