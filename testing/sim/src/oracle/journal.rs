//! Checks the file that all clients append to. Each record must appear once, intact, and after all records that
//! completed before it began.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Completion;

/// Size of a record in bytes. Its content is its number, repeated.
pub(crate) const RECORD: usize = 256;

/// One record.
#[derive(Clone, Debug)]
struct Record {
    incarnation: usize,
    invoked: Duration,
    /// When a close or a sync that covers it returned.
    done: Option<Duration>,
    synced: bool,
    /// Whether its loss was reported, or its client or session ended.
    ended: bool,
}

/// All records. A record's number is its index plus 1.
#[derive(Clone, Debug, Default)]
pub(crate) struct Journal {
    records: Vec<Record>,
    power_lost: Option<Duration>,
}

impl Journal {
    /// Begins an append and returns its number.
    pub(crate) fn begin(&mut self, incarnation: usize, now: Duration) -> u64 {
        self.records.push(Record { incarnation, invoked: now, done: None, synced: false, ended: false });
        self.records.len() as u64
    }

    /// Records the outcome of all appends that a client made before `begun`.
    pub(crate) fn complete(&mut self, incarnation: usize, begun: Duration, now: Duration, what: Completion) {
        for record in &mut self.records {
            if record.incarnation != incarnation || record.invoked > begun || record.ended || record.synced {
                continue;
            }
            match what {
                Completion::Lost | Completion::Dead => record.ended = true,
                Completion::Closed | Completion::Synced => {
                    record.done.get_or_insert(now);
                    record.synced = what == Completion::Synced;
                }
            }
        }
    }

    /// Records that a server lost power.
    pub(crate) fn power_was_lost(&mut self, now: Duration) {
        self.power_lost = Some(now);
    }

    /// Returns the violations in the records read at the end. `seen` lists them in file order, each as the numbers that
    /// it contains.
    pub(crate) fn check(&self, seen: &[Vec<u64>]) -> Vec<String> {
        let mut problems = Vec::new();
        let mut places = BTreeMap::new();
        for (place, numbers) in seen.iter().enumerate() {
            for number in numbers.iter().filter(|number| **number != 0) {
                match usize::try_from(*number).ok().and_then(|number| self.records.get(number - 1)) {
                    None => problems.push(format!("place {place} shows {number}, which no client appended")),
                    Some(_) if *places.entry(*number).or_insert(place) != place => {
                        problems.push(format!("record {number} is there twice"));
                    }
                    Some(record) if numbers.len() > 1 && self.must_be_there(record) => {
                        problems.push(format!("record {number} is torn: {numbers:?}"));
                    }
                    Some(_) => {}
                }
            }
        }
        // A record must follow every record that completed before it began.
        for (number, record) in (1u64..).zip(&self.records) {
            let Some(place) = places.get(&number) else {
                if self.must_be_there(record) {
                    problems.push(format!("record {number} is missing: {record:?}"));
                }
                continue;
            };
            let behind = (1u64..).zip(&self.records).find(|(other, earlier)| {
                earlier.done.is_some_and(|done| done < record.invoked)
                    && places.get(other).is_some_and(|other| other > place)
            });
            if let Some((other, _)) = behind {
                problems.push(format!("record {number} lies before {other}, which was done before it began"));
            }
        }
        problems
    }

    fn must_be_there(&self, record: &Record) -> bool {
        let safe = self.power_lost.is_none_or(|lost| lost < record.invoked);
        record.synced || (!record.ended && safe && record.done.is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn missing_duplicate_torn_or_reordered_record_is_detected() {
        let mut journal = Journal::default();
        for at in [1, 3] {
            journal.begin(1, ms(at));
            journal.complete(1, ms(at), ms(at + 1), Completion::Synced);
        }
        journal.begin(2, ms(5));
        let check =
            |seen: &[&[u64]]| journal.check(&seen.iter().map(|place| place.to_vec()).collect::<Vec<_>>());
        assert!(check(&[&[1], &[2]]).is_empty(), "the third was never done");
        assert!(check(&[&[1], &[0], &[2], &[3]]).is_empty(), "a lost record leaves a hole");
        assert!(check(&[&[1], &[2], &[0, 3]]).is_empty(), "and may be torn");
        assert_eq!(check(&[&[1]]).len(), 1, "missing");
        assert_eq!(check(&[&[1], &[2], &[1]]).len(), 1, "doubled");
        assert_eq!(check(&[&[1], &[0, 2]]).len(), 1, "torn");
        assert_eq!(check(&[&[2], &[1]]).len(), 1, "out of order");
        assert_eq!(check(&[&[1], &[2], &[9]]).len(), 1, "never appended");
    }
}
