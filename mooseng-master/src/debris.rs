//! Large tables that are no longer needed. Freeing one at once would stall the event loop just when a term ends.

use std::collections::VecDeque;
use std::fmt;

/// The pieces freed per tick.
const PIECES_PER_TICK: usize = 1024;

/// Iterators that own a table and free a small piece of it per item.
#[derive(Default)]
pub(crate) struct Debris(VecDeque<Box<dyn Iterator<Item = ()> + Send + Sync>>);

impl fmt::Debug for Debris {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Debris({})", self.0.len())
    }
}

impl Debris {
    /// Takes over a table. A small one is freed at once.
    pub(crate) fn add(&mut self, mut pieces: impl Iterator<Item = ()> + Send + Sync + 'static) {
        if pieces.nth(PIECES_PER_TICK).is_some() {
            self.0.push_back(Box::new(pieces));
        }
    }

    /// Frees some pieces of the oldest table.
    pub(crate) fn tick(&mut self) {
        if self.0.front_mut().is_some_and(|pieces| pieces.nth(PIECES_PER_TICK).is_none()) {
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
        let mut debris = Debris::default();
        let piece = Arc::new(());
        debris.add(vec![Arc::clone(&piece); 4 * PIECES_PER_TICK].into_iter().map(drop));
        debris.tick();
        assert!(Arc::strong_count(&piece) > PIECES_PER_TICK);
        for _ in 0..2 {
            debris.tick();
        }
        assert!(Arc::strong_count(&piece) == 1 && debris.0.is_empty());
    }
}
