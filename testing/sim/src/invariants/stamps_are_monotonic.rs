//! *Along every log, stamps never go back*, whatever happens to the masters' wall clocks (Kulkarni et al., "Logical
//! Physical Clocks"). This is checked as entries reach the disks, so it includes entries that are never committed.
//! The one exception is the entry that begins a new era, after a clock that was far ahead has been corrected.

use std::collections::BTreeMap;

use mooseng_types::TimeNs;

use super::Appended;

/// A new era sets the clock back by more than this.
const ERA_STEP_MS: i64 = 60_000;

/// The latest stamp up to each entry, by index and term. Raft's own entries have no stamp.
#[derive(Debug, Default)]
pub(crate) struct Stamps(BTreeMap<(u64, u64), Option<TimeNs>>);

impl Stamps {
    /// `master` appends an entry.
    pub(crate) fn observe(&mut self, master: u64, entry: &Appended) -> Option<String> {
        let Appended { index, term, before, stamp, adjusts_clock, .. } = *entry;
        if self.0.contains_key(&(index, term)) {
            return None;
        }
        let previous = before.and_then(|before| self.0.get(&(index - 1, before))).copied().flatten();
        self.0.insert((index, term), stamp.or(previous));
        let (stamp, previous) = stamp.zip(previous).filter(|(stamp, previous)| stamp < previous)?;
        let back_ms = (previous.raw() - stamp.raw()) / 1_000_000;
        (!adjusts_clock || back_ms <= ERA_STEP_MS).then(|| {
            format!(
                "stamps_are_monotonic: master {master} stamps entry {index} of term {term} {back_ms} ms back"
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stamp_is_compared_with_its_own_log_only() {
        let mut stamps = Stamps::default();
        let mut goes_back = |index, (before, term), stamp: Option<i64>| {
            let (before, stamp) = (Some(before), stamp.map(TimeNs::from_raw));
            stamps.observe(1, &Appended { index, term, before, stamp, ..Appended::default() }).is_some()
        };
        assert!(!goes_back(1, (1, 1), Some(10)));
        assert!(!goes_back(2, (1, 1), Some(90)));
        assert!(!goes_back(2, (1, 2), None), "a new leader replaces the entry");
        assert!(!goes_back(3, (2, 2), Some(20)));
        assert!(!goes_back(4, (2, 3), None));
        assert!(goes_back(5, (3, 3), Some(19)), "across an entry without a stamp");
    }
}
