//! `mooseng conflict`: lists and resolves the concurrent versions of paths in shared directories.
//!
//! A shared directory has one cell, a *member*, in each of its regions. If several members change a path at the same
//! time, one version keeps the name, and the others become *conflict files* beside it.

mod list;
mod resolve;

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::ExitCode;

use anyhow::Context as _;
use clap::Subcommand;
use mooseng_protocol::health::leading_report;
use mooseng_protocol::pb;
use mooseng_types::{CellId, InodeId, TimeNs};
use serde::Serialize;

use crate::admin::{self, Cells};
use crate::{Target, output};

/// Conflict subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum ConflictCommand {
    /// List the paths that have concurrent versions, as one region sees them
    List(list::ListArgs),
    /// Keep one version of a path and delete the others, in all regions
    Resolve(resolve::ResolveArgs),
}

pub(crate) fn run(target: &Target, command: &ConflictCommand) -> anyhow::Result<ExitCode> {
    match command {
        ConflictCommand::List(args) => list::run(target, args),
        ConflictCommand::Resolve(args) => resolve::run(target, args),
    }
    .map(|()| ExitCode::SUCCESS)
}

/// One version of a path.
#[derive(Clone, Debug, Default, Serialize)]
struct Version {
    /// Its id, such as `c3e1n42`: the cell, the epoch and a counter.
    version: String,
    /// Escaped for JSON.
    name: String,
    /// Whether it has the path's own name.
    current: bool,
    /// Where it was written; `None` if that member has been removed.
    region: Option<String>,
    modified_unix_s: i64,
    length_bytes: u64,
    uid: u32,
    #[serde(skip)]
    id: pb::VersionId,
}

impl Version {
    const HEAD: [&str; 5] = ["VERSION", "REGION", "MODIFIED", "SIZE", "NAME"];

    fn all_of(map: &pb::CellMap, conflict: &pb::Conflict) -> Vec<Self> {
        let own_name = conflict.path.rsplit(|byte| *byte == b'/').next();
        let version = |version: &pb::ConflictVersion| {
            let id = version.id.unwrap_or_default();
            Self {
                version: format!("c{}e{}n{}", id.cell, id.epoch, id.counter),
                name: output::raw_name(&version.name),
                current: own_name == Some(&version.name[..]),
                region: map.cells.iter().find(|cell| cell.cell == id.cell).map(|cell| cell.region.clone()),
                modified_unix_s: TimeNs::from_raw(version.mtime_ns).timespec().0,
                length_bytes: version.size,
                uid: version.uid,
                id,
            }
        };
        conflict.versions.iter().map(version).collect()
    }

    fn columns(&self) -> Vec<String> {
        vec![
            self.version.clone(),
            self.region.clone().unwrap_or_else(|| "(removed)".into()),
            output::time(TimeNs::from_raw(self.modified_unix_s.saturating_mul(1_000_000_000))),
            output::bytes(self.length_bytes),
            self.name.clone(),
        ]
    }
}

fn is_shared(junction: &pb::Junction) -> bool {
    junction.kind() == pb::JunctionKind::Shared
}

fn shown(path: &[u8]) -> String {
    output::printable(&output::raw_name(path))
}

/// A path as it was typed, and from the file system root.
struct Located<'a> {
    typed: &'a Path,
    full: Vec<u8>,
}

impl<'a> Located<'a> {
    fn new(cells: &Cells, typed: &'a Path) -> anyhow::Result<Self> {
        Ok(Self { typed, full: admin::from_root(cells, typed)? })
    }

    /// Returns the part of the path that is below a junction.
    fn below(&self, junction: &pb::Junction) -> &[u8] {
        self.full.strip_prefix(&junction.path[..]).unwrap_or_default()
    }

    /// Returns the cell that the path's mount uses at a junction.
    fn mounted_cell(&self, junction: &pb::Junction) -> Option<CellId> {
        let whole = admin::paths::mounted(self.typed)?;
        // A path above the junction is extended down to it.
        let within_junction =
            match Path::new(OsStr::from_bytes(&junction.path)).strip_prefix(OsStr::from_bytes(&self.full)) {
                Ok(rest) => whole.join(rest),
                Err(_) => whole,
            };
        // An inode number contains its cell. The path itself may be gone, so the nearest ancestor that exists is used.
        let metadata = within_junction.ancestors().find_map(|ancestor| ancestor.symlink_metadata().ok())?;
        Some(InodeId::from_raw(metadata.ino()).cell())
    }
}

/// Returns the member to ask: the one in `region`, that of `--cell`, that of the path's mount, or the first that has a
/// leader and the data. In an isolated region only its own member has a leader.
fn member<'a>(
    cells: &'a Cells,
    junction: &pb::Junction,
    region: Option<&str>,
    path: Option<&Located<'_>>,
) -> anyhow::Result<(CellId, &'a str)> {
    let members = || cells.map.cells.iter().filter(|cell| cell.junction == junction.id);
    let numbered = |cell: CellId| members().find(|member| member.cell == u32::from(cell.raw()));
    let has_data = |report: &pb::CellReport| report.role.as_ref().is_none_or(|role| role.has_data);
    let found = match region {
        Some(region) => members().find(|member| member.region == region),
        None => (cells.selected.and_then(numbered))
            .or_else(|| numbered(path?.mounted_cell(junction)?))
            .or_else(|| members().min_by_key(|member| !leading_report(member).is_some_and(has_data))),
    };
    let found = found.with_context(|| {
        let regions: Vec<&str> = members().map(|member| member.region.as_str()).collect();
        let path = shown(&junction.path);
        let region = region.unwrap_or_default();
        format!("{path} has no member in region {region:?}; its regions are {}", regions.join(", "))
    })?;
    Ok((CellId::from_raw(found.cell.try_into()?), &found.region))
}
