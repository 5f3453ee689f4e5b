//! Keeps balancing from starting further transfers between servers whose transfers keep failing.

use std::collections::{BTreeMap, BTreeSet};

use mooseng_types::ServerId;

use crate::repair::Ledger;

/// The sources and targets of the balancing transfers that keep failing.
#[derive(Debug, Default)]
pub(super) struct FailingRoutes {
    targets_of: BTreeMap<ServerId, BTreeSet<ServerId>>,
    sources_of: BTreeMap<ServerId, BTreeSet<ServerId>>,
}

impl FailingRoutes {
    pub(super) fn of(ledger: &Ledger) -> Self {
        let mut routes = Self::default();
        for (_, transfer) in ledger.transfers.iter().filter(|(chunk, _)| ledger.failing.contains(**chunk)) {
            routes.targets_of.entry(transfer.from).or_default().insert(transfer.to);
            routes.sources_of.entry(transfer.to).or_default().insert(transfer.from);
        }
        routes
    }

    /// Whether a transfer is likely to fail. Either end of a route may be at fault, but a server that fails with two
    /// others is excluded from all.
    pub(super) fn excludes(&self, from: ServerId, to: ServerId) -> bool {
        self.targets_of.get(&from).is_some_and(|targets| targets.contains(&to) || targets.len() > 1)
            || self.sources_of.get(&to).is_some_and(|sources| sources.len() > 1)
    }
}
