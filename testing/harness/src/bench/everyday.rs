//! The `everyday` benchmark: `tar`, `git`, `rsync`, `rm` and SQLite on a tree of real source files.
//!
//! The tree is the output of `cargo vendor`, so its file sizes are not of our choosing. Every phase ends with an fsync
//! of its directory inside the measured time, and its result is verified outside it.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use mooseng_types::INLINE_MAX;

use super::tree::{self, git, program};
use super::{BenchArgs, Measurement, Runner};
use crate::{cargo, shell};

/// The default number of files in the tree.
const FILES: u64 = 4000;
/// Files that would grow the tree beyond this size are skipped.
const TREE_BYTES_MAX: u64 = 256 << 20;
const TRANSACTIONS: u64 = 200;
/// The programs that the benchmark runs; each is in the Debian package of the same name.
const PROGRAMS: [&str; 4] = ["tar", "git", "rsync", "sqlite3"];
/// The copies of the tree that one round makes.
const COPIES: [&str; 3] = ["tree", "clone", "rsync"];
const VENDOR_LIMIT: Duration = Duration::from_secs(600);

/// The tree, with an archive and a git repository of it, outside all targets.
pub(super) struct Source {
    pub(super) directory: PathBuf,
    /// Each file's relative path and size.
    pub(super) files: Vec<(PathBuf, u64)>,
}

impl Source {
    /// Builds the tree below `scratch`, from `--source` or from this workspace's dependencies.
    pub(super) fn prepare(root: &Path, args: &BenchArgs, scratch: &Path) -> Result<Source> {
        let missing: Vec<&str> = PROGRAMS.into_iter().filter(|name| !shell::has_program(name)).collect();
        ensure!(missing.is_empty(), "missing programs; run: apt-get install {}", missing.join(" "));
        let count = usize::try_from(args.files.unwrap_or(if args.tiny { FILES / 100 } else { FILES }))?;
        let directory = scratch.join("everyday");
        if let Some(origin) = &args.source {
            return Source::copy(origin, directory, count);
        }
        let vendored = tempfile::tempdir_in(scratch)?;
        let vendor = |flags: &[&str]| {
            let mut cargo = cargo::command(root, &["vendor", "--locked", "--respect-source-config"]);
            shell::stdout_within(cargo.args(flags).arg(vendored.path()), VENDOR_LIMIT)
        };
        // A build downloads only this platform's crates, so the local cache may be incomplete.
        vendor(&["--offline"]).or_else(|_| vendor(&[])).context("cargo vendor failed; use --source DIR")?;
        Source::copy(vendored.path(), directory, count)
    }

    /// Copies the first `count` files of `origin`, in path order.
    fn copy(origin: &Path, directory: PathBuf, count: usize) -> Result<Source> {
        let mut files = list_files(origin).with_context(|| format!("list {}", origin.display()))?;
        let mut total = 0;
        files.retain(|(_, size)| {
            let fits = total + size <= TREE_BYTES_MAX;
            total += if fits { *size } else { 0 };
            fits
        });
        files.truncate(count);
        ensure!(!files.is_empty(), "{} contains no files", origin.display());
        let top = directory.join("tree");
        for (file, _) in &files {
            let copy = top.join(file);
            fs::create_dir_all(copy.parent().unwrap_or(&top))?;
            fs::copy(origin.join(file), copy)?;
        }
        tree::run(program("tar").current_dir(&directory).args(["-cf", "tree.tar", "tree"]))?;
        tree::run(git(&directory).args(["init", "--quiet", "--bare", "repository"]))?;
        let settings = ["user.name=bench", "user.email=bench@localhost", "core.bare=false", "gc.auto=0"];
        for step in [&["add", "--all"][..], &["commit", "--quiet", "--message", "tree"], &["gc", "--quiet"]] {
            let mut command = git(&top);
            command.args(["--git-dir=../repository", "--work-tree=."]);
            tree::run(command.args(settings.iter().flat_map(|setting| ["-c", setting])).args(step))?;
        }
        Ok(Source { directory, files })
    }

    /// Describes the file sizes, which decide how much of the work reaches the chunkservers.
    pub(super) fn summary(&self) -> String {
        let mut sizes: Vec<u64> = self.files.iter().map(|(_, size)| *size).collect();
        sizes.sort_unstable();
        let inline = sizes.iter().filter(|size| **size <= INLINE_MAX).count();
        format!(
            "tree: {} files, {:.1} MiB, median {} B; MooseNG stores {:.0}% of them inline (up to {INLINE_MAX} B)",
            sizes.len(),
            sizes.iter().sum::<u64>() as f64 / f64::from(1 << 20),
            sizes.get(sizes.len() / 2).copied().unwrap_or_default(),
            100.0 * inline as f64 / sizes.len() as f64,
        )
    }

    /// Checks that `copy` has exactly the tree's files and contents.
    fn verify(&self, copy: &Path) -> Result<()> {
        ensure!(list_files(copy)? == self.files, "{}: file names or sizes differ", copy.display());
        for (file, _) in &self.files {
            let (original, copy) = (self.directory.join("tree").join(file), copy.join(file));
            ensure!(fs::read(original)? == fs::read(&copy)?, "{}: contents differ", copy.display());
        }
        Ok(())
    }
}

/// Returns the regular files below `top` with their sizes, sorted. Skips names that start with `.git`, which would
/// change what git commits.
fn list_files(top: &Path) -> Result<Vec<(PathBuf, u64)>> {
    let (mut files, mut pending) = (Vec::new(), vec![PathBuf::new()]);
    while let Some(directory) = pending.pop() {
        for entry in fs::read_dir(top.join(&directory))? {
            let entry = entry?;
            if entry.file_name().as_encoded_bytes().starts_with(b".git") {
                continue;
            }
            let (path, metadata) = (directory.join(entry.file_name()), entry.metadata()?);
            if metadata.is_dir() {
                pending.push(path);
            } else if metadata.is_file() {
                files.push((path, metadata.len()));
            }
        }
    }
    files.sort();
    Ok(files)
}

pub(super) fn run_round(runner: &mut Runner<'_>, source: &Source) -> Result<()> {
    let work = tempfile::Builder::new().prefix("xtask-bench-").tempdir_in(runner.target.directory())?;
    let (directory, files) = (work.path(), source.files.len() as u64);
    let origin = |name: &str| source.directory.join(name);
    let mut commands =
        [("untar", program("tar")), ("git_clone", git(directory)), ("rsync", program("rsync"))];
    let [(_, untar), (_, clone), (_, rsync)] = &mut commands;
    untar.arg("-xf").arg(origin("tree.tar"));
    clone.args(["clone", "--quiet", "--no-hardlinks"]).arg(origin("repository")).arg("clone");
    rsync.arg("-a").arg(origin("tree/")).arg("rsync");
    for ((figure, command), copy) in commands.iter_mut().zip(COPIES) {
        runner.measure(figure, || timed(command, directory, files))?;
        source.verify(&directory.join(copy))?;
    }
    let removed = files * COPIES.len() as u64;
    runner.measure("rm_rf", || timed(program("rm").arg("-rf").args(COPIES), directory, removed))?;
    ensure!(fs::read_dir(directory)?.next().is_none(), "rm -rf left entries in {}", directory.display());
    for (figure, journal_mode) in [("sqlite_rollback", "delete"), ("sqlite_wal", "wal")] {
        sqlite(runner, directory, figure, journal_mode)?;
    }
    Ok(work.close()?)
}

/// Measures synchronous transactions of one row each.
fn sqlite(runner: &mut Runner<'_>, directory: &Path, figure: &str, journal_mode: &str) -> Result<()> {
    let count = runner.scaled(TRANSACTIONS);
    let command = |sql: &str| {
        let mut command = program("sqlite3");
        command.current_dir(directory).args(["-bail", "-init", "/dev/null", figure, sql]);
        command
    };
    let inserts = "insert into t values (randomblob(200));".repeat(usize::try_from(count)?);
    let sql =
        format!("pragma journal_mode={journal_mode}; pragma synchronous=full; create table t(v);{inserts}");
    runner.measure(figure, || timed(&mut command(&sql), directory, count))?;
    let found =
        tree::run(&mut command("pragma integrity_check; pragma journal_mode; select count(*) from t"))?;
    ensure!(found == format!("ok\n{journal_mode}\n{count}\n"), "{figure}: verification failed:\n{found}");
    Ok(())
}

/// Times a command in `directory`, followed by an fsync of that directory.
fn timed(command: &mut Command, directory: &Path, operations: u64) -> Result<Measurement> {
    let start = Instant::now();
    tree::run(command.current_dir(directory))?;
    File::open(directory)?.sync_all()?;
    Ok(tree::done(operations, start))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn source_reports_inline_share_and_detects_corruption_needs_git() {
        let (origin, scratch) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        for (name, size) in [(".gitignore", 1), ("a", 4096), ("b", 4097), ("c", 1)] {
            fs::write(origin.path().join(name), vec![b'*'; size]).unwrap();
        }
        let source = Source::copy(origin.path(), scratch.path().join("source"), 2).unwrap();
        assert!(source.summary().contains("2 files") && source.summary().contains("50%"));
        source.verify(origin.path()).unwrap_err();
        fs::remove_file(origin.path().join("c")).unwrap();
        source.verify(origin.path()).unwrap();
        fs::write(origin.path().join("a"), [0; 4096]).unwrap();
        source.verify(origin.path()).unwrap_err();
    }
}
