//! Keeps servers whose transfers fail from taking all places of balancing.

use std::collections::{BTreeMap, BTreeSet};

use mooseng_types::ServerId;

use super::TRANSFERS_MAX;
use crate::repair::Ledger;

/// The most transfers on suspect routes at a time.
const SUSPECT_MAX: usize = TRANSFERS_MAX / 2;

/// The sources and targets of the balancing transfers that keep failing.
#[derive(Debug, Default)]
pub(super) struct FailingRoutes {
    targets_of: BTreeMap<ServerId, BTreeSet<ServerId>>,
    sources_of: BTreeMap<ServerId, BTreeSet<ServerId>>,
    /// The other transfers that are on suspect routes.
    suspect: usize,
}

impl FailingRoutes {
    pub(super) fn of(ledger: &Ledger) -> Self {
        let (failing, others): (Vec<_>, Vec<_>) =
            ledger.transfers.iter().partition(|(chunk, _)| ledger.failing.contains(**chunk));
        let mut routes = Self::default();
        for (_, transfer) in failing {
            routes.targets_of.entry(transfer.from).or_default().insert(transfer.to);
            routes.sources_of.entry(transfer.to).or_default().insert(transfer.from);
        }
        for (_, transfer) in others {
            routes.add(transfer.from, transfer.to);
        }
        routes
    }

    /// Counts a transfer that is not known to fail.
    pub(super) fn add(&mut self, from: ServerId, to: ServerId) {
        self.suspect += usize::from(self.is_suspect(from, to));
    }

    /// Whether a transfer may start.
    pub(super) fn admits(&self, from: ServerId, to: ServerId) -> bool {
        let fails = self.targets_of.get(&from).is_some_and(|targets| targets.contains(&to));
        !fails && (self.suspect < SUSPECT_MAX || !self.is_suspect(from, to))
    }

    /// Whether one end of a route fails with two other servers, and so may be at fault.
    fn is_suspect(&self, from: ServerId, to: ServerId) -> bool {
        [self.targets_of.get(&from), self.sources_of.get(&to)]
            .into_iter()
            .flatten()
            .any(|ends| ends.len() > 1)
    }
}
