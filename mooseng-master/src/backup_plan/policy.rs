//! Chooses the chunkservers for a new archive, and the archives that expire. Pure.

use std::collections::BTreeSet;

use mooseng_types::TimeNs;

const DAY_NS: i64 = 86_400 * 1_000_000_000;
/// An archive that is dated further ahead was made with a wrong clock.
const AHEAD_MAX_S: u64 = 600;

/// A chunkserver that may take an archive.
#[derive(Clone, Debug)]
pub(crate) struct Candidate<'a> {
    pub(crate) address: &'a str,
    /// Its region, rack and host.
    pub(crate) domains: [&'a str; 3],
    /// Whether it may be lost together with a master.
    pub(crate) is_beside_master: bool,
    /// Whether it failed during the previous backup.
    pub(crate) has_failed: bool,
    pub(crate) archives: usize,
}

/// Takes the candidate that is least likely to be lost together with the `chosen` ones or the masters.
pub(crate) fn take_best<'a>(
    left: &mut Vec<Candidate<'a>>,
    chosen: &[Candidate<'a>],
) -> Option<Candidate<'a>> {
    let cost = |candidate: &Candidate<'_>| {
        // How many chosen servers share its region, its rack and its host.
        let shared = [1, 2, 3].map(|depth| {
            chosen.iter().filter(|to| to.domains[..depth] == candidate.domains[..depth]).count()
        });
        (candidate.has_failed, shared, candidate.is_beside_master, candidate.archives)
    };
    let best = (0..left.len()).min_by_key(|at| cost(&left[*at]))?;
    Some(left.remove(best))
}

/// Whether an archive can have been made at this time.
pub(crate) fn is_plausible(created: TimeNs, now: TimeNs) -> bool {
    created.seconds_since(now) <= AHEAD_MAX_S
}

/// An archive's id, and its time if it is usable.
pub(crate) type Dated = (String, Option<TimeNs>);

/// Returns the ids beyond the `keep` most useful of `backups`, which has the newest first. The newest take half of the
/// places, and the last of each earlier day the rest. Nothing expires by age, so a wrong clock cannot remove all.
pub(crate) fn expired(backups: &[Dated], keep: usize, now: TimeNs) -> Vec<String> {
    let mut days = BTreeSet::new();
    let mut dated = 0;
    // Rank 0 is kept first: the newest, and the last of each day. Other dated archives have rank 1, and unusable ones
    // rank 2. The sort is stable, so within a rank the newer archive wins.
    let mut rank = |(_, created): &Dated| {
        let Some(created) = created.filter(|created| is_plausible(*created, now)) else { return 2 };
        dated += 1;
        // The newest archive comes first, so the first one seen of a day is that day's last.
        let is_last_of_day = days.insert(created.raw().div_euclid(DAY_NS));
        let is_among_newest = dated <= keep.div_ceil(2);
        if is_last_of_day || is_among_newest { 0 } else { 1 }
    };
    let mut ranked: Vec<(u8, &Dated)> = backups.iter().map(|backup| (rank(backup), backup)).collect();
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.iter().skip(keep).map(|(_, (id, _))| id.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn back_up(backups: &mut Vec<Dated>, hour: i64) -> Vec<i64> {
        let now = TimeNs::from_timespec(hour * 3600, 0);
        backups.push((hour.to_string(), Some(now)));
        backups.sort_by_key(|backup| -backup.0.parse::<i64>().unwrap());
        let gone = expired(backups, 12, now);
        backups.retain(|backup| !gone.contains(&backup.0));
        backups.iter().map(|backup| hour - backup.0.parse::<i64>().unwrap()).collect()
    }

    #[test]
    fn retention_keeps_recent_and_daily_backups_whatever_the_clock_does() {
        let mut backups = Vec::new();
        for hour in 0..492 {
            drop(back_up(&mut backups, hour));
        }
        assert_eq!(back_up(&mut backups, 492), [0, 1, 2, 3, 4, 5, 13, 37, 61, 85, 109, 133]);
        assert_eq!(back_up(&mut backups, 900_000).len(), 12);
        assert_eq!(back_up(&mut backups, 493)[..2], [0, 1]);
        let ages = back_up(&mut backups, 1);
        assert!(ages.len() == 12 && ages.contains(&0) && ages.contains(&-492), "{ages:?}");
    }

    #[test]
    fn copies_spread_over_regions_and_hosts_and_avoid_masters() {
        let server = |address, region, host, is_beside_master| Candidate {
            address,
            domains: [region, "", host],
            is_beside_master,
            has_failed: address == "failed",
            archives: 0,
        };
        let mut left = vec![
            server("failed", "north", "n", false),
            server("master", "east", "m", true),
            server("a1", "east", "a", false),
            server("a2", "east", "a", false),
            server("west", "west", "w", true),
        ];
        let mut chosen = Vec::new();
        while let Some(best) = take_best(&mut left, &chosen) {
            chosen.push(best);
        }
        let order: Vec<_> = chosen.iter().map(|server| server.address).collect();
        assert_eq!(order, ["a1", "west", "master", "a2", "failed"]);
    }
}
