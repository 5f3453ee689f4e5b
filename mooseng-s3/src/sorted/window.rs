//! Sorted names within a size, and their later changes. Pure.

use std::collections::BTreeMap;
use std::ops::Bound;

/// The changes are merged when they are more than this, and than one in [`CHANGED_SHARE`] of the names.
const CHANGES_MIN: usize = 256;
const CHANGED_SHARE: usize = 32;
/// What a change takes beside its name.
const CHANGE_BYTES: usize = 64;

/// The lowest names from some point on that fit into a size.
#[derive(Default)]
pub(super) struct Window {
    /// The names, each followed by NUL.
    text: String,
    /// The offsets of the names in `text`. Sorting reorders only these.
    starts: Vec<u32>,
    from: Vec<u8>,
    /// The first name that did not fit.
    until: Option<String>,
    /// The differences from `text`: `true` for a name that exists although `text` lacks it, and `false` for the
    /// reverse.
    changes: BTreeMap<Vec<u8>, bool>,
}

fn name_at(text: &str, start: u32) -> &str {
    text[start as usize..].split('\0').next().unwrap_or_default()
}

impl Window {
    pub(super) fn covers(&self, name: &[u8]) -> bool {
        *self.from <= *name && self.until.as_ref().is_none_or(|until| name < until.as_bytes())
    }

    fn bytes(&self) -> usize {
        self.text.len() + size_of_val(&self.starts[..])
    }

    /// Appends a name, if the window covers it. `sort` must follow before the names are read.
    pub(super) fn add(&mut self, name: &str, bytes_max: usize) {
        if self.covers(name.as_bytes()) {
            self.starts.push(self.text.len() as u32);
            self.text.extend([name, "\0"]);
        }
        if self.bytes() > bytes_max {
            // The highest quarter of the names is dropped, which leaves room, so that sorting stays rare. Once `until`
            // is lowered, `add` skips those names.
            self.sort();
            let text = std::mem::take(&mut self.text);
            let starts = std::mem::take(&mut self.starts);
            self.until = Some(name_at(&text, starts[starts.len() * 3 / 4]).into());
            for start in starts {
                self.add(name_at(&text, start), usize::MAX);
            }
        }
    }

    pub(super) fn sort(&mut self) {
        // NUL sorts first, so the text after a name never decides between different names.
        self.starts.sort_unstable_by_key(|start| &self.text.as_bytes()[*start as usize..]);
        self.starts.dedup_by_key(|start| name_at(&self.text, *start));
    }

    fn position(&self, from: &[u8]) -> usize {
        self.starts.partition_point(|start| name_at(&self.text, *start).as_bytes() < from)
    }

    pub(super) fn new(from: &[u8]) -> Self {
        Self { from: from.into(), ..Self::default() }
    }

    /// Whether it has all of the directory's names.
    pub(super) fn is_whole(&self) -> bool {
        self.from.is_empty() && self.until.is_none()
    }

    pub(super) fn until(&self) -> Option<&str> {
        self.until.as_deref()
    }

    /// Returns the memory that it may take until its changes are merged.
    pub(super) fn weight(&self) -> usize {
        self.bytes() + self.bytes() / CHANGED_SHARE + self.changes_max() * CHANGE_BYTES
    }

    /// Returns the number of changes above which they are merged into `text`.
    fn changes_max(&self) -> usize {
        CHANGES_MIN.max(self.starts.len() / CHANGED_SHARE)
    }

    /// Records whether a name exists now. The window must be sorted.
    pub(super) fn set(&mut self, name: String, exists: bool, bytes_max: usize) {
        let stored = self.starts.get(self.position(name.as_bytes())).map(|start| name_at(&self.text, *start));
        let is_stored = stored == Some(&name);
        if is_stored == exists || !self.covers(name.as_bytes()) {
            self.changes.remove(name.as_bytes());
        } else {
            self.changes.insert(name.into(), exists);
        }
        if self.changes.len() > self.changes_max() {
            let mut merged = Self { until: self.until.clone(), ..Self::new(&self.from) };
            for name in self.names(&[]) {
                merged.add(name, bytes_max);
            }
            *self = merged;
        }
    }

    /// Returns the names from `from` on. The window must be sorted.
    pub(super) fn names(&self, from: &[u8]) -> impl Iterator<Item = &str> {
        let stored = self.starts[self.position(from)..].iter().map(|start| name_at(&self.text, *start));
        let mut kept = stored.filter(|name| !self.changes.contains_key(name.as_bytes())).peekable();
        let changes = self.changes.range::<[u8], _>((Bound::Included(from), Bound::Unbounded));
        let mut added =
            changes.filter(|(_, exists)| **exists).flat_map(|(name, _)| str::from_utf8(name)).peekable();
        std::iter::from_fn(move || match (kept.peek(), added.peek()) {
            (Some(old), Some(new)) if new < old => added.next(),
            (Some(_), _) => kept.next(),
            (None, _) => added.next(),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn changed_window_lists_what_exists() {
        for bytes_max in [usize::MAX, 4000] {
            let mut window = Window::default();
            let mut model = BTreeSet::new();
            for step in 0..5000_usize {
                let name = format!("{}", step * 7919 % 1500);
                let exists = step % 7 < 5;
                window.set(name.clone(), exists, bytes_max);
                if exists {
                    model.insert(name)
                } else {
                    model.remove(&name)
                };
                let from = (step % 10).to_string();
                let expected = model.range(from.clone()..).take_while(|name| window.covers(name.as_bytes()));
                assert!(window.names(from.as_bytes()).take(20).eq(expected.take(20)), "step {step}");
            }
            assert!(window.changes.len() <= CHANGES_MIN && window.is_whole() == (bytes_max == usize::MAX));
        }
    }

    #[test]
    fn small_windows_yield_every_name_once_and_in_order() {
        let mut names: Vec<_> =
            (0..900).map(|n| format!("{}{}", n * 7919 % 300, ["", "/", "-é"][n / 300])).collect();
        let mut from = Some(String::new());
        let mut listed = Vec::new();
        while let Some(start) = from {
            let mut window = Window { from: start.into(), ..Window::default() };
            for name in &names {
                window.add(name, 500);
            }
            window.sort();
            assert!(window.bytes() <= 500);
            listed.extend(window.starts.iter().map(|start| name_at(&window.text, *start).to_owned()));
            from = window.until;
        }
        names.sort();
        assert_eq!(listed, names);
    }
}
