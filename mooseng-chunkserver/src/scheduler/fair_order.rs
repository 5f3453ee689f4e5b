//! The order in which competitors are served: the one that has been charged the least comes first.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How far a competitor may fall behind, so that it cannot save up for a long burst. Jobs are charged when they end, so a
/// lower limit than the cost of all running ones would cut the share of a competitor that never pauses.
const CREDIT_MAX: Duration = Duration::from_secs(1);

/// The charges of all competitors, and the order of those that wait.
#[derive(Debug)]
pub(super) struct FairOrder<K> {
    charged: BTreeMap<K, Duration>,
    waiting: BTreeSet<(Duration, K)>,
    /// The highest charge with which a competitor has been served.
    level: Duration,
}

impl<K> Default for FairOrder<K> {
    fn default() -> Self {
        Self { charged: BTreeMap::new(), waiting: BTreeSet::new(), level: CREDIT_MAX }
    }
}

impl<K: Copy + Ord> FairOrder<K> {
    /// Returns the waiting competitors, the most deserving first.
    pub(super) fn iter(&self) -> impl Iterator<Item = K> {
        self.waiting.iter().map(|(_, key)| *key)
    }

    /// Lists a competitor as waiting, unless it is.
    pub(super) fn join(&mut self, key: K) {
        if self.waiting.contains(&(self.charge_of(key), key)) {
            return;
        }
        let charged = self.charge_within_credit(key);
        self.charged.insert(key, charged);
        self.waiting.insert((charged, key));
    }

    /// Records that a competitor no longer waits. It keeps its charge.
    pub(super) fn leave(&mut self, key: K) {
        self.waiting.remove(&(self.charge_of(key), key));
    }

    /// Records that a competitor is being served.
    pub(super) fn serve(&mut self, key: K) {
        self.level = self.level.max(self.charge_of(key));
    }

    /// Adds to a competitor's charge.
    pub(super) fn charge(&mut self, key: K, cost: Duration) {
        let was_waiting = self.waiting.remove(&(self.charge_of(key), key));
        let charged = self.charge_within_credit(key) + cost;
        self.charged.insert(key, charged);
        if was_waiting {
            self.waiting.insert((charged, key));
        }
    }

    /// Drops the charge of a competitor that does not wait.
    pub(super) fn forget(&mut self, key: K) {
        self.charged.remove(&key);
    }

    fn charge_of(&self, key: K) -> Duration {
        self.charged.get(&key).copied().unwrap_or_default()
    }

    fn charge_within_credit(&self, key: K) -> Duration {
        self.charge_of(key).max(self.level.saturating_sub(CREDIT_MAX))
    }
}
