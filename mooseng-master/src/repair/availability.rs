//! Classifies chunkservers by how long they have been absent.
//!
//! A server's *standing* is its `Availability`. The values order from present to longest absent.

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_types::ServerId;

use super::Limits;

/// A chunkserver's availability, as seen by repair.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Availability {
    /// It is up and has reported all its copies.
    Serving,
    /// It is absent but may return at any moment.
    Away,
    /// It has been absent for longer than an endangered chunk waits.
    Missed,
    /// It has been absent for so long that its copies are re-replicated.
    Gone,
}

/// What this leader has last seen of a server.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Seen {
    /// Whether it is up and has reported all its copies.
    pub(crate) serving: bool,
    /// When it last contacted this master.
    pub(crate) heard: Option<Duration>,
    /// Whether it is in maintenance, so that its absence is expected.
    pub(crate) in_maintenance: bool,
}

impl Availability {
    /// Returns a server's standing. Silence counts at the earliest from when this master became leader, since the
    /// server was in contact with another before.
    pub(crate) fn of(seen: Seen, now: Duration, led_since: Duration, limits: &Limits) -> Self {
        let silent = now.saturating_sub(seen.heard.map_or(led_since, |heard| heard.max(led_since)));
        match silent {
            _ if seen.serving => Self::Serving,
            _ if seen.in_maintenance => Self::Away,
            silent if silent >= limits.tuning.repair_delay => Self::Gone,
            silent if silent >= limits.patience_in_danger => Self::Missed,
            _ => Self::Away,
        }
    }
}

/// The standings of all servers.
#[derive(Debug, Default)]
pub(crate) struct Availabilities(BTreeMap<ServerId, Availability>);

impl Availabilities {
    /// Returns a server's standing. A server that was never seen is away.
    pub(crate) fn of(&self, server: ServerId) -> Availability {
        self.0.get(&server).copied().unwrap_or(Availability::Away)
    }

    /// How many are not serving.
    pub(crate) fn away(&self) -> usize {
        self.0.values().filter(|availability| **availability != Availability::Serving).count()
    }

    /// Updates all standings and returns the servers whose standing changed.
    pub(crate) fn follow(
        &mut self,
        current: impl Iterator<Item = (ServerId, Availability)>,
    ) -> Vec<ServerId> {
        let before = std::mem::replace(&mut self.0, current.collect());
        let has_changed =
            |(server, availability): &(&ServerId, &Availability)| before.get(server) != Some(availability);
        self.0.iter().filter(has_changed).map(|(server, _)| *server).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silence_counts_from_leadership_start() {
        let limits = Limits::default();
        let at = Duration::from_secs;
        let availability = |serving, heard: Option<u64>, now| {
            let seen = Seen { serving, heard: heard.map(at), in_maintenance: false };
            Availability::of(seen, at(now), at(100), &limits)
        };
        assert_eq!(availability(true, Some(1), 500), Availability::Serving);
        assert_eq!(availability(false, Some(1), 101), Availability::Away, "it contacted the previous leader");
        assert_eq!(availability(false, None, 107), Availability::Away);
        assert_eq!(availability(false, None, 108), Availability::Missed);
        assert_eq!(availability(false, Some(120), 149), Availability::Missed);
        assert_eq!(availability(false, Some(120), 150), Availability::Gone);
        let in_maintenance = Seen { serving: false, heard: None, in_maintenance: true };
        assert_eq!(Availability::of(in_maintenance, at(9999), at(100), &limits), Availability::Away);
    }

    #[test]
    fn only_changed_availability_is_reported() {
        let mut availabilities = Availabilities::default();
        let [one, two] = [1, 2].map(ServerId::from_raw);
        let follow = |availabilities: &mut Availabilities, list: &[(ServerId, Availability)]| {
            availabilities.follow(list.iter().copied())
        };
        assert_eq!(availabilities.of(one), Availability::Away);
        assert_eq!(
            follow(&mut availabilities, &[(one, Availability::Serving), (two, Availability::Away)]),
            [one, two]
        );
        assert_eq!(
            follow(&mut availabilities, &[(one, Availability::Serving), (two, Availability::Missed)]),
            [two]
        );
        assert_eq!(
            (follow(&mut availabilities, &[(one, Availability::Serving)]), availabilities.away()),
            (vec![], 0),
            "one was removed"
        );
    }
}
