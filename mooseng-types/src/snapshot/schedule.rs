//! When scheduled snapshots are taken, and which are kept. Periods are those of UTC.

use crate::TimeNs;

const HOUR: u64 = 3600;
const DAY: u64 = 24 * HOUR;

/// How many snapshots are kept, by five rules in this order: the latest ones, and the last of each recent hour, day,
/// week and month that has any.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Retention(pub [u32; 5]);

/// The schedule of a directory.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Schedule {
    /// The directory's path from the cell's root, for display.
    pub path: Vec<u8>,
    /// The length of the periods that get one snapshot each.
    pub every_s: u32,
    /// The snapshots to keep.
    pub retention: Retention,
    /// When it was set, or last took a snapshot.
    pub since: TimeNs,
    /// Whether it has taken one.
    pub has_run: bool,
}

fn seconds(time: TimeNs) -> u64 {
    time.seconds_since(TimeNs::from_raw(0))
}

/// Returns the year, month and day.
fn date(seconds: u64) -> (u64, u64, u64) {
    let is_leap = |year: u64| {
        u64::from(year.is_multiple_of(4) && (!year.is_multiple_of(100) || year.is_multiple_of(400)))
    };
    let mut year = 1970;
    let mut month = 0;
    let mut day = seconds / DAY;
    while day >= 365 + is_leap(year) {
        day = day - 365 - is_leap(year);
        year += 1;
    }
    let lengths = [31, 28 + is_leap(year), 31, 30, 31, 30, 31, 31, 30, 31, 30, 31];
    while day >= lengths[month] {
        day -= lengths[month];
        month += 1;
    }
    (year, month as u64 + 1, day + 1)
}

/// Returns a name such as `auto-2026-03-01-123005`.
#[must_use]
pub fn dated_name(prefix: &str, time: TimeNs) -> String {
    let at = seconds(time);
    let (year, month, day) = date(seconds(time));
    format!("{prefix}{year}-{month:02}-{day:02}-{:02}{:02}{:02}", at % DAY / HOUR, at % HOUR / 60, at % 60)
}

impl Retention {
    /// Returns the numbers of the snapshots to remove, given all numbers and times, the newest first. The newest always
    /// stays.
    pub fn surplus(self, snapshots: impl Iterator<Item = (u64, TimeNs)>) -> Vec<u64> {
        // Each rule has the number of snapshots that it may still keep, and the period of the last one that it kept.
        let mut rules = self.0.map(|left| (left, None));
        let mut surplus = Vec::new();
        for (position, (number, time)) in snapshots.enumerate() {
            let at = seconds(time);
            let (year, month, _) = date(seconds(time));
            // The snapshot's period under each rule. Under the first, every snapshot is a period of its own. Three days
            // are added for the week, because 1970 began on a Thursday, and weeks begin on Mondays.
            let periods = [number, at / HOUR, at / DAY, (at / DAY + 3) / 7, year * 12 + month];
            let mut is_kept = position == 0;
            for ((left, last), period) in rules.iter_mut().zip(periods) {
                if *left > 0 && *last != Some(period) {
                    *last = Some(period);
                    *left -= 1;
                    is_kept = true;
                }
            }
            if !is_kept {
                surplus.push(number);
            }
        }
        surplus
    }
}

impl Schedule {
    /// Whether the present period lacks its snapshot.
    #[must_use]
    pub fn is_due(&self, now: TimeNs) -> bool {
        let period = |time| seconds(time) / u64::from(self.every_s.max(1));
        !self.has_run || period(now) != period(self.since)
    }

    /// Whether a snapshot is more than five minutes late.
    #[must_use]
    pub fn is_overdue(&self, now: TimeNs) -> bool {
        // The first snapshot is due as soon as the schedule is set.
        let due_after_s = if self.has_run { self.every_s } else { 0 };
        now.seconds_since(self.since) > u64::from(due_after_s) + 5 * 60
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> TimeNs {
        TimeNs::from_raw(0).plus_ms(seconds * 1000)
    }

    #[test]
    fn names_follow_the_calendar() {
        assert_eq!(dated_name("", at(1_709_251_199)), "2024-02-29-235959");
        assert_eq!(dated_name("a-", at(1_735_689_600)), "a-2025-01-01-000000");
    }

    #[test]
    fn retention_keeps_the_last_of_each_period() {
        let kept = |counts| {
            let surplus = Retention(counts).surplus((0..1000).rev().map(|hour| (hour, at(hour * HOUR))));
            (0..1000).filter(|number| !surplus.contains(number)).collect::<Vec<_>>()
        };
        assert_eq!(kept([0; 5]), [999]);
        assert_eq!(kept([2, 0, 2, 2, 9]), [31 * 24 - 1, 39 * 24 - 1, 41 * 24 - 1, 998, 999]);
    }
}
