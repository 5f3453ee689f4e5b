//! Start-time fair queuing: of the competitors that wait, the one that has been charged the least time comes first. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The charges of all competitors, and the order of those that wait.
#[derive(Debug)]
pub struct FairOrder<K> {
    charged: BTreeMap<K, Duration>,
    waiting: BTreeSet<(Duration, K)>,
    /// The highest charge with which a competitor has been served.
    level: Duration,
    credit_max: Duration,
}

impl<K: Copy + Ord> FairOrder<K> {
    /// Creates an order in which a competitor's charge counts as at most `credit_max` below the highest that was
    /// served. An idle competitor thus cannot save up for a longer burst.
    #[must_use]
    pub fn new(credit_max: Duration) -> Self {
        Self { charged: BTreeMap::new(), waiting: BTreeSet::new(), level: credit_max, credit_max }
    }

    /// Returns the waiting competitors, the most deserving first.
    pub fn iter(&self) -> impl Iterator<Item = K> {
        self.waiting.iter().map(|(_, key)| *key)
    }

    /// Lists a competitor as waiting, unless it is.
    pub fn join(&mut self, key: K) {
        if self.waiting.contains(&(self.charge_of(key), key)) {
            return;
        }
        let charged = self.charge_within_credit(key);
        self.charged.insert(key, charged);
        self.waiting.insert((charged, key));
    }

    /// Records that a competitor no longer waits. It keeps its charge.
    pub fn leave(&mut self, key: K) {
        self.waiting.remove(&(self.charge_of(key), key));
    }

    /// Records that a competitor is being served.
    pub fn serve(&mut self, key: K) {
        self.level = self.level.max(self.charge_of(key));
    }

    /// Adds to a competitor's charge.
    pub fn charge(&mut self, key: K, cost: Duration) {
        let was_waiting = self.waiting.remove(&(self.charge_of(key), key));
        let charged = self.charge_within_credit(key) + cost;
        self.charged.insert(key, charged);
        if was_waiting {
            self.waiting.insert((charged, key));
        }
    }

    /// Drops the charge of a competitor that does not wait.
    pub fn forget(&mut self, key: K) {
        self.charged.remove(&key);
    }

    fn charge_of(&self, key: K) -> Duration {
        self.charged.get(&key).copied().unwrap_or_default()
    }

    fn charge_within_credit(&self, key: K) -> Duration {
        self.charge_of(key).max(self.level.saturating_sub(self.credit_max))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Serves the first competitor for a second, as often as given, and returns whom it has served.
    fn serve(order: &mut FairOrder<char>, times: usize) -> String {
        let mut served = String::new();
        for _ in 0..times {
            let first = order.iter().next().unwrap();
            order.serve(first);
            order.charge(first, SECOND);
            served.push(first);
        }
        served
    }

    #[test]
    fn newcomer_goes_first_only_until_its_credit_is_spent() {
        for (credit, expected) in [(Duration::ZERO, "bababa"), (2 * SECOND, "bbbaba")] {
            let mut order = FairOrder::new(credit);
            order.join('a');
            serve(&mut order, 100);
            order.join('b');
            assert_eq!(serve(&mut order, 6), expected);
        }
    }
}
