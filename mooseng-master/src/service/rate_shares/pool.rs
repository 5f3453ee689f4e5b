//! One rate, divided by max-min fairness: clients that want little get it, and the others get equal parts of the rest.

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_types::SessionId;

/// A limited client reports every second. After this silence, its share goes to the others.
pub(super) const MEMBER_TIMEOUT: Duration = Duration::from_secs(3);
/// The level, the most that one member gets, is recomputed only after this time multiplied by the number of members.
/// Computing it thus takes a fixed part of the leader's time.
const KEPT_PER_MEMBER: Duration = Duration::from_micros(100);
/// A client that has not used up its share may grow by this factor until its next report.
const HEADROOM: f64 = 2.0;

#[derive(Debug)]
struct Demand {
    rate: f64,
    reported: Duration,
}

#[derive(Debug, Default)]
pub(super) struct Pool {
    limit: f64,
    demands: BTreeMap<SessionId, Demand>,
    /// The most that one member gets.
    level: f64,
    level_expires: Duration,
}

impl Pool {
    pub(super) fn set_limit(&mut self, limit: f64) {
        self.limit = limit;
        self.level_expires = Duration::ZERO;
    }

    /// Records a member's demand, which may be infinite, and returns its share. That is never zero.
    pub(super) fn share(&mut self, session: SessionId, demand: f64, now: Duration) -> f64 {
        self.demands.insert(session, Demand { rate: demand, reported: now });
        if now >= self.level_expires {
            self.demands.retain(|_, demand| now < demand.reported + MEMBER_TIMEOUT);
            self.level = self.find_level();
            let members = u32::try_from(self.demands.len()).unwrap_or(u32::MAX);
            self.level_expires = now + KEPT_PER_MEMBER * members;
        }
        // Idle members get only an equal part. If each got the level, they could start together at many times the limit.
        let equal_part = self.limit / self.demands.len() as f64;
        self.level.min(equal_part.max(HEADROOM * demand))
    }

    /// Returns the rate at which the demands must be cut to add up to the limit.
    fn find_level(&self) -> f64 {
        let mut rates: Vec<f64> = self.demands.values().map(|demand| demand.rate).collect();
        rates.sort_unstable_by(f64::total_cmp);
        let mut left = self.limit;
        let mut level = self.limit;
        for (served, rate) in rates.iter().enumerate() {
            level = left / (rates.len() - served) as f64;
            if *rate >= level {
                break;
            }
            left -= rate;
        }
        level
    }
}
