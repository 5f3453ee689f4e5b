//! The options for the replication rounds of a mirror or a shared directory.

use std::time::Duration;

use clap::Args;

use crate::units;

/// How a mirror, or a member of a shared directory, pulls rounds.
#[derive(Debug, Args)]
pub(crate) struct RoundSettings {
    /// The most bytes per second to fetch from another region, such as 10MiB; initially 0, for no limit
    #[arg(long, value_name = "SIZE", value_parser = units::rate)]
    pub(crate) bandwidth: Option<u64>,
    /// The time between rounds; initially 5s
    #[arg(long, value_name = "TIME", value_parser = units::period)]
    pub(crate) interval: Option<Duration>,
}

impl RoundSettings {
    pub(crate) fn interval_ms(&self) -> Option<u64> {
        self.interval.map(|interval| u64::try_from(interval.as_millis()).unwrap_or(u64::MAX))
    }
}
