//! `mooseng mirror status`. It needs only one master, so it also works in an isolated region.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use mooseng_protocol::health::{self, Completeness, Mirror};
use mooseng_protocol::pb;
use serde::Serialize;

use crate::admin::Cells;
use crate::overview::Replication;
use crate::{Target, output};

#[derive(Debug, Args)]
pub(crate) struct StatusArgs {
    /// A path in a cell, on a mount or from the file system root [default: all cells with mirrors]
    path: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// A primary or a mirror, according to its last report.
#[derive(Debug, Serialize)]
struct Row {
    path: String,
    region: String,
    cell: u32,
    generation: u64,
    #[serde(flatten)]
    replication: Replication,
    /// It has a whole tree, so that mounts can use it.
    complete: bool,
    missing_chunks: u64,
    omitted_files: u64,
    report_age_ms: Option<u64>,
    /// `None` for a primary, and without a recent report.
    phase: Option<String>,
    full_round: bool,
    records_done: u64,
    bytes_done: u64,
    bytes_to_do: u64,
    fetched_bytes: u64,
    rounds: u64,
    last_round_ms: u64,
    last_round_objects: u64,
    last_round_bytes: u64,
    last_error: Option<String>,
    bandwidth_limit: Option<u64>,
    interval_ms: u64,
}

#[derive(Serialize)]
struct Listed<'a> {
    mirrors: &'a [Row],
}

impl Row {
    fn new(map: &pb::CellMap, junction: &pb::Junction, cell: &pb::CellInfo) -> Option<Self> {
        let mirror = Mirror::of(map, cell);
        let status = mirror.and_then(|mirror| mirror.status);
        let phase = |status: &pb::SourceStatus| {
            status.phase().as_str_name().trim_start_matches("ROUND_PHASE_").to_lowercase()
        };
        let last = status.cloned().unwrap_or_default();
        let role = cell.report.as_ref().and_then(|report| report.role.as_ref());
        let (missing_chunks, omitted_files) = match Completeness::of(cell) {
            Completeness::Lacking { chunks, files } => (chunks, files),
            _ => (0, 0),
        };
        Some(Self {
            missing_chunks,
            omitted_files,
            replication: Replication::of(map, cell)?,
            path: output::raw_name(&junction.path),
            region: cell.region.clone(),
            cell: cell.cell,
            generation: junction.generation,
            // Without a report, a primary counts as complete and a mirror does not.
            complete: role.map_or(mirror.is_none(), |role| role.has_data),
            report_age_ms: cell.report_age_ms,
            phase: if health::leading_report(cell).is_some() { status.map(phase) } else { None },
            full_round: last.full,
            records_done: last.records_done,
            bytes_done: last.bytes_done,
            bytes_to_do: last.bytes_to_do,
            fetched_bytes: last.fetched_bytes,
            rounds: last.rounds,
            last_round_ms: last.last_round_ms,
            last_round_objects: last.last_round_objects,
            last_round_bytes: last.last_round_bytes,
            last_error: mirror.and_then(|mirror| mirror.last_error()).map(str::to_owned),
            bandwidth_limit: Some(cell.bandwidth_limit).filter(|limit| *limit != 0),
            interval_ms: cell.interval_ms,
        })
    }

    fn columns(&self) -> Vec<String> {
        let or_dash = |value: Option<String>| value.unwrap_or_else(|| "-".to_owned());
        let round = |phase: &String| match phase.as_str() {
            "idle" | "asking" => phase.clone(),
            _ => {
                let kind = if self.full_round { " (full)" } else { "" };
                format!("{phase}{kind}: {} records, {}", self.records_done, output::bytes(self.bytes_done))
            }
        };
        let is_reporting_mirror = !self.replication.primary && self.phase.is_some();
        let recovery_point = match self.replication.age() {
            Some(age) => format!("{age} ago"),
            None if is_reporting_mirror => "none".to_owned(),
            None => "-".to_owned(),
        };
        vec![
            self.path.clone(),
            output::name(&self.region),
            self.cell.to_string(),
            self.replication.role().to_owned(),
            self.replication.state.to_owned(),
            recovery_point,
            or_dash(self.phase.as_ref().map(round)),
            or_dash(self.phase.as_ref().map(|_| output::bytes(self.bytes_to_do))),
            self.bandwidth_limit.map(|limit| format!("{}/s", output::bytes(limit))).unwrap_or_default(),
        ]
    }

    fn notes(&self) -> impl Iterator<Item = String> {
        let silence = (self.replication.state == "unknown").then(|| match self.report_age_ms {
            Some(age) => {
                let age = output::duration(Duration::from_millis(age));
                format!("its last report is {age} old; it has no leader, or is cut off from the master that answered")
            }
            None => "it has not reported to the master that answered".to_owned(),
        });
        let missing = (self.missing_chunks > 0).then(|| {
            format!(
                "{}; a chunk is fetched again if another region has the same version: see `mooseng chunk list --missing --cell {}`",
                Completeness::Lacking { chunks: self.missing_chunks, files: 0 },
                self.cell
            )
        });
        let error = self.last_error.as_ref().map(|error| format!("last error: {error}"));
        silence
            .into_iter()
            .chain(missing)
            .chain(error)
            .map(|note| output::printable(&format!("{} in {}: {note}", self.path, self.region)))
    }
}

pub(super) fn run(target: &Target, args: &StatusArgs) -> anyhow::Result<()> {
    let cells = Cells::open(target)?;
    let chosen = args
        .path
        .as_deref()
        .map(|path| cells.junction_of(path))
        .transpose()
        .context("mirror status")?
        .flatten();
    if let Some(junction) = chosen {
        super::refuse_shared(junction)?;
    }
    let mut rows = Vec::new();
    for junction in cells
        .map
        .junctions
        .iter()
        .filter(|junction| junction.kind() == pb::JunctionKind::Local)
        .filter(|junction| chosen.is_none_or(|chosen| chosen.id == junction.id))
    {
        let members = cells.map.cells.iter().filter(|cell| cell.junction == junction.id);
        rows.extend(members.filter_map(|cell| Row::new(&cells.map, junction, cell)));
    }
    rows.sort_by_key(|row| (row.path.clone(), !row.replication.primary));
    if args.json {
        return output::json(&Listed { mirrors: &rows });
    }
    if rows.is_empty() {
        output::line("no mirrors; `mooseng mirror add DIR --region REGION` creates one");
        return Ok(());
    }
    let head = ["PATH", "REGION", "CELL", "ROLE", "STATE", "RECOVERY POINT", "ROUND", "BACKLOG", "LIMIT"];
    output::table_with_optional(&head, "LIMIT", rows.iter().map(Row::columns).collect());
    for note in rows.iter().flat_map(Row::notes) {
        output::line(&note);
    }
    Ok(())
}
