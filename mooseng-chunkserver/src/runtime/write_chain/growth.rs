//! Decides when a link opens another connection for bulk data. Pure.

/// A link gets a further connection only after it has completed this much since the last. A slow link, which would gain
/// nothing from one, is recognised before it gets that far.
const PROOF_BYTES: usize = 8 << 20;
/// The pause after a connection could not be opened, in ms.
const RETRY_AFTER_MS: u64 = 2000;
/// A server may open one connection for bulk data for this many that it can accept. Its peers do the same, so each
/// server receives about as few, which fit into the part of its connection table that clients cannot fill.
const ACCEPTED_PER_OPENED: usize = 16;

/// The most connections for bulk data.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BulkLimits {
    per_link: usize,
    total: usize,
}

impl BulkLimits {
    /// Returns the limits of a server that accepts `accepted_max` connections.
    pub(crate) fn new(per_link: usize, accepted_max: usize) -> Self {
        Self { per_link, total: accepted_max / ACCEPTED_PER_OPENED }
    }

    /// Whether a link that has `of_link` of the server's `total` connections may open another. Half of the limit is
    /// kept for the first one of each link, without which its small requests wait behind bulk data.
    pub(super) fn allow(self, of_link: usize, total: usize) -> bool {
        if of_link == 0 { total < self.total } else { of_link < self.per_link && total < self.total / 2 }
    }
}

/// Whether a request needs another connection for bulk data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Demand {
    /// The link has no connection for bulk data.
    First,
    /// All of them are in use.
    Further,
    /// No further one would help: one is free, the link is slow, or the request has no bulk data.
    Met,
}

/// The state of a link's growth.
#[derive(Debug, Default)]
pub(super) struct Growth {
    is_opening: bool,
    not_before_ms: u64,
    completed_bytes: usize,
}

impl Growth {
    pub(super) fn record_completed(&mut self, bytes: usize) {
        self.completed_bytes = self.completed_bytes.saturating_add(bytes);
    }

    /// Returns whether to open a connection. If so, [`Self::opened`] or [`Self::failed`] must follow.
    pub(super) fn begin(&mut self, now_ms: u64, demand: Demand) -> bool {
        let is_wanted = match demand {
            Demand::First => true,
            Demand::Further => self.completed_bytes >= PROOF_BYTES,
            Demand::Met => false,
        };
        let begins = is_wanted && !self.is_opening && now_ms >= self.not_before_ms;
        self.is_opening |= begins;
        begins
    }

    pub(super) fn opened(&mut self) {
        *self = Self::default();
    }

    pub(super) fn failed(&mut self, now_ms: u64) {
        *self = Self { not_before_ms: now_ms + RETRY_AFTER_MS, ..Self::default() };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_grows_one_at_a_time_while_it_is_busy_and_delivers() {
        let mut growth = Growth::default();
        assert!(growth.begin(0, Demand::First));
        assert!(!growth.begin(0, Demand::First));
        growth.failed(0);
        assert!(!growth.begin(RETRY_AFTER_MS - 1, Demand::First));
        assert!(growth.begin(RETRY_AFTER_MS, Demand::First));
        growth.opened();
        assert!(!growth.begin(RETRY_AFTER_MS, Demand::Further));
        growth.record_completed(PROOF_BYTES);
        assert!(!growth.begin(RETRY_AFTER_MS, Demand::Met));
        assert!(growth.begin(RETRY_AFTER_MS, Demand::Further));
    }

    #[test]
    fn busy_links_leave_a_connection_for_each_of_many_others() {
        let limits = BulkLimits::new(8, 6144);
        let mut total = 0;
        let mut fill = || {
            let mut of_link = 0;
            while limits.allow(of_link, total) {
                of_link += 1;
                total += 1;
            }
            of_link
        };
        let links: Vec<usize> = (0..400).map(|_| fill()).collect();
        assert_eq!([links[0], links[199], links[399]], [8, 1, 0]);
        assert_eq!(total, 384);
    }
}
