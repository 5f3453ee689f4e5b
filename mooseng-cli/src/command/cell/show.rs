//! `mooseng cell list` and `mooseng cell show`.

use std::path::PathBuf;

use anyhow::Context as _;
use clap::Args;
use mooseng_protocol::health::leading_report;
use mooseng_protocol::pb;
use mooseng_types::MasterId;
use serde::Serialize;

use super::sharing::Sharing;
use crate::admin::Cells;
use crate::output::or_dash;
use crate::overview::Replication;
use crate::{Target, output};

#[derive(Debug, Args)]
pub(crate) struct ListArgs {
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct ShowArgs {
    /// The cell's number, or a path in it, on a mount or from the file system root
    #[arg(value_name = "CELL")]
    which: PathBuf,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// A cell, for display. What only its leader knows is `None` while it has none.
#[derive(Debug, Serialize)]
pub(crate) struct Summary {
    cell: u32,
    path: String,
    region: Option<String>,
    /// `creating`, `active` or `removing`.
    phase: &'static str,
    leader: Option<String>,
    masters: Vec<Member>,
    term: Option<u64>,
    format_version: Option<u32>,
    inodes: Option<u64>,
    chunks: Option<u64>,
    used_bytes: Option<u64>,
    /// Only in `list` and `show`, for a cell with mirrors.
    #[serde(skip_serializing_if = "Option::is_none")]
    replication: Option<Replication>,
    /// Only in `list` and `show`, for a member of a shared directory.
    #[serde(skip_serializing_if = "Option::is_none")]
    shared: Option<Sharing>,
}

#[derive(Debug, Serialize)]
struct Member {
    id: u64,
    name: String,
    address: String,
    region: String,
    voter: bool,
}

#[derive(Serialize)]
struct Listed<'a> {
    schema: u32,
    cells: &'a [Summary],
}

#[derive(Serialize)]
struct Shown<'a> {
    schema: u32,
    #[serde(flatten)]
    cell: &'a Summary,
}

/// Returns the path of a cell's junction, or `/` for the root cell.
pub(super) fn path_of<'a>(map: &'a pb::CellMap, info: &pb::CellInfo) -> &'a [u8] {
    map.junctions.iter().find(|junction| junction.id == info.junction).map_or(b"/", |junction| &junction.path)
}

impl Summary {
    pub(crate) fn new(path: &[u8], info: &pb::CellInfo) -> Self {
        let report = leading_report(info);
        let member = |master: &pb::CellMaster| Member {
            id: master.number,
            name: if master.name.is_empty() { format!("id:{}", master.number) } else { master.name.clone() },
            address: master.address.clone(),
            region: master.region.clone(),
            voter: master.voter,
        };
        let leader = report.and_then(|report| {
            report.masters.iter().find(|master| master.number == MasterId::from_raw(report.leader).number())
        });
        Self {
            cell: info.cell,
            path: output::raw_name(path),
            region: Some(info.region.clone()).filter(|region| !region.is_empty()),
            phase: match info.phase() {
                pb::CellPhase::Creating => "creating",
                pb::CellPhase::Active => "active",
                pb::CellPhase::Removing => "removing",
            },
            leader: leader.map(|leader| leader.name.clone()),
            masters: info.masters.iter().map(member).collect(),
            term: report.map(|report| report.term),
            format_version: report.map(|report| report.level),
            inodes: report.map(|report| report.inodes),
            chunks: report.map(|report| report.chunks),
            used_bytes: report.map(|report| report.used_bytes),
            replication: None,
            shared: None,
        }
    }

    fn in_map(map: &pb::CellMap, info: &pb::CellInfo) -> Self {
        let shared = Sharing::of(map, info);
        Self {
            replication: if shared.is_none() { Replication::of(map, info) } else { None },
            shared,
            ..Self::new(path_of(map, info), info)
        }
    }

    /// Names the cell in a sentence.
    pub(super) fn title(&self) -> String {
        format!("cell {} at {}", self.cell, output::printable(&self.path))
    }

    pub(crate) fn voters(&self) -> String {
        let voters =
            self.masters.iter().filter(|master| master.voter).map(|master| output::name(&master.name));
        voters.collect::<Vec<_>>().join(",")
    }

    /// Describes what the cell holds.
    pub(super) fn contents(&self) -> String {
        match (self.inodes, self.used_bytes) {
            (Some(inodes), Some(bytes)) => {
                // The cell's root directory does not count.
                let objects = inodes.saturating_sub(1);
                let bytes = output::bytes(bytes);
                format!("{objects} {} ({bytes})", if objects == 1 { "object" } else { "objects" })
            }
            _ => "an unknown number of objects".to_owned(),
        }
    }

    fn row(&self) -> Vec<String> {
        vec![
            self.cell.to_string(),
            output::printable(&self.path),
            or_dash(self.region.as_deref().map(output::name)),
            self.phase.to_owned(),
            self.leader.as_deref().map_or_else(|| "none".to_owned(), output::name),
            self.voters(),
            or_dash(self.inodes),
            or_dash(self.used_bytes.map(output::bytes)),
            self.replication
                .as_ref()
                .map(Replication::describe)
                .or_else(|| self.shared.as_ref().map(Sharing::describe))
                .unwrap_or_default(),
        ]
    }
}

const HEAD: [&str; 9] =
    ["CELL", "PATH", "REGION", "PHASE", "LEADER", "VOTERS", "INODES", "USED", "REPLICATION"];

pub(super) fn list(target: &Target, args: &ListArgs) -> anyhow::Result<()> {
    let map = Cells::open(target)?.map.clone();
    let cells: Vec<Summary> = map.cells.iter().map(|info| Summary::in_map(&map, info)).collect();
    if args.json {
        return output::json(&Listed { schema: 1, cells: &cells });
    }
    output::table_with_optional(&HEAD, "REPLICATION", cells.iter().map(Summary::row).collect());
    Ok(())
}

pub(super) fn show(target: &Target, args: &ShowArgs) -> anyhow::Result<()> {
    let cells = Cells::open(target)?;
    let info =
        cells.info(cells.find(&args.which)?).context("the masters do not report cells: upgrade them")?;
    let cell = Summary::in_map(&cells.map, info);
    if args.json {
        return output::json(&Shown { schema: 1, cell: &cell });
    }
    output::table_with_optional(&HEAD, "REPLICATION", vec![cell.row()]);
    output::line("");
    let row = |member: &Member| {
        let role = if cell.leader.as_ref() == Some(&member.name) {
            "leader"
        } else if member.voter {
            "voter"
        } else {
            "learner"
        };
        let region =
            or_dash(if member.region.is_empty() { None } else { Some(output::name(&member.region)) });
        vec![output::name(&member.name), role.to_owned(), region, output::name(&member.address)]
    };
    output::table(
        &["MASTER", "ROLE", "REGION", "ADDRESS"],
        &cell.masters.iter().map(row).collect::<Vec<_>>(),
    );
    cell.shared.iter().for_each(Sharing::print_sources);
    Ok(())
}
