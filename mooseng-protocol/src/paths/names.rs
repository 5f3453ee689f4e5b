//! The last known addresses of host names, and which names to look up next. Pure.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

use crate::schema::PathFault;

/// A lookup that takes longer has waited for a name server that does not answer.
pub const SLOW_LOOKUP: Duration = Duration::from_secs(2);
/// A name with a fault is looked up again after this time, so that its recovery is noticed.
const RETRY: Duration = Duration::from_secs(2);
/// The most names that the table holds. A further one evicts the one that was used least recently.
const NAMES_MAX: usize = 8192;

/// What is known about a name.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Lookup {
    /// The last addresses found. They outlast every failure.
    pub sockets: Vec<SocketAddr>,
    /// The error of the last lookup, if it failed.
    pub error: Option<String>,
    /// Since when lookups have failed or been slow.
    pub faulty_since: Option<Duration>,
}

impl Lookup {
    /// Whether the first lookup has yet to end.
    #[must_use]
    pub fn is_pending(&self) -> bool {
        self.sockets.is_empty() && self.error.is_none()
    }

    /// Returns what is wrong with the name.
    #[must_use]
    pub fn fault(&self) -> PathFault {
        match (&self.error, self.faulty_since) {
            (Some(_), _) => PathFault::NameUnresolved,
            (None, Some(_)) => PathFault::NameSlow,
            (None, None) => PathFault::None,
        }
    }
}

/// Turns `HOST:PORT` into socket addresses without waiting.
pub trait Resolver {
    /// Returns what is known about `address`, and has it looked up in the background if that is older than `max_age`.
    fn known(&mut self, address: &str, max_age: Duration, now: Duration) -> Lookup;
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    Queued,
    RunningSince(Duration),
    EndedAt(Duration),
}

#[derive(Debug)]
struct Entry {
    lookup: Lookup,
    stage: Stage,
    used: Duration,
}

/// The names that a process uses. At most one lookup of each runs at a time.
#[derive(Debug, Default)]
pub struct NameTable {
    entries: BTreeMap<String, Entry>,
    queue: VecDeque<String>,
}

impl Resolver for NameTable {
    fn known(&mut self, address: &str, max_age: Duration, now: Duration) -> Lookup {
        if let Ok(literal) = address.parse() {
            return Lookup { sockets: vec![literal], ..Lookup::default() };
        }
        let Some(entry) = self.entries.get_mut(address) else {
            self.add(address, now);
            return Lookup::default();
        };
        entry.used = now;
        let max_age = if entry.lookup.faulty_since.is_some() { max_age.min(RETRY) } else { max_age };
        match entry.stage {
            Stage::EndedAt(ended) if now.saturating_sub(ended) >= max_age => {
                entry.stage = Stage::Queued;
                self.queue.push_back(address.to_owned());
            }
            Stage::RunningSince(began) if now.saturating_sub(began) >= SLOW_LOOKUP => {
                entry.lookup.faulty_since.get_or_insert(began);
            }
            Stage::Queued | Stage::RunningSince(_) | Stage::EndedAt(_) => {}
        }
        entry.lookup.clone()
    }
}

impl NameTable {
    fn add(&mut self, address: &str, now: Duration) {
        if self.entries.len() >= NAMES_MAX
            && let Some((oldest, _)) = self.entries.iter().min_by_key(|(_, entry)| entry.used)
        {
            let oldest = oldest.clone();
            self.entries.remove(&oldest);
            self.queue.retain(|queued| *queued != oldest);
        }
        let entry = Entry { lookup: Lookup::default(), stage: Stage::Queued, used: now };
        self.entries.insert(address.to_owned(), entry);
        // A caller may be waiting for a new name, and never for a refresh, so a new name goes first.
        self.queue.push_front(address.to_owned());
    }

    /// Returns the next name to look up. [`NameTable::record`] must follow.
    pub fn begin_next(&mut self, now: Duration) -> Option<String> {
        let address = self.queue.pop_front()?;
        if let Some(entry) = self.entries.get_mut(&address) {
            entry.stage = Stage::RunningSince(now);
        }
        Some(address)
    }

    /// Records the result of a lookup.
    pub fn record(&mut self, address: &str, result: Result<Vec<SocketAddr>, String>, now: Duration) {
        let Some(entry) = self.entries.get_mut(address) else { return };
        let Stage::RunningSince(began) = entry.stage else { return };
        entry.stage = Stage::EndedAt(now);
        if result.is_err() || now.saturating_sub(began) >= SLOW_LOOKUP {
            entry.lookup.faulty_since.get_or_insert(began);
        } else {
            entry.lookup.faulty_since = None;
        }
        match result {
            Ok(sockets) => {
                entry.lookup.sockets = sockets;
                entry.lookup.error = None;
            }
            Err(error) => entry.lookup.error = Some(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAME: &str = "one:1";
    const SECOND: Duration = Duration::from_secs(1);

    fn at(host: u8) -> Vec<SocketAddr> {
        vec![([10, 0, 0, host], 1).into()]
    }

    #[test]
    fn addresses_outlast_a_dead_name_server_and_follow_a_move() {
        let mut table = NameTable::default();
        assert!(table.known(NAME, SECOND, Duration::ZERO).is_pending());
        assert_eq!(table.begin_next(Duration::ZERO).unwrap(), NAME);
        table.record(NAME, Ok(at(1)), Duration::ZERO);
        assert_eq!(table.known(NAME, SECOND, SECOND / 2).sockets, at(1));
        assert_eq!(table.begin_next(SECOND / 2), None, "the result is fresh");

        table.known(NAME, SECOND, SECOND);
        table.begin_next(SECOND).unwrap();
        let during = table.known(NAME, SECOND, 5 * SECOND);
        assert_eq!((during.fault(), during.sockets), (PathFault::NameSlow, at(1)));
        assert_eq!(table.begin_next(5 * SECOND), None, "one lookup runs already");
        table.record(NAME, Err("no answer".into()), 20 * SECOND);

        let after = table.known(NAME, Duration::MAX, 30 * SECOND);
        assert_eq!((after.fault(), after.faulty_since), (PathFault::NameUnresolved, Some(SECOND)));
        assert_eq!(after.sockets, at(1));
        table.begin_next(30 * SECOND).unwrap();
        table.record(NAME, Ok(at(2)), 30 * SECOND);
        assert_eq!(table.known(NAME, SECOND, 30 * SECOND), Lookup { sockets: at(2), ..Lookup::default() });
    }

    #[test]
    fn literal_needs_no_lookup_and_the_table_is_bounded() {
        let mut table = NameTable::default();
        assert_eq!(table.known("10.0.0.1:1", SECOND, SECOND).sockets, at(1));
        assert_eq!(table.begin_next(SECOND), None);
        for number in 0..NAMES_MAX + 3 {
            table.known(&format!("host{number}:1"), SECOND, SECOND);
        }
        assert_eq!((table.entries.len(), table.queue.len()), (NAMES_MAX, NAMES_MAX));
    }
}
