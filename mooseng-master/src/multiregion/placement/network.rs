//! Network-aware placement: slow servers get fewer copies, and one copy of a new chunk goes near its writer, where the
//! write chain starts.

use std::time::Duration;

use super::{Candidate, Place};

/// The latency that halves a server's weight.
const SLOW: Duration = Duration::from_millis(20);
/// The latency that stands for a server that is known to be slow. Its weight is negligible, so it gets a copy only if
/// labels, failure domains or space leave no other choice.
pub(crate) const AVOIDED: Duration = Duration::from_secs(100_000);
/// How many percentage points above the overall utilization a server may be and still be preferred for nearby writers.
/// This is below the threshold that moves copies to emptier servers.
const FULLER_PERCENT: u128 = 2;

/// Returns the weight factor for a latency: 1 for zero or unmeasured latency, less for a slow server.
pub(super) fn speed(latency: Option<Duration>) -> f64 {
    latency.map_or(1.0, |latency| SLOW.as_secs_f64() / (SLOW + latency).as_secs_f64())
}

/// How far a server is from a client.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Distance {
    /// On the same machine.
    Host,
    /// In the same rack.
    Rack,
    /// In the same region.
    Region,
    /// In another region.
    Far,
}

impl Distance {
    /// Returns the distance between a client and a server. Empty names never match.
    #[must_use]
    pub fn between(client: &Place<'_>, server: &Place<'_>) -> Self {
        let same = |one: &str, other: &str| !one.is_empty() && one == other;
        if same(client.host, server.host) {
            Self::Host
        } else if client.region != server.region {
            Self::Far
        } else if same(client.rack, server.rack) {
            Self::Rack
        } else {
            Self::Region
        }
    }
}

/// Returns the indexes of the ready servers nearest to the writer's rack, which are preferred for a copy. Returns none
/// if all are equally near. Excludes servers more than a few percentage points above the overall utilization, so that a
/// write-heavy rack does not fill first and need rebalancing.
pub(super) fn near(writer: &Place<'_>, ready: &[(usize, Candidate<'_>)]) -> Vec<usize> {
    // The writer's own host counts as no nearer than its rack; otherwise one disk would get everything.
    let rack = Place { host: "", ..*writer };
    if rack.region.is_empty() && rack.rack.is_empty() {
        return Vec::new();
    }
    let distance = |candidate: &Candidate<'_>| Distance::between(&rack, &candidate.place());
    let nearest = ready.iter().map(|(_, candidate)| distance(candidate)).min();
    let is_near = |candidate: &Candidate<'_>| Some(distance(candidate)) == nearest;
    if ready.iter().all(|(_, candidate)| is_near(candidate)) {
        return Vec::new();
    }
    // Use MiB, so that the products cannot overflow whatever the servers report.
    let size = |candidate: &Candidate<'_>| u128::from(candidate.total_bytes >> 20);
    let used =
        |candidate: &Candidate<'_>| size(candidate).saturating_sub(u128::from(candidate.free_bytes >> 20));
    let total_size: u128 = ready.iter().map(|(_, candidate)| size(candidate)).sum();
    let total_used: u128 = ready.iter().map(|(_, candidate)| used(candidate)).sum();
    // This is `used / size <= total_used / total_size + FULLER_PERCENT / 100`, without the divisions.
    let has_space = |candidate: &Candidate<'_>| {
        used(candidate) * total_size * 100
            <= (total_used * 100 + total_size * FULLER_PERCENT) * size(candidate)
    };
    let chosen = ready.iter().filter(|(_, candidate)| is_near(candidate) && has_space(candidate));
    chosen.filter(|(_, candidate)| candidate.latency != Some(AVOIDED)).map(|(at, _)| *at).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_server_has_lower_weight() {
        assert_eq!((speed(None), speed(Some(Duration::ZERO)), speed(Some(SLOW))), (1.0, 1.0, 0.5));
    }
}
