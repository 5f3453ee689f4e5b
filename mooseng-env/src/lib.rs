//! The sole interface to the operating system: clock, entropy, disk, owned threads, configuration files and logs.
//!
//! Cores take time and randomness as arguments. Runtimes obtain them here, so that the simulator can substitute its own
//! implementations of the same traits.

pub mod buffer;
#[doc(hidden)]
pub mod cgroup;
pub mod clock;
mod compat;
mod condvar;
pub mod config;
pub mod daemon;
pub mod disk;
pub mod entropy;
#[doc(hidden)]
pub mod excerpt;
#[doc(hidden)]
pub mod fair_order;
pub mod fd_passing;
pub mod host;
pub mod http;
#[doc(hidden)]
pub mod known_masters;
#[doc(hidden)]
pub mod late_address;
#[doc(hidden)]
pub mod listener;
#[doc(hidden)]
pub mod machine;
pub mod metrics;
#[doc(hidden)]
pub mod mount_table;
#[doc(hidden)]
pub mod mounts;
#[doc(hidden)]
pub mod owner;
mod parallel;
#[doc(hidden)]
pub mod procfs;
#[doc(hidden)]
pub mod reserved_port;
pub mod restart;
pub mod secret;
mod signal;
pub mod standby;
#[doc(hidden)]
pub mod stoppable_clock;
pub mod text;
pub mod threads;
#[doc(hidden)]
pub mod token_bucket;
#[doc(hidden)]
pub mod version;
pub mod waits;
mod warning_limit;

pub use buffer::{Buffer, BufferPool};
pub use clock::{Clock, SystemClock};
#[doc(hidden)]
pub use condvar::Condvar;
pub use disk::{Disk, DiskFile, FsDisk, MemoryDisk};
pub use entropy::{Entropy, SystemEntropy, nonce};
pub use signal::Signal;
pub use standby::Standby;
pub use threads::Threads;
#[doc(hidden)]
pub use warning_limit::WarningLimit;

#[expect(deprecated, reason = "re-exports deprecated names")]
#[doc(hidden)]
pub use crate::compat::{StandIn, handover, stand_in};
#[doc(hidden)]
pub use parallel::in_parallel;
