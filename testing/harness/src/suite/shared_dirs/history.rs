//! A random history on the three mounts, under changing partitions and beside the merges. The trees must converge, and
//! no synced version may be lost unless a writer who saw it replaced it.
//!
//! A version's content identifies it. A merge can change a name at any time, so a writer reads and overwrites through
//! one descriptor, and moves a file to a private name before it reads and removes it.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use rustix::fs::{CWD, RenameFlags, renameat_with};

use super::{ALL_LINKS, EAST, Load, NORTH, WEST, converge, create, during};
use crate::random::Random;
use crate::regions::{Fault, Proxied, REGIONS, SharedDir};
use crate::suite::testbed::eventually;
use crate::tree;

/// Few names, so that the regions collide.
const NAMES: [&str; 4] = ["a", "b", "c", "d"];
const LENGTHS: [usize; 3] = [64, 2000, 40_000];
const PHASES_PER_ROUND: u32 = 5;
const CALLS_PER_PHASE: u32 = 45;
/// The directory that the history changes. Private names are beside it.
const ARENA: &str = "arena";
const PARTITIONS: [&[Fault]; 6] = [
    &[],
    &ALL_LINKS,
    &[Fault::Isolate(EAST)],
    &[Fault::Isolate(WEST)],
    &[Fault::Cut(EAST, NORTH)],
    &[Fault::CutOneWay(WEST, NORTH)],
];

pub(super) fn run(regions: &mut Proxied, load: Load) -> Result<()> {
    let shared = create(regions, "history")?;
    fs::create_dir(shared.directory(EAST).join(ARENA))?;
    shared.sync_remote(regions, EAST)?;
    let mut history =
        History { random: Random::seeded(load.seed), ledger: Ledger::default(), calls: Vec::new() };
    let result = (0..load.rounds).try_for_each(|_| history.round(regions, &shared));
    result.with_context(|| format!("the calls were:\n{}", history.calls.join("\n")))?;
    let Ledger { synced, replaced } = &history.ledger;
    println!("shared_dirs: history: {} versions, {} replaced", synced.len(), replaced.len());
    ensure!(!replaced.is_empty() && replaced.len() < synced.len(), "the history is trivial");
    Ok(())
}

/// What the writers know. A version is its index in `synced`.
#[derive(Default)]
struct Ledger {
    synced: Vec<Vec<u8>>,
    replaced: BTreeSet<usize>,
}

impl Ledger {
    /// Returns the version with this content. A round may have shipped a new file while it was empty.
    fn identify(&self, bytes: &[u8]) -> Result<Option<usize>> {
        let version = self.synced.iter().position(|it| it == bytes);
        ensure!(version.is_some() || bytes.is_empty(), "no writer wrote these {} bytes", bytes.len());
        Ok(version)
    }

    fn replace(&mut self, seen: &[u8]) -> Result<Option<usize>> {
        let version = self.identify(seen)?;
        self.replaced.extend(version);
        Ok(version)
    }

    fn audit(&self, top: &Path) -> Result<()> {
        let mut present = BTreeSet::new();
        for path in tree::digest(top)?.keys().map(|name| top.join(name)).filter(|path| path.is_file()) {
            present.extend(self.identify(&fs::read(&path)?).with_context(|| path.display().to_string())?);
        }
        let is_lost = |version: &usize| !present.contains(version) && !self.replaced.contains(version);
        let lost: Vec<_> = (0..self.synced.len()).filter(is_lost).collect();
        ensure!(lost.is_empty(), "the versions {lost:?} are lost");
        Ok(())
    }
}

struct History {
    random: Random,
    ledger: Ledger,
    /// For the report of a failure.
    calls: Vec<String>,
}

impl History {
    fn round(&mut self, regions: &mut Proxied, shared: &SharedDir) -> Result<()> {
        for _ in 0..PHASES_PER_ROUND {
            let faults = PARTITIONS[self.random.index(PARTITIONS.len())];
            self.calls.push(format!("{faults:?}"));
            during(regions, faults, |_| (0..CALLS_PER_PHASE).try_for_each(|_| self.call(shared)))?;
            // One region's changes spread. The others' merges overlap the next phase.
            shared.sync_remote(regions, REGIONS[self.random.index(REGIONS.len())])?;
        }
        converge(regions, shared)?;
        eventually("all synced versions", || self.ledger.audit(&shared.directory(EAST)))
    }

    fn call(&mut self, shared: &SharedDir) -> Result<()> {
        let region = REGIONS[self.random.index(REGIONS.len())];
        let top = shared.directory(region);
        let (old, new) = (self.existing(&top.join(ARENA))?, self.fresh(&top.join(ARENA)));
        let short = |path: &Path| path.strip_prefix(&top).unwrap_or(path).display().to_string();
        let (from, to) = (short(&old), short(&new));
        let (call, result) = match self.random.below(12) {
            0..4 => (format!("write {to}"), self.write(&new)),
            4..7 => (format!("write {from}"), self.write(&old)),
            7 => (
                format!("remove {from}"),
                self.remove(&old, &top.join(format!("private-{}", self.calls.len()))),
            ),
            8 => (format!("rename {from} {to}"), outcome(rename(&old, &new))),
            9 => (format!("rmdir {from}"), outcome(fs::remove_dir(&old))),
            _ => (format!("mkdir {to}"), outcome(fs::create_dir(&new))),
        };
        let done = result.with_context(|| format!("{region}: {call}"))?;
        self.calls.push(format!("{region}: {call}: {done}"));
        Ok(())
    }

    fn fresh(&mut self, arena: &Path) -> PathBuf {
        let depth = 1 + self.random.below(2);
        (0..depth).fold(arena.to_owned(), |path, _| path.join(NAMES[self.random.index(NAMES.len())]))
    }

    /// Returns a path that exists, which may be a conflict file, or else a fresh one.
    fn existing(&mut self, arena: &Path) -> Result<PathBuf> {
        let mut path = self.fresh(arena);
        let mut directory = arena.to_owned();
        while let Some(entries) =
            unless_raced(fs::read_dir(&directory).and_then(Iterator::collect::<io::Result<Vec<_>>>))?
        {
            if entries.is_empty() {
                break;
            }
            path = entries[self.random.index(entries.len())].path();
            directory.clone_from(&path);
            if self.random.below(4) == 0 {
                break;
            }
        }
        Ok(path)
    }

    /// Creates or overwrites a file with one write, so that no state in between has other content.
    fn write(&mut self, path: &Path) -> Result<String> {
        let opened = File::options().read(true).write(true).create(true).truncate(false).open(path);
        let Some(mut file) = unless_raced(opened)? else { return Ok("refused".into()) };
        let mut seen = Vec::new();
        file.read_to_end(&mut seen).context("read")?;
        let old = self.ledger.replace(&seen)?;
        let length = if seen.is_empty() { LENGTHS[self.random.index(LENGTHS.len())] } else { seen.len() };
        let bytes = self.random.bytes(length);
        file.write_all_at(&bytes, 0).context("write")?;
        file.sync_all().context("fsync")?;
        self.ledger.synced.push(bytes);
        Ok(format!("version {} over {old:?}", self.ledger.synced.len() - 1))
    }

    fn remove(&mut self, path: &Path, private: &Path) -> Result<String> {
        if unless_raced(rename(path, private))?.is_none() {
            return Ok("refused".into());
        }
        if private.is_dir() {
            // Its files stay in the audit.
            return Ok("moved a directory aside".into());
        }
        let old = self.ledger.replace(&fs::read(private)?)?;
        fs::remove_file(private)?;
        Ok(format!("removed {old:?}"))
    }
}

fn rename(from: &Path, to: &Path) -> io::Result<()> {
    // `EINVAL` would hide other errors, so a move into itself is not attempted.
    if to.starts_with(from) {
        return Err(io::Error::from_raw_os_error(libc::EEXIST));
    }
    Ok(renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE)?)
}

/// Returns `None` if a call failed because a path is not what the caller assumed.
fn unless_raced<T>(result: io::Result<T>) -> Result<Option<T>> {
    const EXPECTED: [i32; 5] = [libc::ENOENT, libc::EEXIST, libc::ENOTDIR, libc::EISDIR, libc::ENOTEMPTY];
    match result {
        Err(error) if error.raw_os_error().is_some_and(|errno| EXPECTED.contains(&errno)) => Ok(None),
        result => Ok(Some(result?)),
    }
}

fn outcome(result: io::Result<()>) -> Result<String> {
    Ok(unless_raced(result)?.map_or("refused", |()| "done").into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn audit_finds_lost_and_mixed_versions() {
        let scratch = tempfile::tempdir().unwrap();
        let (top, file) = (scratch.path(), scratch.path().join("file"));
        let mut ledger = Ledger { synced: vec![b"aa".into(), b"bb".into()], ..Ledger::default() };
        fs::write(&file, "bb").unwrap();
        assert!(ledger.audit(top).unwrap_err().to_string().contains("[0] are lost"));
        ledger.replace(b"aa").unwrap();
        ledger.audit(top).unwrap();
        fs::write(top.join("mixed"), "ab").unwrap();
        assert!(ledger.audit(top).is_err());
    }
}
