//! The state of the members of shared directories, from their leaders' reports.

use super::{Finding, Mirror, leading_report};
use crate::pb;

/// A cell of a shared directory.
#[derive(Clone, Copy, Debug)]
pub struct Member<'a> {
    map: &'a pb::CellMap,
    cell: &'a pb::CellInfo,
}

impl<'a> Member<'a> {
    /// Returns `None` for any other cell.
    #[must_use]
    pub fn of(map: &'a pb::CellMap, cell: &'a pb::CellInfo) -> Option<Self> {
        let junction = map.junctions.iter().find(|junction| junction.id == cell.junction)?;
        (junction.kind() == pb::JunctionKind::Shared).then_some(Self { map, cell })
    }

    /// Returns the counts in its last report, which may be old.
    #[must_use]
    pub fn status(&self) -> Option<&'a pb::SharedStatus> {
        self.cell.report.as_ref()?.shared.as_ref()
    }

    /// Returns its replication from each other member, which takes the place of a mirror's primary.
    pub fn peers(self) -> impl Iterator<Item = Mirror<'a>> {
        let Self { map, cell } = self;
        let others =
            map.cells.iter().filter(move |other| other.junction == cell.junction && other.cell != cell.cell);
        others
            .filter(|other| other.phase() != pb::CellPhase::Creating)
            .map(move |other| Mirror::following(cell, other.cell))
    }

    /// Returns the oldest of its recovery points; `None` if it lacks one, or has no peer.
    #[must_use]
    pub fn recovery_point_age_ms(&self) -> Option<u64> {
        let mut oldest_ms: Option<u64> = None;
        for peer in self.peers() {
            let age_ms = peer.recovery_point_age_ms()?;
            oldest_ms = oldest_ms.max(Some(age_ms));
        }
        oldest_ms
    }

    /// Returns the worst [state](Mirror::state) of its replication from any peer.
    #[must_use]
    pub fn state(&self) -> &'static str {
        let without_peers =
            leading_report(self.cell).map_or("unknown", |_| super::Completeness::of(self.cell).state());
        // The list runs from best to worst, and any other state is worse than all of them.
        let rank = |state: &&str| {
            ["ok", "checking", "initializing", "lagging"]
                .iter()
                .position(|known| known == state)
                .unwrap_or(usize::MAX)
        };
        self.peers().map(|peer| peer.state()).max_by_key(rank).unwrap_or(without_peers)
    }

    pub(super) fn findings(&self) -> Vec<Finding> {
        let region = |cell: u32| {
            self.map
                .cells
                .iter()
                .find(|other| other.cell == cell)
                .map_or("a removed region", |cell| &cell.region)
        };
        let own = &self.cell.region;
        let lag = self.peers().filter_map(|peer| {
            Some(Finding::warning(
                "MEMBER_BEHIND",
                peer.lag(&format!("the member in {own}"), region(peer.primary))?,
            ))
        });
        let skew = self.status().into_iter().flat_map(|status| &status.skew).map(|skew| {
            let message = format!(
                "changes from {} are stamped {}s ahead of {own}",
                region(skew.cell),
                skew.ahead_ms / 1000
            );
            Finding::warning("MEMBER_CLOCK_AHEAD", message)
        });
        lag.chain(skew).chain(self.conflicts()).collect()
    }

    /// All members have the same conflicts in the end, so only one reports them: the first of those that count the
    /// most.
    fn conflicts(&self) -> Option<Finding> {
        let count = |cell: &pb::CellInfo| Some(leading_report(cell)?.shared.as_ref()?.conflicts);
        let members = self.map.cells.iter().filter(|cell| cell.junction == self.cell.junction);
        // Of equal maxima, `max_by_key` returns the last, which after `rev` is the first member.
        let reporter = members.rev().max_by_key(|member| count(member))?;
        if reporter.cell != self.cell.cell {
            return None;
        }
        let message = match count(reporter)? {
            0 => return None,
            1 => "1 path has concurrent versions".to_owned(),
            paths => format!("{paths} paths have concurrent versions"),
        };
        Some(Finding::warning("CONFLICTS_UNRESOLVED", message))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Members 4 to 6, each with these conflicts and a recovery point of 1 s for the others.
    fn map(conflicts: [u64; 3]) -> pb::CellMap {
        let cell = |((cell, region), conflicts): ((u32, &str), u64)| {
            let source =
                |source| pb::SourceStatus { source, recovery_point_age_ms: Some(1000), ..Default::default() };
            let report = Some(pb::CellReport {
                sources: (4..7).filter(|other| *other != cell).map(source).collect(),
                shared: Some(pb::SharedStatus { conflicts, ..Default::default() }),
                ..Default::default()
            });
            pb::CellInfo {
                cell,
                junction: 4,
                region: region.into(),
                report,
                report_age_ms: Some(0),
                ..Default::default()
            }
        };
        pb::CellMap {
            junctions: vec![pb::Junction {
                id: 4,
                kind: pb::JunctionKind::Shared.into(),
                ..Default::default()
            }],
            cells: (4..).zip(["east", "west", "north"]).zip(conflicts).map(cell).collect(),
            ..Default::default()
        }
    }

    fn messages(map: &pb::CellMap) -> Vec<String> {
        map.cells
            .iter()
            .flat_map(|cell| Member::of(map, cell).unwrap().findings())
            .map(|finding| finding.message)
            .collect()
    }

    #[test]
    fn conflicts_are_reported_once() {
        assert!(messages(&map([0; 3])).is_empty());
        assert_eq!(messages(&map([2; 3])), ["2 paths have concurrent versions"]);
        assert_eq!(messages(&map([0, 0, 1])), ["1 path has concurrent versions"]);
    }

    #[test]
    fn lag_and_skew_name_both_regions() {
        let mut map = map([0; 3]);
        let report = map.cells[0].report.as_mut().unwrap();
        report.sources[1].recovery_point_age_ms = Some(90_000);
        report.shared.as_mut().unwrap().skew = vec![pb::ClockSkew { cell: 5, ahead_ms: 3_600_000 }];
        let expected =
            ["the member in east is 90s behind north", "changes from west are stamped 3600s ahead of east"];
        assert_eq!(messages(&map), expected);
        let east = Member::of(&map, &map.cells[0]).unwrap();
        assert_eq!((east.state(), east.recovery_point_age_ms()), ("lagging", Some(90_000)));
    }
}
