//! Limits the copies with open files across all disks, closing the least recently used first. Copies are accessed only
//! through [`Closable`].
//!
//! Its lock is innermost, and nothing is called under it. A copy reports opening or closing while holding its own lock,
//! so the list is accurate whenever that lock is free.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

/// Copies kept open per disk, to bound the number of open files.
const OPEN_PER_DISK: usize = 2048;
/// Maximum copies closed per open, because the copy being opened stays locked meanwhile.
const BATCH_MAX: usize = 256;

/// The interface that the list needs from a copy.
pub(super) trait Closable {
    /// When it was last used, by a clock that is the same for all copies.
    fn last_used_ms(&self) -> u64;

    /// Closes its files and calls [`OpenCopies::closed`]. Returns `false` without waiting if they are in use.
    fn try_close(&self) -> bool;
}

/// The copies with open files.
#[derive(Debug)]
pub(super) struct OpenCopies<C> {
    max: AtomicUsize,
    /// What the descriptor limit allows. Copies that cannot be closed may exceed `max`, but should not exceed this.
    hard_max: AtomicUsize,
    /// Keyed by address, which is unique while the entry exists. The references are weak because each copy refers to
    /// this list; the store's index owns the copies.
    copies: Mutex<HashMap<usize, Weak<C>>>,
}

impl<C: Closable> OpenCopies<C> {
    /// Creates an empty list sized for `disks` disks.
    pub(super) fn of_disks(disks: usize) -> Self {
        Self::with_max(disks * OPEN_PER_DISK)
    }

    fn with_max(max: usize) -> Self {
        Self { max: max.into(), hard_max: usize::MAX.into(), copies: Mutex::default() }
    }

    /// Raises the limit for one more disk, as far as the descriptors allow.
    pub(super) fn add_disk(&self) {
        let max = self.max.load(Ordering::Relaxed) + OPEN_PER_DISK;
        self.max.store(max.min(self.hard_max.load(Ordering::Relaxed)), Ordering::Relaxed);
    }

    /// Lowers the limit to `max`, for a process that has few descriptors.
    pub(super) fn limit(&self, max: usize) {
        self.max.fetch_min(max, Ordering::Relaxed);
        self.hard_max.store(max, Ordering::Relaxed);
    }

    /// Closes the longest unused copies beyond the descriptor limit. Returns whether that limit is met.
    pub(super) fn trim(&self) -> bool {
        let max = self.hard_max.load(Ordering::Relaxed);
        if self.copies.lock().len() <= max {
            return true;
        }
        let mut by_age = self.list();
        let excess = by_age.len().saturating_sub(max);
        by_age.sort_by_cached_key(|copy| copy.last_used_ms());
        close_first(&by_age, excess) == excess
    }

    /// Adds an opened copy, and closes others if too many are open.
    pub(super) fn opened(&self, copy: &Arc<C>) {
        let max = self.max.load(Ordering::Relaxed);
        let mut by_age = {
            let mut copies = self.copies.lock();
            copies.insert(address(&**copy), Arc::downgrade(copy));
            if copies.len() <= max {
                return;
            }
            living(&mut copies)
        };
        if by_age.len() <= max {
            return;
        }
        by_age.retain(|other| !Arc::ptr_eq(other, copy));
        // Cached, since copies are used while they are sorted.
        by_age.sort_by_cached_key(|other| other.last_used_ms());
        // Close a batch to amortize the sort. Copies in use are skipped; on a hung disk that may be all of them.
        let batch = max.div_ceil(8).min(BATCH_MAX);
        close_first(&by_age, batch);
    }

    /// Closes the chosen copies, except those in use.
    pub(super) fn close_if(&self, is_chosen: impl Fn(&C) -> bool) {
        for copy in self.list().iter().filter(|copy| is_chosen(copy)) {
            copy.try_close();
        }
    }

    /// Removes a closed copy.
    pub(super) fn closed(&self, copy: &C) {
        self.copies.lock().remove(&address(copy));
    }

    /// The copies with open files, in no order.
    pub(super) fn list(&self) -> Vec<Arc<C>> {
        living(&mut self.copies.lock())
    }
}

/// Closes up to `count` of the copies in their order, skipping those in use. Returns how many it has closed.
fn close_first<C: Closable>(copies: &[Arc<C>], count: usize) -> usize {
    let mut closed = 0;
    for copy in copies {
        if closed == count {
            break;
        }
        if copy.try_close() {
            closed += 1;
        }
    }
    closed
}

fn address<C>(copy: &C) -> usize {
    std::ptr::from_ref(copy).addr()
}

/// Returns the live copies and prunes dropped ones, whose files are already closed.
fn living<C>(copies: &mut HashMap<usize, Weak<C>>) -> Vec<Arc<C>> {
    let mut living = Vec::with_capacity(copies.len());
    copies.retain(|_, copy| {
        let Some(copy) = copy.upgrade() else { return false };
        living.push(copy);
        true
    });
    living
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};
    use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

    use proptest::prelude::*;

    use super::*;

    const MAX: usize = 16;
    const BATCH: usize = 2;

    #[derive(Debug)]
    struct Copy {
        name: usize,
        used: AtomicU64,
        needed: AtomicBool,
        copies: Arc<OpenCopies<Self>>,
    }

    impl Closable for Copy {
        fn last_used_ms(&self) -> u64 {
            self.used.load(Relaxed)
        }

        fn try_close(&self) -> bool {
            let closes = !self.needed.load(Relaxed);
            if closes {
                self.copies.closed(self);
            }
            closes
        }
    }

    #[derive(Debug, Clone)]
    enum Step {
        Open(usize),
        Use(usize),
        Need(usize, bool),
        Close(usize),
        /// Drops the copy and creates another with the same name.
        Replace(usize),
        List,
    }

    fn step() -> impl Strategy<Value = Step> {
        let name = || 0..MAX * 2;
        prop_oneof![
            6 => name().prop_map(Step::Open),
            3 => name().prop_map(Step::Use),
            2 => (name(), any::<bool>()).prop_map(|(name, needed)| Step::Need(name, needed)),
            1 => name().prop_map(Step::Close),
            1 => name().prop_map(Step::Replace),
            2 => Just(Step::List),
        ]
    }

    /// A reference model that uses linear search.
    #[derive(Default)]
    struct Model {
        open: BTreeSet<usize>,
        used: BTreeMap<usize, u64>,
        needed: BTreeSet<usize>,
    }

    impl Model {
        fn open(&mut self, name: usize) {
            self.open.insert(name);
            let closing = if self.open.len() > MAX { BATCH } else { 0 };
            for _ in 0..closing {
                let may_go = self.open.iter().filter(|other| **other != name && !self.needed.contains(other));
                let oldest = may_go.min_by_key(|other| self.used.get(other)).copied();
                oldest.map(|oldest| self.open.remove(&oldest));
            }
        }
    }

    proptest! {
        #[test]
        fn eviction_closes_least_recently_used_idle_copies(
            steps in proptest::collection::vec(step(), 1..300)
        ) {
            let open_copies = Arc::new(OpenCopies::with_max(MAX));
            let make = |name| {
                let used = AtomicU64::new(0);
                let needed = AtomicBool::new(false);
                Arc::new(Copy { name, used, needed, copies: Arc::clone(&open_copies) })
            };
            let mut copies: Vec<_> = (0..MAX * 2).map(make).collect();
            let mut model = Model::default();
            for (now, step) in (1..).zip(steps) {
                match step {
                    Step::Open(name) => {
                        copies[name].used.store(now, Relaxed);
                        model.used.insert(name, now);
                        open_copies.opened(&copies[name]);
                        model.open(name);
                    }
                    Step::Use(name) => {
                        copies[name].used.store(now, Relaxed);
                        model.used.insert(name, now);
                    }
                    Step::Need(name, true) => {
                        copies[name].needed.store(true, Relaxed);
                        model.needed.insert(name);
                    }
                    Step::Need(name, false) => {
                        copies[name].needed.store(false, Relaxed);
                        model.needed.remove(&name);
                    }
                    Step::Close(name) => {
                        open_copies.closed(&copies[name]);
                        model.open.remove(&name);
                    }
                    Step::Replace(name) => {
                        copies[name] = make(name);
                        model.open.remove(&name);
                        model.needed.remove(&name);
                    }
                    Step::List => {
                        let listed: BTreeSet<_> = open_copies.list().iter().map(|copy| copy.name).collect();
                        prop_assert_eq!(&listed, &model.open);
                    }
                }
            }
        }
    }
}
