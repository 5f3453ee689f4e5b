//! The budget of threads for the parts of large files.

use std::sync::atomic::{AtomicUsize, Ordering};

/// The threads that large files may start. Those of the walk would not do: one that waits for a part takes on other
/// files meanwhile, and could then wait for its own claim.
pub(super) struct SpareThreads(AtomicUsize);

impl SpareThreads {
    pub(super) fn new(count: usize) -> Self {
        Self(count.into())
    }

    pub(super) fn take(&self) -> bool {
        self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1)).is_ok()
    }

    pub(super) fn give_back(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}
