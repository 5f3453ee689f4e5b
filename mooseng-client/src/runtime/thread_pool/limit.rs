//! The limit on a pool's threads, which rises while stalled files occupy all of them. Pure.
//!
//! A request to a silent server cannot be abandoned halfway, so its thread is replaced by a spare one instead. A pool
//! that is merely busy gets none, because more requests would add to an overload.

/// The most spare threads of a pool.
const SPARES_MAX: usize = 256;

#[derive(Debug)]
pub(super) struct Limit {
    size: usize,
    spares: usize,
    /// Jobs begun since the last review.
    begun: usize,
}

impl Limit {
    pub(super) fn new(size: usize) -> Self {
        Self { size, spares: 0, begun: 0 }
    }

    /// Returns how many threads the pool may have now.
    pub(super) fn get(&self) -> usize {
        self.size + self.spares
    }

    pub(super) fn resize(&mut self, size: usize) {
        self.size = size;
    }

    pub(super) fn job_begun(&mut self) {
        self.begun = self.begun.saturating_add(1);
    }

    /// While files are stalled, adds spare threads if all threads are busy and have begun at most one job each since
    /// the last review. Without stalls, removes the spares.
    pub(super) fn review(&mut self, busy: usize, has_stalls: bool) {
        let threads = self.get();
        let begun = std::mem::take(&mut self.begun);
        if !has_stalls {
            self.spares = 0;
        } else if busy >= threads && begun <= threads && threads <= SPARES_MAX {
            self.spares += self.size;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_stalled_pool_gets_spares() {
        let mut limit = Limit::new(2);
        let mut review = |begun, busy, has_stalls| {
            for _ in 0..begun {
                limit.job_begun();
            }
            limit.review(busy, has_stalls);
            limit.get()
        };
        assert_eq!([review(0, 2, false), review(3, 2, true), review(0, 1, true)], [2; 3]);
        assert_eq!([review(2, 2, true), review(0, 4, true)], [4, 6]);
        assert_eq!((0..999).map(|_| review(0, usize::MAX, true)).max(), Some(2 + SPARES_MAX));
        assert_eq!(review(0, usize::MAX, false), 2);
    }
}
