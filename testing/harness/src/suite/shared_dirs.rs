//! Shared directories on the mounts of three regions: convergence, conflicts, crashes and membership. Each step has its
//! own directory.

mod conflicts;
mod faults;
mod history;
mod losses;
mod members;
mod names;

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};

use super::steps::{EVERY_SECOND, Load, Plan, Steps, in_parallel};
use super::testbed::eventually;
use super::{Context, Outcome};
use crate::regions::{Fault, Proxied, REGIONS, SharedDir, Stretched as _};
use crate::tree::{self, Digest};

const EAST: &str = REGIONS[0];
const WEST: &str = REGIONS[1];
const NORTH: &str = REGIONS[2];
/// Together these cut every link.
const ALL_LINKS: [Fault; 2] = [Fault::Isolate(EAST), Fault::Cut(WEST, NORTH)];
const CONFLICT_MARK: &str = ".conflict-";
/// A size that needs a chunk.
const CHUNKED_BYTES: usize = 100_000;

const CLUSTERS: [Steps; 2] = [
    (
        &[("sync", names::sync_remote), ("renames", names::renames), ("open", conflicts::open_files)],
        &[("conflicts", conflicts::run), ("crashes", faults::crashes), ("history", history::run)],
    ),
    (
        &[],
        &[
            ("partition", faults::partition),
            ("relay", faults::relay),
            ("tombstones", members::tombstones),
            ("eviction", members::eviction),
            ("refusals", |regions, load| names::refusals(regions, load)),
            ("patches", super::small_changes::shared),
            ("losses", losses::run),
        ],
    ),
];

pub(super) fn run(context: &Context) -> Result<Outcome> {
    let load = Load {
        seed: context.seed(),
        files: context.scale(10, 300),
        large_mib: context.scale(2, 70),
        rounds: context.rounds.unwrap_or(context.scale(1, 3)),
    };
    Plan { suite: "shared_dirs", chunkservers: 6, clusters: &CLUSTERS, load }.run(context)
}

fn create(regions: &Proxied, name: &str) -> Result<SharedDir> {
    SharedDir::create(regions, name, &EVERY_SECOND)
}

/// Calls `act` during faults, and ends them even if it fails.
fn during<T>(regions: &mut Proxied, faults: &[Fault], act: impl FnOnce(&Proxied) -> Result<T>) -> Result<T> {
    let result = faults.iter().try_for_each(|fault| regions.begin(*fault)).and_then(|()| act(regions));
    faults.iter().try_for_each(|fault| regions.end(*fault))?;
    result
}

/// Exchanges all changes, and waits until the three mounts show one tree.
fn converge(regions: &Proxied, shared: &SharedDir) -> Result<()> {
    in_parallel(REGIONS, |region| shared.sync_remote(regions, region)).into_iter().collect::<Result<()>>()?;
    // A conflict file takes over a vacated name after a delay.
    eventually("equal trees", || expect_equal_trees(shared))
}

fn expect_equal_trees(shared: &SharedDir) -> Result<()> {
    let expected = describe(&shared.directory(EAST))?;
    [WEST, NORTH].iter().try_for_each(|region| {
        let what = format!("{} in {region}, against {EAST}", shared.path);
        tree::expect_equal(&what, &expected, &describe(&shared.directory(region))?)
    })
}

/// Returns what all members must agree on. A directory's time is regional.
fn describe(top: &Path) -> Result<Digest> {
    let mut digest = tree::digest(top)?;
    for (name, line) in &mut digest {
        let meta = top.join(name).symlink_metadata()?;
        let mtime = meta.is_file().then(|| (meta.mtime(), meta.mtime_nsec()));
        *line = format!("{line} {}:{} {mtime:?}", meta.uid(), meta.gid());
    }
    Ok(digest)
}

/// Returns the content of the file `name` and of its conflict files, by name.
fn versions(directory: &Path, name: &str) -> Result<BTreeMap<String, Vec<u8>>> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(directory).with_context(|| format!("list {}", directory.display()))? {
        let entry = entry?;
        let actual = entry.file_name().to_string_lossy().into_owned();
        if actual.split(CONFLICT_MARK).next() == Some(name) && entry.file_type()?.is_file() {
            found.insert(actual, fs::read(entry.path())?);
        }
    }
    Ok(found)
}

/// Requires that a path has exactly these file versions, each whole, and that something has the plain name.
fn expect_versions(directory: &Path, name: &str, expected: &[impl AsRef<[u8]>]) -> Result<()> {
    let found = versions(directory, name)?;
    let is_kept = |bytes: &[u8]| found.values().any(|it| it == bytes);
    let summary = |bytes: &[u8]| (bytes.len(), crc32c::crc32c(bytes));
    ensure!(
        found.len() == expected.len()
            && expected.iter().all(|it| is_kept(it.as_ref()))
            && directory.join(name).exists() != expected.is_empty(),
        "{}: the lengths and checksums of {name} are {:?}, and not {:?}",
        directory.display(),
        Vec::from_iter(found.iter().map(|(name, bytes)| (name, summary(bytes)))),
        Vec::from_iter(expected.iter().map(|it| summary(it.as_ref()))),
    );
    Ok(())
}

fn expect_absent(path: &Path) -> Result<()> {
    super::testbed::expect_errno(&format!("stat {}", path.display()), path.symlink_metadata(), libc::ENOENT)
}
