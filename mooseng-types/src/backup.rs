//! The run-time settings of scheduled metadata backups.

use std::time::Duration;

/// When the leader backs up the metadata, and how much of that the chunkservers keep.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct BackupPolicy {
    /// Whether backups run on a schedule.
    pub is_scheduled: bool,
    /// The time between two backups.
    pub interval: Duration,
    /// The number of chunkservers that store each backup.
    pub copies: u32,
    /// The number of backups that are kept.
    pub keep: u32,
    /// The number of backups that keep a snapshot of each cell.
    pub snapshots: u32,
    /// The share of a chunkserver's disks that its backups may take.
    pub space_percent: u64,
}

impl Default for BackupPolicy {
    fn default() -> Self {
        Self {
            is_scheduled: true,
            interval: Duration::from_secs(3600),
            copies: 3,
            keep: 12,
            snapshots: 0,
            space_percent: 5,
        }
    }
}
