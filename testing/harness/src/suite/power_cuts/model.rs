//! Models what a reader of a file may see, byte by byte, given the results that its only writer received.

/// A write at an offset into the file's window. A byte that is `None` stands for "none was there, or zero".
#[derive(Debug, Clone)]
struct Write {
    offset: usize,
    bytes: Vec<Option<u8>>,
}

impl Write {
    fn end(&self) -> usize {
        self.offset + self.bytes.len()
    }

    fn allows(&self, at: usize, byte: u8) -> bool {
        let written = at.checked_sub(self.offset).and_then(|index| self.bytes.get(index));
        written.is_some_and(|value| value.unwrap_or(0) == byte)
    }
}

/// The model of a single-writer file. Acknowledged data must be present if an fsync covered it, or if a close did and
/// no multi-server power cut followed. Other data may or may not be present.
#[derive(Debug, Default)]
pub(super) struct FileModel {
    /// The required content, unless `doubt` has an alternative.
    certain: Vec<u8>,
    /// The minimum file length.
    length_min: usize,
    /// Acknowledged writes that no close or sync has covered.
    pending: Vec<Write>,
    /// The previous content under writes covered by a close but no sync, with the number of earlier heavy cuts.
    closed: Vec<(u64, usize, Write)>,
    /// Alternative content.
    doubt: Vec<Write>,
    /// All writes, for failure reports.
    all: Vec<Write>,
}

/// Runs of wrong bytes shown per finding.
const RUNS_SHOWN: usize = 4;
/// Correct bytes tolerated within a run of wrong ones, since some match by chance.
const CHANCE: usize = 16;

impl FileModel {
    /// Records the result of a write.
    pub(super) fn wrote(&mut self, offset: usize, bytes: &[u8], acknowledged: bool) {
        let write = Write { offset, bytes: bytes.iter().copied().map(Some).collect() };
        self.all.push(write.clone());
        if acknowledged { self.pending.push(write) } else { self.doubt.push(write) }
    }

    /// Records the result of an fsync: all data is durable, or a loss was reported.
    pub(super) fn synced(&mut self, done: bool) {
        if done {
            self.closed.clear();
            for write in std::mem::take(&mut self.pending) {
                self.commit(&write);
            }
        } else {
            self.lost();
        }
    }

    /// Records a reported loss of pending or only-closed data. The error does not say which.
    fn lost(&mut self) {
        self.doubt.append(&mut self.pending);
        self.cut(u64::MAX);
    }

    /// Records the result of a close after `cuts` heavy cuts.
    pub(super) fn closed(&mut self, done: bool, cuts: u64) {
        if !done {
            return self.lost();
        }
        for write in std::mem::take(&mut self.pending) {
            let before = (write.offset..write.end()).map(|at| self.certain.get(at).copied()).collect();
            self.closed.push((cuts, self.length_min, Write { offset: write.offset, bytes: before }));
            self.commit(&write);
        }
    }

    /// Applies `cuts` heavy cuts: data covered only by a close before the last one may be lost.
    pub(super) fn cut(&mut self, cuts: u64) {
        let (lost, kept) =
            std::mem::take(&mut self.closed).into_iter().partition(|(then, _, _)| *then < cuts);
        self.closed = kept;
        for (_, length_min, before) in lost {
            self.length_min = self.length_min.min(length_min);
            self.doubt.push(before);
        }
    }

    fn commit(&mut self, write: &Write) {
        self.certain.resize(self.certain.len().max(write.end()), 0);
        for (old, new) in self.certain.iter_mut().skip(write.offset).zip(&write.bytes) {
            *old = new.unwrap_or(0);
        }
        self.length_min = self.length_min.max(write.end());
        // Newly certain bytes are no longer in doubt, so the alternatives take the certain value there.
        for doubt in &mut self.doubt {
            for (at, value) in (doubt.offset..).zip(&mut doubt.bytes) {
                if let Some(new) = at.checked_sub(write.offset).and_then(|index| write.bytes.get(index)) {
                    *value = *new;
                }
            }
        }
    }

    /// The longest that the file may be.
    pub(super) fn length_max(&self) -> usize {
        let ends = self.pending.iter().chain(&self.doubt).map(Write::end);
        ends.fold(self.certain.len(), usize::max)
    }

    /// Returns any violation in the data that a reader read.
    pub(super) fn check(&self, have: &[u8]) -> Option<String> {
        if have.len() < self.length_min || have.len() > self.length_max() {
            return Some(format!(
                "{} bytes, expected {} to {}",
                have.len(),
                self.length_min,
                self.length_max()
            ));
        }
        let is_wrong = |(at, byte): &(usize, &u8)| !self.allows(*at, **byte);
        let (first, byte) = have.iter().enumerate().find(is_wrong)?;
        let count = have.iter().enumerate().filter(is_wrong).count();
        let zeros = have.iter().enumerate().filter(is_wrong).all(|(_, byte)| *byte == 0);
        let directory = if self.certain.get(first).is_some() { "expected" } else { "never written there" };
        Some(format!(
            "{count} of {} bytes wrong from {first} on ({byte:02x}{}; {directory}: {:02x?}){}",
            have.len(),
            if zeros { ", all zeros" } else { "" },
            self.certain.get(first),
            self.runs(have)
        ))
    }

    /// Describes where the wrong bytes are and which write they come from.
    fn runs(&self, have: &[u8]) -> String {
        let mut runs: Vec<(usize, usize)> = Vec::new();
        for (at, _) in have.iter().enumerate().filter(|(at, byte)| !self.allows(*at, **byte)) {
            match runs.last_mut() {
                Some((_, to)) if at <= *to + CHANCE => *to = at + 1,
                _ => runs.push((at, at + 1)),
            }
        }
        let describe = |(from, to): &(usize, usize)| {
            let is_of = |write: &&Write| (*from..*to).all(|at| write.allows(at, *have.get(at).unwrap_or(&0)));
            let number = self.all.iter().rposition(|write| is_of(&write));
            let whose = number.and_then(|number| Some((self.all.len() - number, self.all.get(number)?)));
            match whose {
                Some((back, write)) => {
                    format!("{from}..{to} of write {} at {}, {back} back", write.bytes.len(), write.offset)
                }
                None => format!("{from}..{to} matches no single write"),
            }
        };
        let shown: Vec<String> = runs.iter().take(RUNS_SHOWN).map(describe).collect();
        format!("; {} runs: {}", runs.len(), shown.join(", "))
    }

    fn allows(&self, at: usize, byte: u8) -> bool {
        let expected = self.certain.get(at).copied().unwrap_or(0);
        expected == byte || self.pending.iter().chain(&self.doubt).any(|write| write.allows(at, byte))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fine(model: &FileModel, have: &[u8]) -> bool {
        model.check(have).is_none()
    }

    #[test]
    fn synced_data_is_required_and_unsynced_optional() {
        let mut model = FileModel::default();
        model.wrote(0, b"aaaa", true);
        assert!(fine(&model, b"") && fine(&model, b"a") && fine(&model, b"\0a") && !fine(&model, b"b"));
        model.synced(true);
        assert!(fine(&model, b"aaaa") && !fine(&model, b"aaa") && !fine(&model, b"a\0aa"));
        model.wrote(2, b"bbbb", true);
        assert!(fine(&model, b"aaaa") && fine(&model, b"aabab") && !fine(&model, b"aaaaaa"));
        model.synced(false);
        assert!(fine(&model, b"aaaa") && fine(&model, b"aabbbb"), "the loss was reported");
        model.synced(true);
        assert!(fine(&model, b"aaaa"), "a later fsync does not cover data whose loss was reported");
        model.wrote(3, b"c", true);
        model.synced(true);
        assert!(fine(&model, b"aabcb") && !fine(&model, b"aabbb") && !fine(&model, b"aaaa"));
    }

    #[test]
    fn closed_data_is_lost_only_in_later_heavy_cut() {
        let mut model = FileModel::default();
        model.wrote(0, b"aa", true);
        model.synced(true);
        model.wrote(1, b"bb", true);
        model.closed(true, 3);
        model.cut(3);
        assert!(fine(&model, b"abb") && !fine(&model, b"aa"));
        model.cut(4);
        assert!(fine(&model, b"abb") && fine(&model, b"aa") && fine(&model, b"aa\0"));
        assert!(!fine(&model, b"a") && !fine(&model, b"a\0b"));
    }

    #[test]
    fn error_also_covers_closed_data() {
        for reported_by_close in [false, true] {
            let mut model = FileModel::default();
            model.wrote(0, b"aa", true);
            model.synced(true);
            model.wrote(1, b"bb", true);
            model.closed(true, 3);
            model.wrote(4, b"c", false);
            if reported_by_close {
                model.closed(false, 3)
            } else {
                model.synced(false)
            }
            model.synced(true);
            assert!(fine(&model, b"aa") && fine(&model, b"abb") && !fine(&model, b"ac"));
            model.wrote(1, b"d", true);
            model.synced(true);
            assert!(fine(&model, b"ad") && fine(&model, b"adb") && !fine(&model, b"abb"));
        }
    }

    #[test]
    fn failed_write_may_take_effect() {
        let mut model = FileModel::default();
        model.wrote(0, b"xy", false);
        model.wrote(1, b"z", true);
        model.synced(true);
        assert!(fine(&model, b"xz") && fine(&model, b"\0z") && !fine(&model, b"xy"));
    }
}
