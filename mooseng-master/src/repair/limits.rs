//! The delays and concurrency limits of repair.

use std::time::Duration;

use mooseng_types::Tuning;

/// The size up to which chunkservers handle copies in batches.
const SMALL_BYTES: u64 = 256 << 10;

/// Whether a copy of this size is handled in batches. A size of 0 is not known.
pub(crate) fn is_small(bytes: u64) -> bool {
    (1..=SMALL_BYTES).contains(&bytes)
}

/// The cluster's limits. Those on numbers of copies do not apply to small copies, which have one of their own.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Limits {
    /// The defaults of the settings that an administrator can change.
    pub tuning: Tuning,
    /// The silence after which a server's copies count as lost for chunks with at most one other copy. The general
    /// delay applies if it is shorter.
    pub patience_in_danger: Duration,
    /// The delay before a chunk is assessed after its row changes, because rows and reports arrive separately.
    pub report_lag: Duration,
    /// A job without a result after this time is reissued. The time doubles for a transfer that has timed out before.
    pub job_timeout: Duration,
    /// Copies that one server may fetch, or be the source of, at a time. A fast server with several disks gets more.
    pub fetches: usize,
    /// The same in bytes. The last copy may exceed the limit.
    pub fetch_bytes: u64,
    /// Copies that one server may verify at a time, for each of its disks.
    pub verifications: usize,
    /// Copies that one server may be commanded to quarantine at a time.
    pub removals: usize,
    /// How long a copy of a chunk that the masters do not know can be restored from quarantine, in seconds.
    pub quarantine_unknown_s: u64,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            tuning: Tuning::DEFAULT,
            patience_in_danger: Duration::from_secs(8),
            report_lag: Duration::from_secs(3),
            job_timeout: Duration::from_secs(60),
            fetches: 32,
            fetch_bytes: 256 << 20,
            verifications: 4,
            removals: 64,
            quarantine_unknown_s: 7 * 24 * 3600,
        }
    }
}
