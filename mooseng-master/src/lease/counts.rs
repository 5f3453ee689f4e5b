//! The size of the lease table, for monitoring.

use std::time::Duration;

use super::LeaseTable;

/// The leases of a cell.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct LeaseCounts {
    /// The read leases of sessions that are within their term.
    pub(crate) read: usize,
    /// Delegations, including expired ones that have not been swept.
    pub(crate) delegations: usize,
    /// Invalidations that are not acknowledged yet.
    pub(crate) unacknowledged: usize,
    /// Invalidations since the process started.
    pub(crate) invalidations: u64,
}

impl LeaseTable {
    /// Counts the leases, in time proportional to the number of sessions.
    pub(crate) fn counts(&self, now: Duration) -> LeaseCounts {
        let live = || self.clients.values().filter(|client| client.is_live(now));
        LeaseCounts {
            read: live().map(|client| client.leases).sum(),
            delegations: self.delegations.len(),
            unacknowledged: live().map(|client| client.pending.len()).sum(),
            invalidations: self.invalidations,
        }
    }
}
