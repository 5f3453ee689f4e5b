//! Checks reads of counters against the consistency level of the reading mount (see docs/consistency.md).
//!
//! A counter is a file with one writer. Creating it is change 1, and each later change k sets both its size and its
//! modification time to k; a reader that does not find the file sees 0. With one writer and increasing values, each
//! level reduces to bounds on the value read, so a history of any length is checked without a search.
//!
//! | level | a read returns |
//! |---|---|
//! | `eventual` | a state that existed; and the last one, once the masters have converged |
//! | `session` | also nothing older than the mount's own changes and its earlier reads |
//! | `bounded(t)` | also nothing older than the changes that completed t before it began |
//! | `strong` | nothing older than any change or strong read that completed before it began: it is linearizable |

use std::collections::BTreeMap;
use std::time::Duration;

/// Without faults, every read reflects the changes that completed this long ago.
pub(crate) const CONVERGENCE: Duration = Duration::from_secs(5);

/// What a mount is promised.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Level {
    Strong,
    Session,
    Bounded(Duration),
    Eventual,
}

/// The two attributes that every change sets to the same value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Value {
    pub(crate) size: u64,
    pub(crate) mtime: u64,
}

impl Value {
    pub(crate) fn of(number: u64) -> Self {
        Self { size: number, mtime: number }
    }
}

/// A completed read. A mount has one read in progress at a time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Read {
    /// The client incarnation that read.
    pub(crate) mount: usize,
    pub(crate) level: Level,
    /// When the read began and ended.
    pub(crate) from: Duration,
    pub(crate) to: Duration,
    pub(crate) value: Value,
}

/// The history of one counter.
#[derive(Debug, Default)]
struct Counter {
    inode: Option<u64>,
    /// The highest change that has begun.
    begun: u64,
    /// When each change completed, from change 1 on.
    completed: Vec<Duration>,
    /// When a strong read first returned each value.
    returned: BTreeMap<u64, Duration>,
    /// The last value that each mount read.
    last_read: BTreeMap<usize, u64>,
}

impl Counter {
    /// Returns the last change that completed before `time`.
    fn completed_before(&self, time: Duration) -> u64 {
        self.completed.partition_point(|completed| *completed < time) as u64
    }

    /// Returns the highest value that a strong read returned before `time`.
    fn returned_before(&self, time: Duration) -> u64 {
        self.returned.iter().rev().find(|(_, at)| **at < time).map_or(0, |(value, _)| *value)
    }
}

/// All counters, by the client incarnation that writes them.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    counters: BTreeMap<usize, Counter>,
    /// Since when all masters are connected and no fault occurs.
    pub(crate) calm_since: Option<Duration>,
    /// Number of reads that missed a completed change, as their level allows.
    pub(crate) stale_reads: u64,
}

impl Counters {
    /// Begins the next change of a writer's counter and returns its number.
    pub(crate) fn begin(&mut self, writer: usize) -> u64 {
        let counter = self.counters.entry(writer).or_default();
        counter.begun += 1;
        counter.begun
    }

    /// Completes that change.
    pub(crate) fn complete(&mut self, writer: usize, inode: u64, now: Duration) {
        let counter = self.counters.entry(writer).or_default();
        counter.inode = Some(inode);
        counter.completed.push(now);
    }

    /// Returns a counter's inode, once its creation has completed.
    pub(crate) fn inode(&self, writer: usize) -> Option<u64> {
        self.counters.get(&writer)?.inode
    }

    /// Returns the writers of the newest counters.
    pub(crate) fn newest(&self, count: usize) -> Vec<usize> {
        self.counters.keys().rev().take(count).copied().collect()
    }

    /// Records a read of a writer's counter. Returns the violation, if any.
    pub(crate) fn observe(&mut self, writer: usize, read: Read) -> Option<String> {
        let counter = self.counters.entry(writer).or_default();
        let (Read { mount, level, from, to, .. }, seen) = (read, read.value.size);
        let describe = |invariant: &str, why: String| {
            format!("{invariant}: a {level:?} read of counter {writer} from {from:?} to {to:?} shows {why}")
        };
        if read.value != Value::of(seen) || seen > counter.begun {
            return Some(describe("state_existed", format!("{:?}, which it never was", read.value)));
        }
        let current = counter.completed_before(from);
        let earlier = counter.last_read.insert(mount, seen).unwrap_or(0);
        let own = if mount == writer { counter.completed.len() as u64 } else { 0 };
        let mut floors = Vec::new();
        match level {
            Level::Strong => {
                floors.push(("linearizable", current.max(counter.returned_before(from))));
                counter.returned.entry(seen).or_insert(to);
            }
            Level::Session => floors.extend([("reads_own_changes", own), ("reads_are_monotonic", earlier)]),
            Level::Bounded(limit) => floors.extend([
                ("reads_own_changes", own),
                ("reads_are_monotonic", earlier),
                ("staleness_is_bounded", counter.completed_before(from.saturating_sub(limit))),
            ]),
            Level::Eventual => {}
        }
        if self.calm_since.is_some_and(|since| since + CONVERGENCE <= from) {
            floors.push(("reads_converge", counter.completed_before(from - CONVERGENCE)));
        }
        self.stale_reads += u64::from(seen < current);
        let (invariant, floor) = floors.into_iter().find(|(_, floor)| seen < *floor)?;
        Some(describe(invariant, format!("{seen} instead of {floor} or later")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WRITER: usize = 0;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    /// Changes 1 and 2 completed at 10 and 20 ms, and change 3 is in progress.
    fn counters() -> Counters {
        let mut counters = Counters::default();
        for at in [10, 20] {
            counters.begin(WRITER);
            counters.complete(WRITER, 7, ms(at));
        }
        counters.begin(WRITER);
        counters
    }

    /// Returns the invariant that the last of these reads violates. Each is a mount, a start time and a value.
    fn violated(level: Level, reads: &[(usize, u64, u64)]) -> Option<String> {
        let mut counters = counters();
        let observe = |&(mount, from, value): &(usize, u64, u64)| {
            let read = Read { mount, level, from: ms(from), to: ms(from + 2), value: Value::of(value) };
            counters.observe(WRITER, read)
        };
        let violation = reads.iter().map(observe).collect::<Vec<_>>().pop().flatten()?;
        violation.split(':').next().map(str::to_owned)
    }

    #[test]
    fn each_level_allows_exactly_its_anomalies() {
        let (strong, session, eventual) = (Level::Strong, Level::Session, Level::Eventual);
        let bounded = Level::Bounded(ms(15));
        type Case<'a> = (Level, &'a [(usize, u64, u64)], Option<&'a str>);
        let cases: [Case<'_>; 13] = [
            (strong, &[(1, 19, 1), (1, 30, 2), (1, 40, 3)], None),
            (strong, &[(1, 21, 1)], Some("linearizable")),
            (strong, &[(1, 30, 3), (2, 31, 2)], None),
            (strong, &[(1, 30, 3), (2, 33, 2)], Some("linearizable")),
            (session, &[(1, 30, 3), (2, 99, 0)], None),
            (session, &[(WRITER, 30, 1)], Some("reads_own_changes")),
            (session, &[(1, 30, 2), (1, 40, 1)], Some("reads_are_monotonic")),
            (bounded, &[(1, 35, 1)], None),
            (bounded, &[(1, 36, 1)], Some("staleness_is_bounded")),
            (bounded, &[(1, 21, 2), (1, 24, 1)], Some("reads_are_monotonic")),
            (bounded, &[(WRITER, 21, 1)], Some("reads_own_changes")),
            (eventual, &[(WRITER, 30, 3), (WRITER, 40, 0)], None),
            (eventual, &[(1, 30, 4)], Some("state_existed")),
        ];
        for (level, reads, expected) in cases {
            assert_eq!(violated(level, reads).as_deref(), expected, "{level:?} {reads:?}");
        }
    }

    #[test]
    fn eventual_read_is_whole_and_converges() {
        let mut counters = counters();
        let read = |value| Read { mount: 1, level: Level::Eventual, from: ms(9000), to: ms(9001), value };
        assert!(counters.observe(WRITER, read(Value { size: 2, mtime: 1 })).is_some());
        assert!(counters.observe(WRITER, read(Value::of(1))).is_none());
        counters.calm_since = Some(ms(30));
        assert!(counters.observe(WRITER, read(Value::of(1))).is_some());
        assert!(counters.observe(WRITER, read(Value::of(2))).is_none(), "the last change may never happen");
    }
}
