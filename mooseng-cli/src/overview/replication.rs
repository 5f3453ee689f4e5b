//! A cell's role among the cells of its junction, for `mirror status`, `cell list`, `status`, `top` and the web view; pure.

use std::time::Duration;

use mooseng_protocol::health::{Completeness, Member, Mirror, leading_report};
use mooseng_protocol::pb;
use serde::Serialize;

use crate::output;

/// The role of a mirror, of a primary that has one, or of a member of a shared directory.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Replication {
    pub(crate) primary: bool,
    /// That of [`Mirror::state`]; for a primary that of its data, or `unknown`.
    /// During a promotion `switching` or `failback`.
    pub(crate) state: &'static str,
    /// `None` for a primary, before the first round, and while data is lacking. For a member, the oldest of all its peers.
    pub(crate) recovery_point_age_ms: Option<u64>,
    /// Only for a member.
    #[serde(skip_serializing_if = "Option::is_none")]
    shared: Option<SharedCounts>,
}

#[derive(Clone, Copy, Debug, Default, Serialize)]
struct SharedCounts {
    conflicts: u64,
    tombstones: u64,
}

impl Replication {
    /// Returns `None` for a cell that is not replicated.
    pub(crate) fn of(map: &pb::CellMap, cell: &pb::CellInfo) -> Option<Self> {
        let data = Completeness::of(cell);
        if let Some(member) = Member::of(map, cell) {
            let counts = member
                .status()
                .map(|status| SharedCounts { conflicts: status.conflicts, tombstones: status.tombstones });
            let state = member.state();
            let recovery_point_age_ms = if data.is_lacking() { None } else { member.recovery_point_age_ms() };
            return Some(Self {
                primary: false,
                state,
                recovery_point_age_ms,
                shared: Some(counts.unwrap_or_default()),
            });
        }
        let mirror = Mirror::of(map, cell);
        let mut at_junction = map.cells.iter().filter(|other| other.junction == cell.junction);
        let junction_has_mirror = at_junction.any(|other| Mirror::of(map, other).is_some());
        if !junction_has_mirror {
            return None;
        }
        let report = leading_report(cell);
        let stage =
            report.and_then(|report| report.role.as_ref()).map_or(pb::RoleStage::Steady, pb::CellRole::stage);
        let state = match (stage, mirror) {
            (pb::RoleStage::Yielding | pb::RoleStage::Preserving, _) => "failback",
            (pb::RoleStage::Flushing | pb::RoleStage::Frozen | pb::RoleStage::TakingOver, _) => "switching",
            (pb::RoleStage::Steady, Some(mirror)) => mirror.state(),
            (pb::RoleStage::Steady, None) => report.map_or("unknown", |_| data.state()),
        };
        let recovery_point_age_ms =
            if data.is_lacking() { None } else { mirror.and_then(|mirror| mirror.recovery_point_age_ms()) };
        Some(Self { primary: mirror.is_none(), state, recovery_point_age_ms, shared: None })
    }

    /// Whether it is up to date and has no conflicts.
    pub(crate) fn is_healthy(&self) -> bool {
        self.state == "ok" && self.shared.is_none_or(|shared| shared.conflicts == 0)
    }

    pub(crate) fn role(&self) -> &'static str {
        match self.shared {
            Some(_) => "shared",
            None if self.primary => "primary",
            None => "mirror",
        }
    }

    /// Formats the age of the recovery point.
    pub(crate) fn age(&self) -> Option<String> {
        self.recovery_point_age_ms.map(|age| output::duration(Duration::from_secs(age.div_ceil(1000))))
    }

    /// Formats the role with the age, and with the state unless it is `ok`.
    pub(crate) fn describe(&self) -> String {
        let age = self.age().map(|age| format!(" {age} behind")).unwrap_or_default();
        let state = if self.state == "ok" { String::new() } else { format!(" ({})", self.state) };
        let conflicts = match self.shared.map_or(0, |shared| shared.conflicts) {
            0 => String::new(),
            1 => ", 1 conflict".to_owned(),
            count => format!(", {count} conflicts"),
        };
        format!("{}{age}{state}{conflicts}", self.role())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silent_mirror_is_not_shown_as_current() {
        let status = pb::SourceStatus { source: 4, recovery_point_age_ms: Some(1500), ..Default::default() };
        let totals = pb::ChunkHealthReply { complete: true, ..Default::default() };
        let chunk_health = Some(prost::Message::encode_to_vec(&totals).into());
        let report = Some(pb::CellReport { sources: vec![status], chunk_health, ..Default::default() });
        let cell = |cell, age| pb::CellInfo {
            cell,
            junction: 4,
            report: report.clone(),
            report_age_ms: Some(age),
            ..Default::default()
        };
        let shown = |cells: Vec<pb::CellInfo>| {
            let junctions = vec![pb::Junction { id: 4, primary: 4, ..Default::default() }];
            let map = pb::CellMap { junctions, cells, ..Default::default() };
            map.cells
                .iter()
                .filter_map(|cell| Replication::of(&map, cell))
                .map(|replication| replication.describe())
                .collect::<Vec<_>>()
        };
        assert!(shown(vec![cell(4, 0)]).is_empty());
        assert_eq!(shown(vec![cell(4, 0), cell(5, 100)]), ["primary", "mirror 2s behind"]);
        assert_eq!(
            shown(vec![cell(4, 9000), cell(5, 9000)]),
            ["primary (unknown)", "mirror 11s behind (unknown)"]
        );
    }
}
