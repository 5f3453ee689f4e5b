//! Ranks regions by their links, for the order of write chains and the choice of sources. Measurements only rank: a
//! wrong one costs time, never data.

use std::collections::BTreeMap;
use std::time::Duration;

/// The rank of a link that was never measured.
const UNMEASURED: Duration = Duration::from_secs(1);
/// The rank of a link that is down.
const DOWN: Duration = Duration::from_secs(3600);

/// The links between regions. Each counts for both directions, because a connection needs both.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Links(BTreeMap<String, BTreeMap<String, Duration>>);

impl Links {
    /// Records that two regions can reach each other, with the round-trip time if it was measured.
    pub fn set_up(&mut self, one: &str, other: &str, rtt: Option<Duration>) {
        for (from, to) in [(one, other), (other, one)] {
            self.0.entry(from.to_owned()).or_default().insert(to.to_owned(), rtt.unwrap_or(UNMEASURED));
        }
    }

    /// Records that two regions cannot reach each other.
    pub fn set_down(&mut self, one: &str, other: &str) {
        self.set_up(one, other, Some(DOWN));
    }

    /// Whether nothing is known, as in a cluster without regions.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the rank of the way between two regions, the nearest lowest. All are equal if nothing is known.
    #[must_use]
    pub fn distance(&self, from: &str, to: &str) -> Duration {
        if from == to || self.is_empty() {
            return Duration::ZERO;
        }
        self.0.get(from).and_then(|links| links.get(to)).copied().unwrap_or(UNMEASURED)
    }

    /// Whether the link between two regions is known to be down.
    #[must_use]
    pub fn is_down(&self, from: &str, to: &str) -> bool {
        self.distance(from, to) >= DOWN
    }

    /// Orders a chain so that it starts nearest to the writer and visits each region once, always continuing with the
    /// nearest. Servers of one region keep their order.
    pub fn order_chain<'r, T>(&self, writer: &'r str, chain: &mut [T], region_of: impl Fn(&T) -> &'r str) {
        let mut at = writer;
        for done in 0..chain.len() {
            let rest = &mut chain[done..];
            let rank = |next: &usize| {
                let region = region_of(&rest[*next]);
                (region != at, self.distance(at, region))
            };
            let next = (0..rest.len()).min_by_key(rank).unwrap_or(0);
            // Move the chosen server to the front, and keep the order of the others.
            rest[..=next].rotate_right(1);
            at = region_of(&rest[0]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ordered(links: &Links, writer: &str, chain: &str) -> String {
        let mut chain: Vec<&str> = chain.split(' ').collect();
        links.order_chain(writer, &mut chain, |server| &server[..1]);
        chain.join(" ")
    }

    #[test]
    fn chain_visits_each_region_once_and_avoids_cut_links() {
        let mut links = Links::default();
        assert_eq!(ordered(&links, "b", "a1 b1 c1 a2 b2"), "b1 b2 a1 a2 c1");
        for (one, other, ms) in [("a", "b", 20), ("a", "c", 90), ("b", "c", 100)] {
            links.set_up(one, other, Some(Duration::from_millis(ms)));
        }
        assert_eq!(ordered(&links, "a", "c1 b1 a1 c2 a2"), "a1 a2 b1 c1 c2");
        assert_eq!(ordered(&links, "c", "b1 a1"), "a1 b1");
        links.set_down("b", "a");
        assert_eq!(ordered(&links, "a", "b1 c1 a1"), "a1 c1 b1");
    }
}
