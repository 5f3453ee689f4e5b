//! Keeps the kernel's pages, lengths and attributes coherent (docs/design/kernel-cache.md).
//!
//! `state` makes the decisions, and is pure. `kernel` holds that state and sends the notifications. `coherence` applies
//! the rules to requests, and `invalidator` to recalls.

pub(crate) mod coherence;
pub(crate) mod followers;
pub(crate) mod invalidator;
mod kernel;
pub(crate) mod notify;
mod pending;
pub(crate) mod probe;
pub(crate) mod state;
pub(crate) mod threads;
mod write_back;

pub(crate) use self::kernel::Kernel;
