//! A seeded, single-threaded cluster simulator with fault injection. It drives the real cores: masters with their real
//! log, the real chunk store, and clients that speak the protocol. Equal seeds give identical runs.
//!
//! In reading order: [`world`] is the event loop and owns everything; `master` and `server` are machines that can
//! crash; `link` connects them; `client` is the workload; [`oracle`] tracks what each reply implies; [`invariants`] has
//! one invariant per file; [`bug`] injects bugs to show that violations are detected, each in a [`Scenario`].
//! [`shared`] is a separate, lighter simulation of shared directories, [`paths`] one of the choice of addresses, and
//! `rebuild` one of the time that repair takes.

pub mod bug;
mod client;
mod clock;
mod config;
mod counts;
mod disk;
mod entropy;
pub mod invariants;
mod link;
mod master;
mod net;
pub mod oracle;
pub mod paths;
#[doc(hidden)]
pub mod rebuild;
mod rows;
mod server;
pub mod shared;
mod task;
pub mod world;

pub use bug::Bug;
pub use counts::{CountedEvent, Counts};
pub use world::{Outcome, Scenario, Shape, run, run_in_detail};
