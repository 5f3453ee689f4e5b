//! The locks that clients report for their delegated files, which are kept briefly for an administrator's listing. A
//! *survey* is one numbered request for such reports.

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_types::lock::Lock;
use mooseng_types::{InodeId, SessionId};

/// How long reports are accepted and kept after the last listing.
const KEPT_FOR: Duration = Duration::from_secs(30);

/// A client's locks by file, each with whether it is only waited for.
pub(crate) type Reported = BTreeMap<InodeId, Vec<(Lock, bool)>>;

/// The latest report of each session.
#[derive(Debug, Default)]
pub(crate) struct Survey {
    /// The reports, with the number of the survey that each answers.
    reports: BTreeMap<SessionId, (u64, Reported)>,
    until: Duration,
}

impl Survey {
    /// Notes that a listing wants reports.
    pub(crate) fn extend(&mut self, now: Duration) {
        self.until = now + KEPT_FOR;
    }

    /// Keeps a report unless a later one has arrived.
    pub(crate) fn record(&mut self, session: SessionId, number: u64, reported: Reported) {
        if self.reports.get(&session).is_none_or(|(known, _)| *known <= number) {
            self.reports.insert(session, (number, reported));
        }
    }

    /// Returns a session's answer to this survey or a later one.
    pub(crate) fn report(&self, session: SessionId, number: u64) -> Option<&Reported> {
        self.reports.get(&session).filter(|(known, _)| *known >= number).map(|(_, reported)| reported)
    }

    /// Drops the reports once no listing needs them.
    pub(crate) fn expire(&mut self, now: Duration) {
        if now >= self.until {
            self.reports.clear();
        }
    }
}
