//! File tree workloads with standard tools: unpack, walk, clone, list and remove.
//!
//! All figures are files per second. The tree is that of a middling source repository: many small directories, most files below
//! 4 KiB. It is made once, outside the targets.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};

use super::metadata::{self, Load, Operation};
use super::{Measurement, Runner};
use crate::random::Random;
use crate::{shell, wait};

const FILES: u64 = 10_000;
const FILES_PER_DIRECTORY: u64 = 14;
const SMALL_BYTES_MAX: usize = 4 << 10;
const LARGE_BYTES_MAX: usize = 64 << 10;
/// One file in this many is large.
const LARGE_EVERY: u64 = 20;
/// One reading of a directory whose names are known is too short to be measured.
const WARM_READINGS: u32 = 10;
/// Git rereads files modified in the same second as its index.
const GIT_TRUSTS_AFTER: Duration = Duration::from_millis(1100);

/// Runs all phases of this group.
pub(super) fn trees(runner: &mut Runner<'_>) -> Result<()> {
    let source = Source::prepare(runner.scratch, runner.scaled(FILES))?;
    unpacked(runner, &source)?;
    cloned(runner, &source)?;
    metadata::modes(runner)?;
    one_directory(runner)
}

/// The source tree to unpack and clone.
struct Source {
    files: u64,
    archive: PathBuf,
    repository: PathBuf,
}

impl Source {
    /// Creates the source on first use.
    fn prepare(scratch: &Path, files: u64) -> Result<Source> {
        let directory = scratch.join("tree");
        let source =
            Source { files, archive: directory.join("tree.tar"), repository: directory.join("repository") };
        if !directory.exists() {
            source.make().context("make a tree of files")?;
        }
        source.warm()?;
        Ok(source)
    }

    fn make(&self) -> Result<()> {
        generate(&self.repository, self.files)?;
        run(program("tar").arg("-cf").arg(&self.archive).arg("-C").arg(&self.repository).arg("."))?;
        let author = ["-c", "user.name=bench", "-c", "user.email=bench@localhost"];
        let steps: [&[&str]; 4] = [
            &["init", "--quiet"],
            &["add", "."],
            &["-c", "gc.auto=0", "commit", "--quiet", "--message", "a tree of files"],
            &["gc", "--quiet"],
        ];
        steps.iter().try_for_each(|step| run(git(&self.repository).args(author).args(*step)).map(drop))
    }

    /// Reads the source into the page cache, so that its disk is not measured.
    fn warm(&self) -> Result<()> {
        let packs = fs::read_dir(self.repository.join(".git/objects/pack"))?;
        let packs = packs.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
        for path in packs.iter().chain([&self.archive]) {
            io::copy(&mut File::open(path)?, &mut io::sink())
                .with_context(|| format!("read {}", path.display()))?;
        }
        Ok(())
    }
}

/// Fills `top` with the same files every time.
fn generate(top: &Path, files: u64) -> Result<()> {
    let mut random = Random::seeded(5);
    for index in 0..files {
        let number = index / FILES_PER_DIRECTORY;
        let directory = top.join(format!("part{}/module{}/unit{number}", number / 100, number / 10));
        if index % FILES_PER_DIRECTORY == 0 {
            fs::create_dir_all(&directory)?;
        }
        let most = if index % LARGE_EVERY == 0 { LARGE_BYTES_MAX } else { SMALL_BYTES_MAX };
        let length = random.index(most);
        fs::write(directory.join(format!("file{index}.txt")), random.bytes(length))?;
    }
    Ok(())
}

fn unpacked(runner: &mut Runner<'_>, source: &Source) -> Result<()> {
    let directory = runner.directory("unpacked")?;
    let untar =
        || timed(program("tar").arg("-xf").arg(&source.archive).arg("-C").arg(&directory), source.files);
    runner.measure("untar", untar)?;
    let walks: [(&str, &str, &[&str]); 2] =
        [("find", "find", &[".", "-printf", ""]), ("ls_lr", "ls", &["-lR"])];
    for (figure, name, arguments) in walks {
        let walk = || timed(program(name).args(arguments).current_dir(&directory), source.files);
        walk()?;
        runner.measure(figure, walk)?;
    }
    Ok(())
}

fn cloned(runner: &mut Runner<'_>, source: &Source) -> Result<()> {
    let directory = runner.directory("cloned")?;
    let clone = directory.join("clone");
    runner.measure("git_clone", || {
        let mut command = git(&directory);
        timed(
            command.args(["clone", "--quiet", "--no-hardlinks"]).args([&source.repository, &clone]),
            source.files,
        )
    })?;
    wait::sleep(GIT_TRUSTS_AFTER)?;
    status(&clone)?;
    runner.cold()?;
    runner.measure("git_status_cold", || {
        let start = Instant::now();
        status(&clone)?;
        Ok(done(source.files, start))
    })?;
    runner.measure("rm_rf", || timed(program("rm").arg("-rf").arg(&clone), source.files))
}

/// Runs `git status` on an unmodified clone.
fn status(clone: &Path) -> Result<()> {
    let changes = run(git(clone).args(["status", "--porcelain"]))?;
    if !changes.is_empty() {
        bail!("a clone differs from its origin:\n{}", shell::tail(&changes));
    }
    Ok(())
}

/// Names and attributes in one large directory.
fn one_directory(runner: &mut Runner<'_>) -> Result<()> {
    let directory = runner.directory("wide")?;
    let mut load = Load::new(&directory, 1, runner.scaled(FILES))?;
    let files = load.run(Operation::Create)?.operations;
    let directory = directory.join("t0");
    runner.cold()?;
    runner.measure("readdir_cold", || read_names(&directory, files, 1))?;
    runner.measure("readdir_warm", || read_names(&directory, files, WARM_READINGS))?;
    runner.cold()?;
    runner.measure("ls_l_cold", || timed(program("ls").arg("-l").arg(&directory), files))
}

pub(super) fn read_names(directory: &Path, files: u64, readings: u32) -> Result<Measurement> {
    let start = Instant::now();
    for _ in 0..readings {
        let mut found = 0;
        for entry in fs::read_dir(directory)? {
            entry?;
            found += 1;
        }
        if found != files {
            bail!("{found} names instead of {files}");
        }
    }
    Ok(done(files * u64::from(readings), start))
}

/// Returns a command that ignores the user's settings.
pub(super) fn program(name: &str) -> Command {
    let mut command = Command::new(name);
    command.env_clear().env("PATH", std::env::var_os("PATH").unwrap_or_default()).env("LC_ALL", "C");
    command
}

pub(super) fn git(directory: &Path) -> Command {
    let mut command = program("git");
    command.env("GIT_CONFIG_NOSYSTEM", "1").arg("-C").arg(directory);
    command
}

/// Runs a program that must succeed and returns its output. Blocks instead of polling, because some phases last only a
/// few milliseconds.
pub(super) fn run(command: &mut Command) -> Result<String> {
    let name = shell::describe(command);
    let output = command.stdin(Stdio::null()).output().with_context(|| format!("start {name}"))?;
    if !output.status.success() {
        bail!("{name}: {}\n{}", output.status, shell::tail(&String::from_utf8_lossy(&output.stderr)));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

fn timed(command: &mut Command, files: u64) -> Result<Measurement> {
    let start = Instant::now();
    run(command.stdout(Stdio::null()))?;
    Ok(done(files, start))
}

pub(super) fn done(files: u64, start: Instant) -> Measurement {
    Measurement { operations: files, bytes: 0, time: start.elapsed(), latencies_us: Vec::new() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::report::Report;
    use crate::bench::target::Plain;

    #[test]
    fn tiny_run_records_every_figure_needs_git() {
        let (scratch, directory) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let mut report = Report::new(Vec::new());
        let mut target = Plain::new(directory.path()).unwrap();
        let mut runner =
            Runner { target: &mut target, report: &mut report, scratch: scratch.path(), tiny: true };
        trees(&mut runner).unwrap();
        let figures = [
            "untar",
            "find",
            "ls_lr",
            "git_clone",
            "git_status_cold",
            "rm_rf",
            "chmod_1t",
            "chmod_8t",
            "readdir_cold",
            "readdir_warm",
            "ls_l_cold",
        ];
        assert_eq!(report.figures(), figures);
    }
}
