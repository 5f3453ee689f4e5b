//! The state of mirrors, from their leaders' reports.

use mooseng_types::CellId;
use prost::Message as _;

use super::{Completeness, Finding, leading_report};
use crate::pb;

/// A mirror lags if its recovery point is older than this many intervals, and than [`LAG_MIN_MS`].
const LAG_INTERVALS: u64 = 3;
const LAG_MIN_MS: u64 = 60_000;

/// Returns the last snapshot that a cell has installed, if its encoded status is about this source.
#[must_use]
#[doc(hidden)]
pub fn installed_snapshot(status: &[u8], source: CellId) -> Option<u64> {
    let status = pb::SourceStatus::decode(status).ok()?;
    (status.source == u32::from(source.raw())).then_some(status.snapshot)
}

/// A read-only cell of a junction.
#[derive(Clone, Copy, Debug)]
pub struct Mirror<'a> {
    /// The cell.
    pub cell: &'a pb::CellInfo,
    /// The cell that it follows.
    pub primary: u32,
    /// Its replication from the primary in its last report, which may be old.
    pub status: Option<&'a pb::SourceStatus>,
}

impl<'a> Mirror<'a> {
    /// Returns `None` for a cell that accepts writes.
    #[must_use]
    pub fn of(map: &pb::CellMap, cell: &'a pb::CellInfo) -> Option<Self> {
        let primary = map.junctions.iter().find(|junction| junction.id == cell.junction)?.primary;
        // The junction of a shared directory has no primary, which it states as 0.
        (primary != 0 && primary != cell.cell).then(|| Self::following(cell, primary))
    }

    pub(super) fn following(cell: &'a pb::CellInfo, primary: u32) -> Self {
        let status =
            cell.report.iter().flat_map(|report| &report.sources).find(|source| source.source == primary);
        Self { cell, primary, status }
    }

    /// Returns the age of the newest state of the primary that the mirror is known to have, data included. It grows while
    /// the mirror does not report.
    #[must_use]
    pub fn recovery_point_age_ms(&self) -> Option<u64> {
        Some(self.status?.recovery_point_age_ms?.saturating_add(self.cell.report_age_ms?))
    }

    /// Returns why rounds fail; `None` if the last one succeeded.
    #[must_use]
    pub fn last_error(&self) -> Option<&'a str> {
        self.status.map(|status| status.last_error.as_str()).filter(|error| !error.is_empty())
    }

    /// Whether the recovery point is much older than the interval between rounds.
    #[must_use]
    pub fn is_lagging(&self) -> bool {
        let limit =
            self.status.map_or(0, |status| status.interval_ms.saturating_mul(LAG_INTERVALS)).max(LAG_MIN_MS);
        self.recovery_point_age_ms().is_some_and(|age| age > limit)
    }

    /// Returns `creating`, `removing`, `unknown` (no recent report), `incomplete`, `failing`, `initializing`, `lagging`,
    /// `checking` or `ok`.
    #[must_use]
    pub fn state(&self) -> &'static str {
        let data = Completeness::of(self.cell);
        match self.cell.phase() {
            pb::CellPhase::Creating => "creating",
            pb::CellPhase::Removing => "removing",
            pb::CellPhase::Active if leading_report(self.cell).is_none() => "unknown",
            pb::CellPhase::Active if data.is_lacking() => data.state(),
            pb::CellPhase::Active if self.last_error().is_some() => "failing",
            pb::CellPhase::Active if self.recovery_point_age_ms().is_none() => "initializing",
            pb::CellPhase::Active if self.is_lagging() => "lagging",
            pb::CellPhase::Active => data.state(),
        }
    }

    pub(super) fn finding(&self) -> Option<Finding> {
        Some(Finding::warning("MIRROR_BEHIND", self.lag("the mirror", "its primary")?))
    }

    /// Describes how `subject` is behind `source`; `None` if there is nothing to report. A failed round alone is not
    /// reported while the recovery point is recent, because the next round may succeed.
    pub(super) fn lag(&self, subject: &str, source: &str) -> Option<String> {
        let why = match self.last_error() {
            Some(error) => format!(": {error}"),
            None => String::new(),
        };
        match self.recovery_point_age_ms() {
            _ if self.status.is_some_and(|status| status.omitted_files > 0) => {
                Some(format!("{subject} lacks files of {source}{why}"))
            }
            Some(age) if self.is_lagging() => {
                Some(format!("{subject} is {}s behind {source}{why}", age / 1000))
            }
            None if self.last_error().is_some() => {
                Some(format!("{subject} has no complete round from {source}{why}"))
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the state, the age and whether there is a finding.
    fn judge(
        age: Option<u64>,
        report_age: u64,
        interval_ms: u64,
        error: &str,
    ) -> (&'static str, Option<u64>, bool) {
        let status = pb::SourceStatus {
            source: 4,
            recovery_point_age_ms: age,
            interval_ms,
            last_error: error.into(),
            ..Default::default()
        };
        let totals = pb::ChunkHealthReply { complete: true, ..Default::default() };
        let chunk_health = Some(prost::Message::encode_to_vec(&totals).into());
        let report = Some(pb::CellReport { sources: vec![status], chunk_health, ..Default::default() });
        let cell = pb::CellInfo {
            cell: 5,
            junction: 4,
            report,
            report_age_ms: Some(report_age),
            ..Default::default()
        };
        let junctions = vec![pb::Junction { id: 4, primary: 4, ..Default::default() }];
        let map = pb::CellMap { junctions, ..Default::default() };
        assert!(Mirror::of(&map, &pb::CellInfo { cell: 4, ..cell.clone() }).is_none());
        let mirror = Mirror::of(&map, &cell).unwrap();
        (mirror.state(), mirror.recovery_point_age_ms(), mirror.finding().is_some())
    }

    #[test]
    fn recovery_point_ages_with_its_report() {
        assert_eq!(judge(Some(2000), 400, 5000, ""), ("ok", Some(2400), false));
        assert_eq!(judge(Some(2000), 90_000, 5000, ""), ("unknown", Some(92_000), true));
    }

    #[test]
    fn finding_needs_lag_or_a_failing_first_round() {
        assert_eq!(judge(Some(61_000), 0, 5000, ""), ("lagging", Some(61_000), true));
        assert_eq!(judge(Some(61_000), 0, 60_000, ""), ("ok", Some(61_000), false));
        assert_eq!(judge(Some(9000), 0, 5000, "no space"), ("failing", Some(9000), false));
        assert_eq!(judge(None, 0, 5000, ""), ("initializing", None, false));
        assert_eq!(judge(None, 0, 5000, "no space"), ("failing", None, true));
    }
}
