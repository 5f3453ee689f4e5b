//! Measures how long each master takes to store a log entry, by following some of the leader's entries. A master that
//! is always a moment late never lags for long, but would slow every change once the majority needs it.

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_protocol::health::ProbeSeries;
use mooseng_types::MasterId;

use super::outlier::{SYNC, Verdict};

/// A log without a new entry for this long is idle, and then no master is late.
const IDLE: Duration = Duration::from_secs(5);

/// The probes of a group's members.
#[derive(Debug, Default)]
pub(crate) struct LogProbes {
    /// The leader's last index.
    last_index: u64,
    /// When that index was first seen.
    last_seen_at: Duration,
    members: BTreeMap<MasterId, Member>,
}

#[derive(Debug, Default)]
struct Member {
    series: ProbeSeries,
    /// The entry that is being followed, and since when.
    awaited: Option<(u64, Duration)>,
    verdict: Verdict,
}

impl LogProbes {
    /// Takes the leader's last index, and for each member its last stored index and the delay that its distance
    /// explains.
    pub(crate) fn sample(&mut self, now: Duration, last_index: u64, members: &[(MasterId, u64, Duration)]) {
        let has_grown = last_index != self.last_index;
        if has_grown {
            self.last_index = last_index;
            self.last_seen_at = now;
        }
        self.members.retain(|id, _| members.iter().any(|(member, ..)| member == id));
        for &(id, stored, distance) in members {
            let member = self.members.entry(id).or_default();
            // A probe starts when the last entry is new, or when the log is idle.
            if member.series.is_due(now) && (has_grown || now >= self.last_seen_at + IDLE) {
                member.awaited.get_or_insert((last_index, now));
            }
            if let Some((_, since)) = member.awaited.take_if(|(index, _)| stored >= *index) {
                member.series.record(now, now.saturating_sub(since + distance));
            }
        }
        let mut all: Vec<u32> = self.members.values().map(|member| member.series.typical_ms()).collect();
        all.sort_unstable();
        for member in self.members.values_mut() {
            member.verdict.update(now, SYNC, member.series.typical_ms(), &all);
        }
    }

    /// Returns how long a master takes to store an entry; 0 unless that is slow.
    pub(crate) fn slow_ms(&self, id: MasterId) -> u32 {
        self.members.get(&id).map_or(0, |member| member.verdict.slow_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_master_is_slow_unless_it_is_distant_or_all_are_late() {
        let ms = Duration::from_millis;
        // The leader appends an entry every millisecond for 30 s.
        let slow = |delays: [u64; 3], distance, until| {
            let mut probes = LogProbes::default();
            let ids = [1, 2, 3].map(MasterId::from_raw);
            for now in (1000..until).step_by(10) {
                let member = |at: usize| (ids[at], u64::min(now - delays[at], 30_000), ms(distance));
                probes.sample(ms(now), now.min(30_000), &[0, 1, 2].map(member));
            }
            ids.map(|id| probes.slow_ms(id))
        };
        assert_eq!(slow([0, 10, 300], 0, 30_000), [0, 0, 300]);
        assert_eq!(slow([0, 10, 300], 0, 50_000), [0; 3], "the log is idle");
        assert_eq!(slow([0, 10, 300], 280, 30_000), [0; 3]);
        assert_eq!(slow([200, 300, 600], 0, 30_000), [0; 3]);
    }
}
