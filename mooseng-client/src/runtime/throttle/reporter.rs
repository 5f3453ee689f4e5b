//! Chooses the session that asks for a client's shares of the rate limits, and paces its reports. A client has one
//! session for each cell. Pure.
//!
//! Only one leader can divide a limit exactly, so the root cell's session has priority. Another takes over while that
//! one gets no answers, so that a limit can still be changed for a region that is cut off from the root cell's leader.

use std::time::Duration;

use mooseng_protocol::rate_limit::Resource;
use mooseng_protocol::schema::{ClientRates, RateReport};
use mooseng_types::CellId;

/// How often a limited client reports, and so how soon it follows a change.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// Demands are measured over at least this time. A keep-alive that comes sooner repeats the last ones.
const MEASURED_MIN: Duration = Duration::from_millis(500);
/// After this time without an answer, any session may ask. An idle one sends a keep-alive sooner, by default.
const TAKEOVER_AFTER: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct Reporter {
    /// The cell whose leader has last sent shares, and when.
    answered: Option<(CellId, Duration)>,
    /// When `demands` were measured.
    measured: Duration,
    demands: Vec<ClientRates>,
}

impl Reporter {
    /// Whether this cell's session may ask for shares. A lower cell id has priority, and the root cell's is the lowest.
    fn may_ask(&self, cell: CellId, now: Duration) -> bool {
        self.answered.is_none_or(|(last, at)| cell <= last || now >= at + TAKEOVER_AFTER)
    }

    pub(super) fn is_due(&self, cell: CellId, now: Duration) -> bool {
        self.may_ask(cell, now) && self.answered.is_none_or(|(_, at)| now >= at + REPORT_INTERVAL)
    }

    pub(super) fn report(
        &mut self,
        cell: CellId,
        now: Duration,
        measure: impl FnOnce() -> Vec<ClientRates>,
    ) -> RateReport {
        let wants_shares = self.may_ask(cell, now);
        if wants_shares && now >= self.measured + MEASURED_MIN {
            self.measured = now;
            self.demands = measure();
        }
        // An infinite demand means that the limit has held the client back.
        let is_unmet = |demand: &ClientRates| {
            Resource::ALL.into_iter().any(|resource| demand.get(resource).is_infinite())
        };
        RateReport {
            wants_shares,
            demands: if wants_shares { self.demands.clone() } else { Vec::new() },
            is_throttled: self.demands.iter().any(is_unmet),
        }
    }

    /// Records an answer. Returns whether it counts.
    pub(super) fn answered(&mut self, cell: CellId, now: Duration) -> bool {
        let counts = self.may_ask(cell, now);
        if counts {
            self.answered = Some((cell, now));
        }
        counts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn root_cell_asks_unless_it_is_silent() {
        let other = CellId::from_raw(3);
        let mut reporter = Reporter::default();
        assert!(reporter.answered(other, Duration::ZERO));
        assert!(reporter.answered(CellId::ROOT, Duration::ZERO));
        assert!(!reporter.answered(other, Duration::ZERO));
        assert!(!reporter.is_due(CellId::ROOT, REPORT_INTERVAL / 2));
        assert!(reporter.is_due(CellId::ROOT, REPORT_INTERVAL));
        assert!(!reporter.report(other, REPORT_INTERVAL, Vec::new).wants_shares);
        assert!(reporter.report(other, TAKEOVER_AFTER, Vec::new).wants_shares);
    }
}
