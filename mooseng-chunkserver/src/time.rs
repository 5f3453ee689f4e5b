//! The current time, passed as a value so that the logic reads no clock.

use std::time::Duration;

/// A reading of both clocks.
#[derive(Clone, Copy, Debug)]
pub struct Now {
    /// The monotonic clock.
    pub mono: Duration,
    /// The wall time, in seconds since the epoch.
    pub unix_s: u64,
}
