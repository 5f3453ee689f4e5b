//! The state of a member of a shared directory, for `mooseng cell list` and `show`.

use std::time::Duration;

use mooseng_protocol::health::{Completeness, leading_report};
use mooseng_protocol::pb;
use serde::Serialize;

use crate::output;

/// A member, according to its last report.
#[derive(Debug, Serialize)]
pub(super) struct Sharing {
    /// `ok`, `joining`, `leaving`, `failing` or `unknown` (no recent report).
    state: &'static str,
    conflicts: Option<u64>,
    tombstones: Option<u64>,
    bandwidth_limit: Option<u64>,
    interval_ms: u64,
    sources: Vec<Source>,
}

/// A member's rounds from one peer.
#[derive(Debug, Serialize)]
struct Source {
    cell: u32,
    region: String,
    /// The age of the peer's newest state that the member has merged; `None` before the first round.
    recovery_point_age_ms: Option<u64>,
    rounds: u64,
    bytes_to_do: u64,
    fetched_bytes: u64,
    last_error: Option<String>,
}

fn age(ms: u64) -> String {
    output::duration(Duration::from_secs(ms.div_ceil(1000)))
}

impl Sharing {
    /// Returns `None` for a cell that is not shared.
    pub(super) fn of(map: &pb::CellMap, cell: &pb::CellInfo) -> Option<Self> {
        let is_shared = map
            .junctions
            .iter()
            .any(|junction| junction.id == cell.junction && junction.kind() == pb::JunctionKind::Shared);
        if !is_shared {
            return None;
        }
        let source = |status: &pb::SourceStatus| {
            Some(Source {
                cell: status.source,
                region: map.cells.iter().find(|peer| peer.cell == status.source)?.region.clone(),
                recovery_point_age_ms: status
                    .recovery_point_age_ms
                    .zip(cell.report_age_ms)
                    .map(|(when_reported, report_age)| when_reported.saturating_add(report_age)),
                rounds: status.rounds,
                bytes_to_do: status.bytes_to_do,
                fetched_bytes: status.fetched_bytes,
                last_error: Some(status.last_error.clone()).filter(|error| !error.is_empty()),
            })
        };
        let sources: Vec<_> =
            cell.report.iter().flat_map(|report| &report.sources).filter_map(source).collect();
        let report = leading_report(cell);
        let data = Completeness::of(cell);
        let state = match report.and_then(|report| report.role.as_ref()) {
            None => "unknown",
            Some(role) if role.stage() != pb::RoleStage::Steady => "leaving",
            Some(role) if !role.has_data => "joining",
            // Missing data matters more than a failed round.
            Some(_) if data.is_lacking() => data.state(),
            Some(_) if sources.iter().any(|source| source.last_error.is_some()) => "failing",
            Some(_) => data.state(),
        };
        let status = report.and_then(|report| report.shared.as_ref());
        Some(Self {
            state,
            conflicts: status.map(|status| status.conflicts),
            tombstones: status.map(|status| status.tombstones),
            bandwidth_limit: Some(cell.bandwidth_limit).filter(|limit| *limit != 0),
            interval_ms: cell.interval_ms,
            sources,
        })
    }

    /// Formats the age of the oldest recovery point, and the state unless it is `ok`.
    pub(super) fn describe(&self) -> String {
        let ages: Option<Vec<_>> = self.sources.iter().map(|source| source.recovery_point_age_ms).collect();
        // There is no age until every peer has had its first round.
        let oldest = ages.and_then(|ages| ages.into_iter().max());
        let behind = oldest.map(|ms| format!(" {} behind", age(ms)));
        let state = (self.state != "ok").then(|| format!(" ({})", self.state));
        format!("shared{}{}", behind.unwrap_or_default(), state.unwrap_or_default())
    }

    /// Prints the rounds from each peer.
    pub(super) fn print_sources(&self) {
        let row = |source: &Source| {
            vec![
                output::name(&source.region),
                source.cell.to_string(),
                source
                    .recovery_point_age_ms
                    .map_or_else(|| "none".to_owned(), |ms| format!("{} ago", age(ms))),
                output::bytes(source.bytes_to_do),
                source.last_error.as_deref().map(output::printable).unwrap_or_default(),
            ]
        };
        if !self.sources.is_empty() {
            output::line("");
            let head = ["PEER", "CELL", "MERGED UP TO", "BACKLOG", "LAST ERROR"];
            output::table_with_optional(&head, "LAST ERROR", self.sources.iter().map(row).collect());
        }
    }
}
