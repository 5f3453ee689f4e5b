//! Limits on the bandwidth and the request rate of clients (docs/design/rate-limits.md).

use std::collections::BTreeMap;

use mooseng_types::ExportId;

/// The most limits of a cluster. They share one row.
pub const RATE_LIMITS_MAX: usize = 1024;

/// The clients that share a limit.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Subject {
    /// Those with this name, host name or address.
    Client(String),
    /// Those of an export.
    Export(ExportId),
}

/// The bytes read, the bytes written and the requests per second. A rate of 0 is no limit.
pub type Rates = [u64; 3];

/// All limits of a cluster.
pub type RateLimits = BTreeMap<Subject, Rates>;

/// A change of one limit. It names only the rates that change, so that two administrators do not undo each other's.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RateChange {
    pub subject: Subject,
    /// In the order of [`Rates`].
    pub rates: [Option<u64>; 3],
}

impl RateChange {
    /// Returns the subject's rates after the change.
    #[must_use]
    pub fn applied_to(&self, limits: &RateLimits) -> Rates {
        let old = limits.get(&self.subject).copied().unwrap_or_default();
        std::array::from_fn(|index| self.rates[index].unwrap_or(old[index]))
    }
}
