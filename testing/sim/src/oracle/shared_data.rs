//! Checks shared files: files that several clients write and read concurrently, cell by cell. Defines what a reader may
//! see.
//!
//! Every write fills some cells of a file with its own number, so a cell shows the number of a write, or none. A write
//! *must be seen* by any read that begins after a close or sync covering it has returned. The exception is a read that
//! reaches only a copy in doubt, if the write was only closed and a server has lost power since the close began. A
//! write is *over* once that close or sync has returned, or its client was notified of a loss, lost its session or
//! died. A read may show a write only if no write that must be seen began after that one was over. A truncation is an
//! empty write to all cells beyond the new end and is durable once it returns; a failed truncation may take effect at
//! any time.

use std::collections::BTreeMap;
use std::time::Duration;

/// Cells per shared file.
pub(crate) const CELLS: usize = 24;
/// Bytes per cell.
pub(crate) const CELL: usize = 512;
/// Number of shared files.
pub(crate) const SHARED_FILES: usize = 3;

/// One write.
#[derive(Clone, Debug)]
pub(crate) struct Write {
    incarnation: usize,
    cells: std::ops::Range<usize>,
    invoked: Duration,
    /// When the first close that covers it returned, and when that one had begun.
    closed: Option<Duration>,
    closing: Duration,
    /// When a sync that covers it returned.
    synced: Option<Duration>,
    /// When its loss was reported, or its client or session ended.
    ended: Option<Duration>,
    /// Whether its session ended before any of it was sent. No reader may ever see it.
    void: bool,
    /// When its session was known to have ended. If the write is not visible by then, it must never appear.
    dead: Option<Duration>,
    /// Whether it is a truncation.
    is_truncation: bool,
}

/// One shared file. A write's number is its index plus 1.
#[derive(Clone, Debug, Default)]
pub(crate) struct SharedFile {
    writes: Vec<Write>,
    /// The last value read from each cell, and the read that saw it.
    last: BTreeMap<usize, (u64, ReadWindow)>,
}

/// All shared files.
#[derive(Clone, Debug, Default)]
pub(crate) struct SharedFiles {
    shared_files: [SharedFile; SHARED_FILES],
}

/// A read.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReadWindow {
    /// When it began.
    pub(crate) from: Duration,
    /// When it ended.
    pub(crate) to: Duration,
    /// If the read reached only a copy in doubt for some data: the time of the last server power loss.
    pub(crate) in_doubt: Option<Duration>,
    /// If copies in doubt were reconciled earlier: the last server power loss before that.
    pub(crate) reconciled: Option<Duration>,
    /// Whether the read may see bit rot: a server that crashed while writing a copy trusts its data, not its checksums.
    pub(crate) corrupt: bool,
}

/// The outcome of a client's writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Completion {
    /// A close returned.
    Closed,
    /// A sync returned.
    Synced,
    /// An error was reported, or the client died.
    Lost,
    /// The session ended.
    Dead,
}

impl SharedFiles {
    /// Begins a write and returns its number.
    pub(crate) fn begin(
        &mut self,
        file: usize,
        incarnation: usize,
        cells: std::ops::Range<usize>,
        now: Duration,
    ) -> u64 {
        let writes = &mut self.shared_files[file].writes;
        writes.push(Write {
            incarnation,
            cells,
            invoked: now,
            closed: None,
            closing: Duration::MAX,
            synced: None,
            ended: None,
            void: false,
            dead: None,
            is_truncation: false,
        });
        writes.len() as u64
    }

    /// Begins a truncation to the start of `cell` and returns its number.
    pub(crate) fn begin_truncation(
        &mut self,
        file: usize,
        incarnation: usize,
        cell: usize,
        now: Duration,
    ) -> u64 {
        self.begin_punch(file, incarnation, cell..CELLS, now)
    }

    /// Begins a punch, which counts as a truncation of only these cells, and returns its number.
    pub(crate) fn begin_punch(
        &mut self,
        file: usize,
        incarnation: usize,
        cells: std::ops::Range<usize>,
        now: Duration,
    ) -> u64 {
        let number = self.begin(file, incarnation, cells, now);
        if let Some(write) = self.shared_files[file].writes.last_mut() {
            write.is_truncation = true;
        }
        number
    }

    /// Completes a truncation.
    pub(crate) fn end_truncation(&mut self, file: usize, number: u64, now: Duration) {
        if let Some(write) = self.shared_files[file].write_mut(number) {
            (write.closed, write.closing, write.synced) = (Some(now), now, Some(now));
        }
    }

    /// Records the outcome of all writes that a client made to a file before `begun`.
    pub(crate) fn complete(
        &mut self,
        file: usize,
        incarnation: usize,
        begun: Duration,
        now: Duration,
        what: Completion,
    ) {
        for write in &mut self.shared_files[file].writes {
            let mine = write.incarnation == incarnation && write.invoked <= begun && write.ended.is_none();
            if !mine || write.synced.is_some() || write.is_truncation {
                continue;
            }
            if matches!(what, Completion::Closed | Completion::Synced) && write.closed.is_none() {
                (write.closed, write.closing) = (Some(now), begun);
            }
            match what {
                Completion::Closed => {}
                Completion::Synced => write.synced = Some(now),
                Completion::Lost => write.ended = Some(now),
                Completion::Dead => (write.ended, write.dead) = (Some(now), Some(now)),
            }
        }
    }

    /// Records that a write's session ended before any of it was sent.
    pub(crate) fn void(&mut self, file: usize, number: u64) {
        if let Some(write) = self.shared_files[file].write_mut(number) {
            write.void = true;
        }
    }

    /// Records that a client died or its session ended.
    pub(crate) fn incarnation_ended(&mut self, incarnation: usize, now: Duration) {
        for file in 0..SHARED_FILES {
            self.complete(file, incarnation, now, now, Completion::Lost);
        }
    }

    /// Returns the violation, if any, in what `reader` read from a cell; `seen` is 0 for an unwritten cell. A reader
    /// must also see its own writes as soon as they have returned.
    pub(crate) fn check(
        &self,
        file: usize,
        cell: usize,
        seen: u64,
        reader: Option<usize>,
        window: ReadWindow,
    ) -> Option<String> {
        let file = self.shared_files.get(file)?;
        if window.corrupt {
            return None;
        }
        let began = |write: &Write| write.cells.contains(&cell) && write.invoked <= window.to;
        let mut candidates = Vec::new();
        if seen == 0 {
            let truncations =
                file.writes.iter().enumerate().filter(|(_, write)| write.is_truncation && began(write));
            candidates.push(None);
            candidates.extend(truncations.map(Some));
        } else {
            let at = usize::try_from(seen).ok()? - 1;
            match file.writes.get(at).filter(|write| !write.is_truncation && began(write)) {
                Some(write) if write.void => {
                    return Some(format!(
                        "cell {cell} shows {seen}, whose session ended before it was sent: {write:?}"
                    ));
                }
                Some(write) => candidates.push(Some((at, write))),
                None => return Some(format!("cell {cell} shows {seen}, which no client wrote there")),
            }
        }
        let newer_than = |shown: Option<(usize, &Write)>| {
            file.writes.iter().enumerate().find(|(at, write)| {
                let follows = match shown {
                    None => true,
                    Some((shown_at, shown)) => {
                        let over = [shown.closed, shown.synced, shown.ended].into_iter().flatten().min();
                        let mine = write.incarnation == shown.incarnation && *at > shown_at;
                        mine || over.is_some_and(|over| over < write.invoked)
                    }
                };
                write.cells.contains(&cell) && follows && must_be_seen(write, reader, window)
            })
        };
        let mut newer = None;
        for shown in candidates {
            newer = Some(newer_than(shown)?);
        }
        let (at, write) = newer?;
        Some(format!("cell {cell} shows {seen}, though {} must be seen: {write:?}", at + 1))
    }

    /// Records what a cell showed. Returns a violation if an older write reappears in place of a closed one seen
    /// earlier, or if a write appears that was absent after its session ended.
    pub(crate) fn saw(&mut self, file: usize, cell: usize, seen: u64, window: ReadWindow) -> Option<String> {
        let file = self.shared_files.get_mut(file)?;
        if window.in_doubt.is_some() {
            return None;
        }
        let before = file.last.get(&cell).copied().filter(|(_, before)| before.to < window.from);
        if file.last.get(&cell).is_none_or(|(_, before)| before.to < window.to) {
            file.last.insert(cell, (seen, window));
        }
        let (before, then) = before.filter(|(number, _)| *number != seen)?;
        let back = file.write(seen);
        if before == 0 {
            let back = back.filter(|back| back.dead.is_some_and(|dead| dead < then.from))?;
            // Within the file length, a dead writer's uncommitted data may differ between copies (docs/consistency.md),
            // and a reader sees the second copy while the first server is down. Only data beyond the end is permanently
            // void.
            if file.extended_past(cell, back) {
                return None;
            }
            return Some(format!(
                "cell {cell} shows {seen}, which was absent after its session ended: {back:?}"
            ));
        }
        let earlier = file.write(before)?;
        let closed = earlier.closed.is_some_and(|closed| closed < window.from);
        let over = |back: &Write| back.closed.is_some_and(|closed| closed < then.from);
        let mut truncations = file.writes.iter().filter(|write| {
            write.is_truncation && write.cells.contains(&cell) && write.invoked <= window.to && !over(write)
        });
        let was_over = back.map_or_else(|| truncations.next().is_none(), over);
        let lasts = earlier.synced.is_some_and(|synced| synced < window.from)
            || (earlier.ended.is_none() && !may_be_lost(earlier, window));
        (closed && was_over && lasts)
            .then(|| format!("cell {cell} shows {seen} again, though {before} was seen before: {earlier:?}"))
    }
}

impl SharedFile {
    fn write(&self, number: u64) -> Option<&Write> {
        self.writes.get(usize::try_from(number).ok()?.checked_sub(1)?)
    }

    /// Whether the file extended beyond this cell when `dead` was written, and was never truncated below that.
    fn extended_past(&self, cell: usize, dead: &Write) -> bool {
        let over = |at: Option<Duration>| at.is_some_and(|at| at < dead.invoked);
        let longer = |write: &Write| {
            !write.is_truncation && write.cells.end > cell + 1 && (over(write.synced) || over(write.closed))
        };
        let shortened = |write: &Write| write.is_truncation && write.cells.start <= cell + 1;
        self.writes.iter().any(longer) && !self.writes.iter().any(shortened)
    }

    fn write_mut(&mut self, number: u64) -> Option<&mut Write> {
        self.writes.get_mut(usize::try_from(number).ok()?.checked_sub(1)?)
    }
}

/// Whether a power loss may have destroyed a write that was closed but not synced.
fn may_be_lost(write: &Write, window: ReadWindow) -> bool {
    window.in_doubt.max(window.reconciled).is_some_and(|power_lost| power_lost >= write.closing)
}

fn must_be_seen(write: &Write, reader: Option<usize>, window: ReadWindow) -> bool {
    let done = !write.is_truncation || write.closed.is_some();
    let mine =
        reader == Some(write.incarnation) && write.invoked < window.from && write.ended.is_none() && done;
    write.synced.is_some_and(|synced| synced < window.from)
        || (write.ended.is_none()
            && !may_be_lost(write, window)
            && write.closed.is_some_and(|closed| closed < window.from))
        || mine
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn window(from: u64) -> ReadWindow {
        ReadWindow { from: ms(from), to: ms(from + 1), in_doubt: None, reconciled: None, corrupt: false }
    }

    fn in_doubt(from: u64, power_lost: u64) -> ReadWindow {
        ReadWindow { in_doubt: Some(ms(power_lost)), ..window(from) }
    }

    #[test]
    fn synced_write_hides_older_data() {
        let mut shared_files = SharedFiles::default();
        assert_eq!(shared_files.begin(0, 1, 0..2, ms(1)), 1);
        shared_files.complete(0, 1, ms(1), ms(2), Completion::Synced);
        assert_eq!(shared_files.begin(0, 2, 1..3, ms(3)), 2);
        let check = |shared_files: &SharedFiles, cell, seen, from| {
            shared_files.check(0, cell, seen, None, window(from))
        };
        assert!(check(&shared_files, 0, 1, 5).is_none());
        assert!(check(&shared_files, 0, 0, 5).is_some(), "it is missing");
        assert!(check(&shared_files, 0, 0, 1).is_none(), "the read began before");
        assert!(
            check(&shared_files, 1, 1, 5).is_none() && check(&shared_files, 1, 2, 5).is_none(),
            "both may be there"
        );
        shared_files.complete(0, 2, ms(3), ms(6), Completion::Synced);
        assert!(check(&shared_files, 1, 1, 7).is_some(), "replaced");
        assert!(
            shared_files.check(0, 1, 1, None, in_doubt(7, 4)).is_some(),
            "a copy in doubt has what was synced"
        );
        assert!(check(&shared_files, 0, 2, 7).is_some(), "never written there");
    }

    #[test]
    fn reads_are_monotonic() {
        let mut shared_files = SharedFiles::default();
        for at in [1, 3] {
            shared_files.begin(0, 1, 0..1, ms(at));
            shared_files.complete(0, 1, ms(at), ms(at + 1), Completion::Closed);
        }
        assert!(shared_files.saw(0, 0, 1, window(2)).is_none());
        assert!(shared_files.saw(0, 0, 2, window(5)).is_none());
        assert!(
            shared_files.clone().saw(0, 0, 1, window(8)).is_some(),
            "another reader sees the older one again"
        );
        assert!(shared_files.saw(0, 0, 1, in_doubt(8, 7)).is_none(), "only a copy in doubt was reachable");
        assert!(shared_files.saw(0, 0, 1, window(10)).is_some(), "that says nothing about the others");
    }

    #[test]
    fn closed_write_is_visible_unless_in_doubt_or_reported_lost() {
        let mut shared_files = SharedFiles::default();
        shared_files.begin(0, 1, 0..1, ms(1));
        shared_files.complete(0, 1, ms(2), ms(3), Completion::Closed);
        assert!(shared_files.check(0, 0, 0, None, window(4)).is_some());
        assert!(shared_files.check(0, 0, 0, None, in_doubt(6, 2)).is_none());
        assert!(
            shared_files.check(0, 0, 0, None, in_doubt(6, 1)).is_some(),
            "the close must report that loss"
        );
        assert!(
            shared_files.check(0, 0, 0, Some(1), in_doubt(6, 5)).is_some(),
            "the writer must get an error first"
        );
        shared_files.complete(0, 1, ms(1), ms(8), Completion::Lost);
        assert!(shared_files.check(0, 0, 0, Some(1), window(9)).is_none());
    }

    #[test]
    fn truncation_hides_earlier_writes() {
        let mut shared_files = SharedFiles::default();
        shared_files.begin(0, 1, 0..3, ms(1));
        shared_files.complete(0, 1, ms(1), ms(2), Completion::Synced);
        let truncation = shared_files.begin_truncation(0, 2, 1, ms(5));
        let check = |shared_files: &SharedFiles, cell, seen, from| {
            shared_files.check(0, cell, seen, None, window(from))
        };
        assert!(
            check(&shared_files, 1, 0, 6).is_none() && check(&shared_files, 1, 1, 6).is_none(),
            "under way"
        );
        shared_files.end_truncation(0, truncation, ms(8));
        assert!(check(&shared_files, 1, 0, 9).is_none() && check(&shared_files, 0, 1, 9).is_none());
        assert!(check(&shared_files, 1, 1, 9).is_some(), "cut off");
        assert!(check(&shared_files, 0, 0, 9).is_some(), "before the new end");
        shared_files.begin(0, 3, 0..3, ms(10));
        shared_files.complete(0, 3, ms(10), ms(11), Completion::Closed);
        assert!(check(&shared_files, 1, 0, 12).is_some(), "written since");
        shared_files.begin_truncation(0, 2, 1, ms(13));
        shared_files.incarnation_ended(2, ms(14));
        assert!(check(&shared_files, 1, 0, 99).is_none(), "may be done at any time");
    }

    #[test]
    fn write_of_ended_session_never_appears_later() {
        let mut shared_files = SharedFiles::default();
        shared_files.begin(0, 1, 0..2, ms(1));
        shared_files.complete(0, 1, ms(2), ms(2), Completion::Dead);
        assert!(shared_files.saw(0, 0, 0, window(3)).is_none());
        assert!(shared_files.saw(0, 0, 1, window(5)).is_some());
        assert!(shared_files.saw(0, 1, 1, window(5)).is_none(), "it may have been committed before");
        let mut within = SharedFiles::default();
        within.begin(0, 1, 2..3, ms(1));
        within.complete(0, 1, ms(1), ms(2), Completion::Synced);
        within.begin(0, 2, 0..1, ms(3));
        within.complete(0, 2, ms(4), ms(4), Completion::Dead);
        let mut shortened = within.clone();
        let back = |shared_files: &mut SharedFiles| {
            shared_files.saw(0, 0, 0, window(5)).or(shared_files.saw(0, 0, 2, window(7)))
        };
        assert!(back(&mut within).is_none(), "copies may differ there");
        shortened.begin_truncation(0, 3, 0, ms(4));
        assert!(back(&mut shortened).is_some(), "the cell is beyond the end");
    }
}
