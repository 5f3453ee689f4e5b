//! Keeps servers whose transfers fail from using up the limit on concurrent balancing transfers.
//!
//! A route is a pair of a source and a target server. It is *suspect* if one of its ends fails with two other servers.

use std::time::Duration;

use mooseng_types::ServerId;

use super::TRANSFERS_MAX;
use crate::failure_table::FailureTable;
use crate::repair::Ledger;

/// The most transfers on suspect routes at a time.
const SUSPECT_MAX: usize = TRANSFERS_MAX / 2;

/// Decides on which routes a balancing transfer may start.
#[derive(Debug, Default)]
pub(super) struct RouteLimit {
    /// The routes of the transfers that keep failing.
    failures: FailureTable,
    /// The other transfers that are on suspect routes.
    suspect: usize,
}

impl RouteLimit {
    pub(super) fn of(ledger: &Ledger, now: Duration) -> Self {
        let (failing, others): (Vec<_>, Vec<_>) =
            ledger.transfers.iter().partition(|(chunk, _)| ledger.failing.contains(**chunk));
        let mut limit = Self::default();
        for (_, transfer) in failing {
            limit.failures.record(Some(transfer.from), transfer.to, now);
        }
        for (_, transfer) in others {
            limit.add(transfer.from, transfer.to);
        }
        limit
    }

    /// Counts a transfer that is not known to fail.
    pub(super) fn add(&mut self, from: ServerId, to: ServerId) {
        self.suspect += usize::from(self.is_suspect(from, to));
    }

    /// Whether a transfer may start.
    pub(super) fn admits(&self, from: ServerId, to: ServerId) -> bool {
        let fails = self.failures.count(from, to) > 0;
        !fails && (self.suspect < SUSPECT_MAX || !self.is_suspect(from, to))
    }

    /// Whether one end of a route fails with two other servers, and so may be at fault.
    fn is_suspect(&self, from: ServerId, to: ServerId) -> bool {
        self.failures.count_targets_of(from) > 1 || self.failures.count_sources_of(to) > 1
    }
}
