//! Numbers the requests of a session and tracks which are in flight. Pure.

use std::collections::BTreeSet;

/// The numbers of one session.
#[derive(Debug, Default)]
pub struct RequestIds {
    last: u64,
    in_flight: BTreeSet<u64>,
}

impl RequestIds {
    /// Returns the numbers that follow `last`.
    pub(crate) fn after(last: u64) -> Self {
        Self { last, in_flight: BTreeSet::new() }
    }

    /// Returns the number for a new request, counting from 1.
    pub fn begin(&mut self) -> u64 {
        self.last += 1;
        self.in_flight.insert(self.last);
        self.last
    }

    /// Returns the lowest number in flight; the masters may discard the replies to all below it. It never exceeds the
    /// number being sent.
    #[must_use]
    pub fn acked_below(&self) -> u64 {
        self.in_flight.first().copied().unwrap_or(self.last + 1)
    }

    /// Ends request `seq`, after its reply or when it is abandoned.
    pub fn end(&mut self, seq: u64) {
        self.in_flight.remove(&seq);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn pending_request_limits_acked_below() {
        let mut ids = RequestIds::default();
        let first = ids.begin();
        let second = ids.begin();
        let third = ids.begin();
        assert_eq!((first, second, third), (1, 2, 3));
        ids.end(second);
        ids.end(third);
        assert_eq!(ids.acked_below(), 1);
        ids.end(first);
        assert_eq!(ids.acked_below(), 4);
    }

    proptest! {
        #[test]
        fn pending_requests_are_never_acknowledged(steps in proptest::collection::vec((any::<bool>(), any::<prop::sample::Index>()), 1..100)) {
            let mut ids = RequestIds::default();
            let mut open = Vec::new();
            let mut acked = 0;
            for (begin, which) in steps {
                if begin || open.is_empty() {
                    open.push(ids.begin());
                } else {
                    ids.end(open.swap_remove(which.index(open.len())));
                }
                let now = ids.acked_below();
                prop_assert!(open.iter().all(|seq| *seq >= now));
                prop_assert!(now >= acked);
                acked = now;
            }
        }
    }
}
