//! Decides which files may buffer more dirty data, so that stalled files block no others and memory stays bounded. Pure.
//!
//! Two bounds apply: the *limit* of the whole mount, and the *span*, the amount of dirty data that one cell can use.
//! See docs/design/data-path.md for the rules and their reasons.

use std::collections::BTreeMap;

use mooseng_types::validate::{Validate, Violation};
use mooseng_types::{CellId, ClassId, invariant};

/// What a file may hold beyond the span, or in place of stalled data before any of its own has reached a server.
const FIRST_WINDOW: usize = 1 << 20;

/// Files that tend to stall together: those of one storage class in one cell.
pub(crate) type Group = (CellId, Option<ClassId>);

/// One file's part of the budget.
#[derive(Debug, Default)]
pub(crate) struct Share {
    group: Option<Group>,
    bytes: usize,
    /// The bytes released since the file last stalled.
    drained: usize,
    is_stalled: bool,
}

/// The dirty data of a mount.
#[derive(Debug)]
pub(crate) struct Budget {
    limit: usize,
    /// What each group may always hold, and the largest window of a file.
    guaranteed: usize,
    used: usize,
    /// The bytes of the files whose data waits for a retry.
    stalled: usize,
    groups: BTreeMap<Group, usize>,
}

impl Budget {
    pub(crate) fn new(limit: usize, guaranteed: usize) -> Self {
        Self { limit, guaranteed, used: 0, stalled: 0, groups: BTreeMap::new() }
    }

    pub(crate) fn used(&self) -> usize {
        self.used
    }

    /// Adds `bytes` to a file's share if they fit into the limit, and into the `span` that its cell can use. A file changes
    /// its group only while it holds nothing. Returns whether the bytes were added.
    pub(crate) fn take(&mut self, share: &mut Share, group: Group, bytes: usize, span: usize) -> bool {
        let group = match share.group {
            Some(current) if share.bytes > 0 => current,
            _ => group,
        };
        // Stalled data must not block other files, so they may exceed the limit by the stalled bytes. A file may borrow
        // this way only within a window, which grows as its own data reaches the servers.
        let window = share.drained.saturating_add(FIRST_WINDOW).min(self.guaranteed);
        let may_borrow = !share.is_stalled && share.bytes < window;
        let borrowed = if may_borrow { self.stalled.min(self.limit) } else { 0 };
        let (cell, _) = group;
        let of_cell = self.groups.range((cell, None)..).take_while(|((other, _), _)| *other == cell);
        let in_cell: usize = of_cell.map(|(_, bytes)| bytes).sum();
        // After the span has shrunk, other files must not wait until a large one has drained.
        let fits_span = in_cell + bytes <= span.saturating_add(borrowed) || share.bytes < FIRST_WINDOW;
        let fits = fits_span && self.used + bytes <= self.limit + borrowed;
        let in_group = self.groups.entry(group).or_default();
        let is_guaranteed = *in_group + bytes <= self.guaranteed;
        if !fits && !is_guaranteed {
            return false;
        }
        *in_group += bytes;
        self.used += bytes;
        self.stalled += if share.is_stalled { bytes } else { 0 };
        share.group = Some(group);
        share.bytes += bytes;
        self.debug_validate();
        true
    }

    pub(crate) fn release(&mut self, share: &mut Share, bytes: usize) {
        if let Some(in_group) = share.group.and_then(|group| self.groups.get_mut(&group)) {
            *in_group -= bytes;
        }
        self.used -= bytes;
        share.bytes -= bytes;
        match share.is_stalled {
            true => self.stalled -= bytes,
            false => share.drained = share.drained.saturating_add(bytes),
        }
    }

    /// Records whether a file's data waits for a retry.
    pub(crate) fn set_stalled(&mut self, share: &mut Share, is_stalled: bool) {
        let was_stalled = std::mem::replace(&mut share.is_stalled, is_stalled);
        match (was_stalled, is_stalled) {
            (false, true) => {
                self.stalled += share.bytes;
                share.drained = 0;
            }
            (true, false) => self.stalled -= share.bytes,
            _ => {}
        }
    }
}

impl Validate for Budget {
    fn validate(&self) -> Result<(), Violation> {
        let Self { used, stalled, .. } = *self;
        invariant!(self.groups.values().sum::<usize>() == used, "the groups do not add up to {used} bytes");
        invariant!(stalled <= used, "{stalled} of {used} bytes are stalled");
        let bound =
            self.limit.saturating_mul(2).saturating_add(self.guaranteed.saturating_mul(self.groups.len()));
        invariant!(used <= bound, "{used} dirty bytes exceed the bound of {bound}");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;
    const GROUP: Group = (CellId::ROOT, None);

    /// Returns how many more MiB the file gets.
    fn fill(budget: &mut Budget, share: &mut Share, group: Group) -> usize {
        fill_span(budget, share, group, usize::MAX)
    }

    fn fill_span(budget: &mut Budget, share: &mut Share, group: Group, span: usize) -> usize {
        (0..1000).take_while(|_| budget.take(share, group, MIB, span)).count()
    }

    #[test]
    fn cell_uses_its_span_within_the_limit() {
        let mut budget = Budget::new(512 * MIB, 8 * MIB);
        let mut stream = Share::default();
        assert_eq!(fill_span(&mut budget, &mut stream, GROUP, 64 * MIB), 64);
        assert_eq!(fill_span(&mut budget, &mut stream, GROUP, 256 * MIB), 192);
        assert_eq!(fill_span(&mut budget, &mut Share::default(), GROUP, 64 * MIB), 1, "the span has shrunk");
        let other_cell = (CellId::from_raw(1), None);
        assert_eq!(fill_span(&mut budget, &mut Share::default(), other_cell, 64 * MIB), 64);
        fill_span(&mut budget, &mut stream, GROUP, 1024 * MIB);
        assert_eq!(budget.used(), 512 * MIB);
    }

    #[test]
    fn healthy_file_gets_a_growing_window_in_place_of_stalled_data() {
        let mut budget = Budget::new(64 * MIB, 8 * MIB);
        let mut stalled = Share::default();
        let mut healthy = Share::default();
        assert_eq!([&mut stalled, &mut healthy].map(|share| fill(&mut budget, share, GROUP)), [64, 0]);
        budget.set_stalled(&mut stalled, true);
        for window in [1, 2, 4, 8, 8] {
            assert_eq!(
                [&mut stalled, &mut healthy].map(|share| fill(&mut budget, share, GROUP)),
                [0, window]
            );
            budget.release(&mut healthy, window * MIB);
        }
        budget.release(&mut stalled, 64 * MIB);
        assert_eq!((fill(&mut budget, &mut healthy, GROUP), budget.stalled), (64, 0));
    }

    #[test]
    fn any_number_of_stalled_files_is_bounded_and_leaves_other_groups_their_bytes() {
        let mut budget = Budget::new(64 * MIB, 8 * MIB);
        for _ in 0..1000 {
            let mut share = Share::default();
            fill(&mut budget, &mut share, GROUP);
            budget.set_stalled(&mut share, true);
        }
        assert_eq!(budget.used(), 128 * MIB);
        for other in [(CellId::ROOT, Some(ClassId::from_raw(1))), (CellId::from_raw(1), None)] {
            assert_eq!(fill(&mut budget, &mut Share::default(), other), 8);
        }
    }
}
