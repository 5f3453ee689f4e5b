//! The changed names of the directories that gateways are listing.
//!
//! Each such directory has a *log*: its changed names in order, of which the oldest are forgotten when memory runs
//! short.

use std::collections::{BTreeMap, VecDeque};

use mooseng_types::{FileName, InodeId, TimeNs};

const LOGS_MAX: usize = 1024;
/// The size of all logs together.
const BYTES_MAX: usize = 32 << 20;
/// What an entry takes beside the name's bytes.
const ENTRY_BYTES: usize = 64;

/// A place in a directory's log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Cursor {
    /// When the log began, which tells it from those of earlier leaders.
    pub(crate) log: TimeNs,
    pub(crate) position: u64,
}

#[derive(Debug)]
struct Log {
    /// The place of the first name.
    first: Cursor,
    names: VecDeque<FileName>,
    read_at: TimeNs,
}

impl Log {
    fn end(&self) -> Cursor {
        Cursor { position: self.first.position + self.names.len() as u64, ..self.first }
    }
}

fn weight(name: &FileName) -> usize {
    ENTRY_BYTES + name.as_bytes().len()
}

/// The logs, by directory.
#[derive(Debug, Default)]
pub(crate) struct NameLogs {
    logs: BTreeMap<InodeId, Log>,
    bytes: usize,
}

impl NameLogs {
    /// Records the names that an entry has changed.
    pub(crate) fn record(&mut self, changed: &[(InodeId, FileName)]) {
        for (directory, name) in changed {
            if let Some(log) = self.logs.get_mut(directory) {
                // Parsing copies the name. It cannot fail, because the name is valid.
                log.names.extend(FileName::parse(name.as_bytes()));
                self.bytes += weight(name);
            }
        }
        while self.bytes > BYTES_MAX
            && let Some(longest) = self.logs.values_mut().max_by_key(|log| log.names.len())
        {
            // The longest log loses its oldest eighth.
            let count = longest.names.len().div_ceil(8);
            self.bytes -= longest.names.drain(..count).map(|name| weight(&name)).sum::<usize>();
            longest.first.position += count as u64;
            longest.names.shrink_to(2 * longest.names.len());
        }
    }

    /// Returns the end of a directory's log, which begins now if there is none.
    pub(crate) fn watch(&mut self, directory: InodeId, now: TimeNs) -> Cursor {
        if self.logs.len() >= LOGS_MAX && !self.logs.contains_key(&directory) {
            let idlest = self.logs.iter().min_by_key(|(_, log)| log.read_at).map(|(idlest, _)| *idlest);
            let dropped = idlest.and_then(|idlest| self.logs.remove(&idlest));
            self.bytes -= dropped.iter().flat_map(|log| &log.names).map(weight).sum::<usize>();
        }
        let first = Cursor { log: now, position: 0 };
        let log = self.logs.entry(directory).or_insert(Log { first, names: VecDeque::new(), read_at: now });
        log.read_at = now;
        log.end()
    }

    /// Returns the names after a cursor; `None` if some are forgotten.
    pub(crate) fn since(
        &self,
        directory: InodeId,
        cursor: Cursor,
    ) -> Option<impl Iterator<Item = &FileName>> {
        let log = self.logs.get(&directory).filter(|log| log.first.log == cursor.log)?;
        let seen = usize::try_from(cursor.position.checked_sub(log.first.position)?).ok()?;
        (seen <= log.names.len()).then(|| log.names.range(seen..))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(directory: u64, number: usize) -> [(InodeId, FileName); 1] {
        [(InodeId::from_raw(directory), FileName::parse(format!("{number:0200}").as_bytes()).unwrap())]
    }

    #[test]
    fn reader_gets_every_name_or_learns_of_the_gap() {
        let mut logs = NameLogs::default();
        let [busy, quiet] = [1, 2].map(InodeId::from_raw);
        logs.record(&change(1, 0));
        let [of_busy, of_quiet] = [busy, quiet].map(|directory| logs.watch(directory, TimeNs::from_raw(5)));
        logs.record(&change(1, 1));
        logs.record(&change(2, 2));
        assert!(logs.since(busy, of_busy).unwrap().eq([&change(1, 1)[0].1]));
        assert!(logs.since(busy, Cursor { log: TimeNs::from_raw(4), ..of_busy }).is_none());
        for number in 0..BYTES_MAX / 200 {
            logs.record(&change(1, number));
        }
        assert!(logs.bytes <= BYTES_MAX && logs.since(busy, of_busy).is_none());
        assert_eq!(logs.since(quiet, of_quiet).unwrap().count(), 1);
        let end = logs.watch(busy, TimeNs::from_raw(6));
        assert_eq!(logs.since(busy, end).unwrap().count(), 0);
        for raw in 3..2 + LOGS_MAX as u64 {
            _ = logs.watch(InodeId::from_raw(raw), TimeNs::from_raw(7));
        }
        assert!(logs.since(quiet, of_quiet).is_none() && logs.since(busy, end).is_some());
    }
}
