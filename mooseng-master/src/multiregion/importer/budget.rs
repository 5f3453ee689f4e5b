//! The bandwidth limit of one source, the cell from which this one replicates. Its metadata records and its file data
//! share the limit.

use std::time::Duration;

/// Unused bandwidth is saved for this long, which bridges the time between two turns of the importer.
const BURST: Duration = Duration::from_millis(100);

/// A token bucket that may go into debt, so that a transfer of any size can start.
#[derive(Debug, Default)]
pub(super) struct Budget {
    /// 0 for unlimited.
    pub(super) bytes_per_s: u64,
    /// The bytes available at `at`.
    balance: i128,
    at: Duration,
}

impl Budget {
    /// Returns the bytes that the limit allows in `time`.
    pub(super) fn bytes_in(&self, time: Duration) -> i128 {
        i128::from(self.bytes_per_s).saturating_mul(time.as_micros() as i128) / 1_000_000
    }

    fn balance(&self, now: Duration) -> i128 {
        // Rounding each interval instead would lose a fraction of a byte with every charge.
        let earned = (self.bytes_in(now) - self.bytes_in(self.at)).max(0);
        (self.balance + earned).min(self.bytes_in(BURST))
    }

    /// Whether a transfer may start, which requires that the bucket is not in debt.
    pub(super) fn is_open(&self, now: Duration) -> bool {
        self.bytes_per_s == 0 || self.balance(now) >= 0
    }

    /// Takes bytes from the budget. A negative number refunds them.
    pub(super) fn charge(&mut self, now: Duration, bytes: i128) {
        self.balance = if self.bytes_per_s == 0 { 0 } else { self.balance(now) - bytes };
        self.at = now;
    }
}
