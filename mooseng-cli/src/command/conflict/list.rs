//! `mooseng conflict list`. It needs only the leader of one member, so it also works in an isolated region.

use std::path::PathBuf;

use anyhow::ensure;
use clap::Args;
use mooseng_protocol::pb;
use serde::Serialize;

use super::{Located, Version, is_shared, member, shown};
use crate::admin::{self, Cells, Masters};
use crate::{Target, output};

#[derive(Debug, Args)]
pub(crate) struct ListArgs {
    /// List only conflicts at or below this path, on a mount or from the file system root
    path: Option<PathBuf>,
    /// Show this region's view [default: that of the path's mount, or else of any member that has a leader]
    #[arg(long)]
    region: Option<String>,
    /// Print JSON, one object per line
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct Listed<'a> {
    schema: u32,
    path: String,
    /// The member whose view this is.
    region: &'a str,
    cell: u16,
    is_directory: bool,
    versions: Vec<Version>,
}

pub(super) fn run(target: &Target, args: &ListArgs) -> anyhow::Result<()> {
    let cells = Cells::open(target)?;
    let path = args.path.as_deref().map(|typed| Located::new(&cells, typed)).transpose()?;
    let is_wanted = |junction: &&pb::Junction| {
        let overlaps = |path: &[u8]| {
            admin::is_at_or_below(path, &junction.path) || admin::is_at_or_below(&junction.path, path)
        };
        is_shared(junction)
            && path.as_ref().is_none_or(|path| overlaps(&path.full))
            && cells.selected.is_none_or(|cell| cells.junction(cell).is_some_and(|own| own.id == junction.id))
    };
    let mut junctions: Vec<&pb::Junction> = cells.map.junctions.iter().filter(is_wanted).collect();
    if let Some(path) = &path {
        ensure!(
            !junctions.is_empty(),
            "no shared directory is at, above or below {}: see `mooseng cell list`",
            shown(&path.full)
        );
    } else if junctions.is_empty() && !args.json {
        output::line(
            "no shared directories; `mooseng cell create DIR --shared --regions REGION,REGION` creates one",
        );
    }
    // `--region` skips the directories without a member there. If none has one, all stay, so that `member` reports it.
    let in_region = |junction: &&pb::Junction| member(&cells, junction, args.region.as_deref(), None).is_ok();
    if args.region.is_some() && junctions.iter().any(in_region) {
        junctions.retain(in_region);
    }
    let members = junctions.iter().map(|junction| {
        member(&cells, junction, args.region.as_deref(), path.as_ref()).map(|(cell, _)| cell)
    });
    let members = members.collect::<anyhow::Result<Vec<_>>>()?;
    cells.each_of(&members, |masters| list(&cells, masters, path.as_ref(), args.json))?.require_none()
}

/// Prints one member's conflicts, page by page.
fn list(cells: &Cells, masters: &Masters, path: Option<&Located<'_>>, json: bool) -> anyhow::Result<()> {
    let cell = masters.cell();
    let Some(junction) = cells.junction(cell) else { return Ok(()) };
    let Some(info) = cells.info(cell) else { return Ok(()) };
    let below = path.map(|path| path.below(junction).to_vec()).unwrap_or_default();
    let mut request = pb::ListConflictsRequest { path: below.into(), ..Default::default() };
    let mut count = 0;
    loop {
        let mut page = admin::call_leader(masters, &request)?;
        page.conflicts.sort_by(|one, other| one.path.cmp(&other.path));
        count += page.conflicts.len();
        for conflict in &page.conflicts {
            let listed = Listed {
                schema: 1,
                path: output::raw_name(&masters.full_path(&conflict.path)),
                region: &info.region,
                cell: cell.raw(),
                is_directory: conflict.is_directory,
                versions: Version::all_of(&cells.map, conflict),
            };
            if json { output::json_line(&listed)? } else { print(&listed) }
        }
        if page.next.is_empty() {
            break;
        }
        request.after = page.next;
    }
    if !json {
        let found = match count {
            0 => "no conflicts".to_owned(),
            1 => "1 conflict".to_owned(),
            _ => format!("{count} conflicts"),
        };
        let searched = path
            .filter(|path| !path.below(junction).is_empty())
            .map_or(&junction.path[..], |path| &path.full);
        output::line(&format!(
            "{found} in {}, as region {} sees it",
            shown(searched),
            output::printable(&info.region)
        ));
    }
    Ok(())
}

fn print(listed: &Listed<'_>) {
    let kind = if listed.is_directory { " (a directory has the name)" } else { "" };
    output::line(&format!("{}{kind}", output::printable(&listed.path)));
    output::table(&Version::HEAD, &listed.versions.iter().map(Version::columns).collect::<Vec<_>>());
    output::line("");
}
