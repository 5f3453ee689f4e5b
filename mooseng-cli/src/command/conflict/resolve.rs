//! `mooseng conflict resolve`.

use std::path::PathBuf;

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use mooseng_protocol::pb;
use serde::Serialize;

use super::{Located, Version, is_shared, member, shown};
use crate::admin::{self, Cells};
use crate::{Target, output};

#[derive(Debug, Args)]
pub(crate) struct ResolveArgs {
    /// The path or one of its conflict files, on a mount or from the file system root
    path: PathBuf,
    /// The version to keep: its id or file name, the region that wrote it, or the one that has the name now
    #[arg(long, value_name = "VERSION|REGION|current")]
    keep: String,
    /// Delete only these versions, so that one that has arrived since `conflict list` stays [default: all others]
    #[arg(long, value_name = "VERSION", value_delimiter = ',')]
    discard: Vec<String>,
    /// Resolve it in this region [default: that of the path's mount, or else any member that has a leader]
    #[arg(long)]
    region: Option<String>,
    /// Show what would be kept and deleted, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct Resolved<'a> {
    schema: u32,
    dry_run: bool,
    path: String,
    region: &'a str,
    /// `None` for a directory.
    kept: Option<&'a Version>,
    discarded: Vec<&'a Version>,
}

pub(super) fn run(target: &Target, args: &ResolveArgs) -> anyhow::Result<()> {
    let cells = Cells::open(target)?;
    admin::OnLocalPath::Note.check(&args.path)?;
    let path = Located::new(&cells, &args.path)?;
    let junction = cells.junction_at(&path.full).filter(|junction| is_shared(junction));
    let junction = junction.ok_or_else(|| {
        cells.absent(format!("{} is not in a shared directory: see `mooseng cell list`", shown(&path.full)))
    })?;
    let (cell, region) = member(&cells, junction, args.region.as_deref(), Some(&path))?;
    let masters = cells.masters(cell);
    let find = |below: Vec<u8>| {
        let request = pb::ListConflictsRequest { path: below.into(), exact: true, ..Default::default() };
        admin::call_leader(&masters, &request).map(|mut reply| reply.conflicts.pop())
    };
    let literal = path.below(junction);
    let unescaped = output::unescape(path.below(junction));
    let found = match find(literal.to_vec())? {
        None if unescaped != literal => find(unescaped)?,
        found => found,
    };
    let conflict = found.with_context(|| {
        format!("{} has no conflict in region {region}: see `mooseng conflict list`", shown(&path.full))
    })?;

    let versions = Version::all_of(&cells.map, &conflict);
    let (kept, discarded) = plan(&versions, conflict.is_directory, &args.keep, &args.discard)?;
    let request = pb::ResolveConflictRequest {
        path: conflict.path.clone(),
        keep: kept.map(|version| version.id),
        discard: discarded.iter().map(|version| version.id).collect(),
        dry_run: args.dry_run,
    };
    admin::call_leader(&masters, &request)?;
    let path = output::raw_name(&masters.full_path(&conflict.path));
    let resolved = Resolved { schema: 1, dry_run: args.dry_run, path, region, kept, discarded };
    if args.json {
        return output::json(&resolved);
    }
    print(&resolved);
    Ok(())
}

fn print(resolved: &Resolved<'_>) {
    let row = |action: &str, version: &Version| [vec![action.to_owned()], version.columns()].concat();
    let kept = resolved.kept.map(|version| row("keep", version));
    let rows: Vec<_> =
        kept.into_iter().chain(resolved.discarded.iter().map(|version| row("delete", version))).collect();
    output::table(&[&["ACTION"][..], &Version::HEAD].concat(), &rows);
    let done = if resolved.dry_run { "would be resolved" } else { "was resolved" };
    output::line(&output::printable(&format!("{} {done} in region {}", resolved.path, resolved.region)));
}

/// Returns the version to keep, which is `None` for the directory, and those to delete.
fn plan<'a>(
    versions: &'a [Version],
    is_directory: bool,
    keep: &str,
    discard: &[String],
) -> anyhow::Result<(Option<&'a Version>, Vec<&'a Version>)> {
    ensure!(
        !is_directory || keep == "current",
        "a directory has this name: rename a conflict file with mv to keep it, or delete them with --keep current"
    );
    let kept = if is_directory { None } else { Some(select(versions, keep).context("--keep")?) };
    let is_kept = |version: &Version| kept.is_some_and(|kept| kept.id == version.id);
    let named = discard.iter().map(|word| select(versions, word).context("--discard"));
    let named = named.collect::<anyhow::Result<Vec<_>>>()?;
    ensure!(!named.iter().any(|version| is_kept(version)), "--keep and --discard name the same version");
    // Without `--discard`, all other versions are deleted.
    let is_named = |version: &Version| named.is_empty() || named.iter().any(|named| named.id == version.id);
    Ok((kept, versions.iter().filter(|version| !is_kept(version) && is_named(version)).collect()))
}

/// Returns the only version that a word stands for.
fn select<'a>(versions: &'a [Version], word: &str) -> anyhow::Result<&'a Version> {
    let matches = |version: &&Version| {
        (word == "current" && version.current)
            || version.version == word
            || version.region.as_deref() == Some(word)
            || version.name == word
            || output::printable(&version.name) == word
    };
    let describe = |version: &Version| {
        format!("{} ({})", version.version, version.region.as_deref().unwrap_or("removed"))
    };
    let all = || versions.iter().map(describe).collect::<Vec<_>>().join(", ");
    match versions.iter().filter(matches).collect::<Vec<_>>()[..] {
        [only] => Ok(only),
        [] => bail!("no version matches {word:?}; the versions are {}", all()),
        _ => bail!("several versions match {word:?}; name one of {}", all()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn planned(is_directory: bool, keep: &str, discard: &[&str]) -> Option<(Option<u64>, Vec<u64>)> {
        let version = |(counter, region): (u64, &str)| Version {
            version: format!("v{counter}"),
            name: format!("f{counter}"),
            current: counter == 1 && !is_directory,
            region: Some(region.into()),
            id: pb::VersionId { counter, ..Default::default() },
            ..Version::default()
        };
        let versions = [(1, "east"), (2, "west"), (3, "east")].map(version);
        let discard: Vec<String> = discard.iter().map(|word| (*word).to_owned()).collect();
        let (kept, discarded) = plan(&versions, is_directory, keep, &discard).ok()?;
        Some((
            kept.map(|version| version.id.counter),
            discarded.iter().map(|version| version.id.counter).collect(),
        ))
    }

    #[test]
    fn keep_names_exactly_one_version() {
        for word in ["west", "v2", "f2"] {
            assert_eq!(planned(false, word, &[]), Some((Some(2), vec![1, 3])));
        }
        assert_eq!(planned(false, "current", &[]), Some((Some(1), vec![2, 3])));
        assert_eq!(["east", "north", ""].map(|word| planned(false, word, &[])), [None, None, None]);
    }

    #[test]
    fn discard_limits_what_is_deleted() {
        assert_eq!(planned(false, "west", &["v3", "f3"]), Some((Some(2), vec![3])));
        assert_eq!(planned(false, "west", &["v2"]), None);
        assert_eq!(planned(false, "west", &["v9"]), None);
    }

    #[test]
    fn directory_keeps_its_name() {
        assert_eq!(planned(true, "current", &[]), Some((None, vec![1, 2, 3])));
        assert_eq!(planned(true, "west", &[]), None);
    }
}
