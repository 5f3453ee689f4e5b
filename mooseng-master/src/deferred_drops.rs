//! Large tables that are no longer needed. Freeing one at once would stall the event loop just when a term ends.

use std::collections::VecDeque;
use std::fmt;

/// The pieces freed per tick.
const PIECES_PER_TICK: usize = 1024;

/// Iterators that own a table and free a small piece of it per item.
#[derive(Default)]
pub(crate) struct DeferredDrops(VecDeque<Box<dyn Iterator<Item = ()> + Send + Sync>>);

impl fmt::Debug for DeferredDrops {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "DeferredDrops({})", self.0.len())
    }
}

impl DeferredDrops {
    /// Takes over a table. A small one is freed at once.
    pub(crate) fn add(&mut self, mut pieces: impl Iterator<Item = ()> + Send + Sync + 'static) {
        // Advancing the iterator frees the pieces that it passes.
        if pieces.nth(PIECES_PER_TICK).is_some() {
            self.0.push_back(Box::new(pieces));
        }
    }

    /// Frees some pieces of the oldest table.
    pub(crate) fn tick(&mut self) {
        let Some(pieces) = self.0.front_mut() else { return };
        let is_freed = pieces.nth(PIECES_PER_TICK).is_none();
        if is_freed {
            self.0.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn large_table_is_freed_over_several_ticks() {
        let mut deferred_drops = DeferredDrops::default();
        let piece = Arc::new(());
        deferred_drops.add(vec![Arc::clone(&piece); 4 * PIECES_PER_TICK].into_iter().map(drop));
        deferred_drops.tick();
        assert!(Arc::strong_count(&piece) > PIECES_PER_TICK);
        for _ in 0..2 {
            deferred_drops.tick();
        }
        assert!(Arc::strong_count(&piece) == 1 && deferred_drops.0.is_empty());
    }
}
