//! `test`: runs the crates' tests, including the simulator's, then the end-to-end suites, each in its own process with
//! a time limit.
//!
//! A hung file system blocks its caller, so each suite is a separate process that the parent can kill before cleaning
//! up its cluster.

use std::fs;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::Mutex;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use rustix::process::Signal;

use crate::suite::{self, Context, Outcome, SUITES, Suite};
use crate::{shell, verify, wait};

const UNIT_LIMIT: Duration = Duration::from_secs(35 * 60);
const BUILD_LIMIT: Duration = Duration::from_secs(20 * 60);
/// Time for a terminated suite to stop its cluster.
const GRACE: Duration = Duration::from_secs(60);
/// How long `--only explore` simulates fresh seeds. The simulator's tests use fixed seeds, so a full test run is
/// deterministic.
const EXPLORE_TIME: &str = "300s";
const EXPLORE_LIMIT: Duration = Duration::from_secs(10 * 60);
/// Suites that run only with `--full`, or when they are named.
const LONG_SUITES: [&str; 1] = ["rolling_upgrade"];
const PORTS_PER_SUITE: u16 = 100;
/// Number of concurrent suites; they mostly wait.
const LANES: usize = 2;
/// The running executable, even if building the tests has replaced its file.
const THIS_PROGRAM: &str = "/proc/self/exe";
/// Where a failed suite's data and logs are kept until the next run.
const KEPT: &str = "target/xtask-test";

/// The caller's options.
#[derive(Debug)]
pub(crate) struct Wanted {
    pub(crate) quick: bool,
    /// Also the [`LONG_SUITES`].
    pub(crate) full: bool,
    /// Names of suites; all that run by default when empty.
    pub(crate) only: Vec<String>,
    pub(crate) rounds: Option<u32>,
    pub(crate) seed: Option<u64>,
    pub(crate) port_base: u16,
}

#[derive(Debug, Default)]
struct Tally {
    passed: Vec<String>,
    /// Failed suites, each with its reason.
    failed: Vec<(String, String)>,
    skipped: Vec<String>,
}

pub(crate) fn run(root: &Path, wanted: &Wanted) -> Result<()> {
    let known = || ["unit", "doc", "explore"].into_iter().chain(SUITES.iter().map(|suite| suite.name));
    if let Some(name) = wanted.only.iter().find(|name| !known().any(|suite| suite == *name)) {
        bail!("no suite {name}; there are: {}", known().collect::<Vec<_>>().join(", "));
    }
    let is_wanted = |name: &str| match wanted.only.as_slice() {
        [] => wanted.full || !LONG_SUITES.contains(&name),
        only => only.iter().any(|only| only == name),
    };
    let mut tally = Tally::default();
    if is_wanted("unit") {
        tally.add("unit", unit(root).map(|()| Outcome::Passed));
    }
    if is_wanted("doc") {
        tally.add("doc", doc(root).map(|()| Outcome::Passed));
    }
    if wanted.only.iter().any(|only| only == "explore") {
        tally.add("explore", explore(root).map(|()| Outcome::Passed));
    }
    let suites: Vec<(u16, &Suite)> = (0..).zip(&SUITES).filter(|(_, suite)| is_wanted(suite.name)).collect();
    if !suites.is_empty() {
        end_to_end(root, wanted, &suites, &mut tally);
    }
    tally.summary()
}

fn end_to_end(root: &Path, wanted: &Wanted, suites: &[(u16, &Suite)], tally: &mut Tally) {
    if !Path::new("/dev/fuse").exists() {
        for (_, suite) in suites {
            tally.add(
                suite.name,
                Ok(Outcome::Skipped("there is no /dev/fuse: NO FILE SYSTEM WAS MOUNTED".to_owned())),
            );
        }
        return;
    }
    let binary = match build(root, false) {
        Ok(binary) => binary,
        Err(error) => {
            for (_, suite) in suites {
                tally.add(suite.name, Err(anyhow::anyhow!("the binary was not built: {error:#}")));
            }
            return;
        }
    };
    let (alone, beside): (Vec<_>, Vec<_>) = suites.iter().copied().partition(|(_, suite)| suite.is_alone);
    let tally = Mutex::new(tally);
    for (lanes, suites) in [(LANES, beside), (1, alone)] {
        let waiting = Mutex::new(suites.into_iter());
        let lane = || {
            let next = || wait::lock(&waiting).next();
            while let Some((index, suite)) = next() {
                let outcome = if wait::interrupted() {
                    Err(anyhow::anyhow!("interrupted"))
                } else {
                    one(root, wanted, &binary, wanted.port_base + index * PORTS_PER_SUITE, suite)
                };
                wait::lock(&tally).add(suite.name, outcome);
            }
        };
        thread::scope(|scope| (0..lanes).for_each(|_| drop(scope.spawn(lane))));
    }
}

impl Tally {
    fn add(&mut self, name: &str, outcome: Result<Outcome>) {
        match outcome {
            Ok(Outcome::Passed) => {
                println!("=== {name}: passed");
                self.passed.push(name.to_owned());
            }
            Ok(Outcome::Skipped(reason)) => {
                println!("=== {name}: SKIPPED: {reason}");
                self.skipped.push(name.to_owned());
            }
            Err(error) => {
                println!("=== {name}: FAILED");
                self.failed.push((name.to_owned(), format!("{error:#}")));
            }
        }
    }

    /// Prints the failure reasons last, so that the end of a long log is enough.
    fn summary(&self) -> Result<()> {
        for (name, why) in &self.failed {
            println!("=== {name}: FAILED: {why}");
        }
        if !self.skipped.is_empty() {
            println!("skipped: {}", self.skipped.join(", "));
        }
        println!(
            "{} passed, {} failed, {} skipped",
            self.passed.len(),
            self.failed.len(),
            self.skipped.len()
        );
        let failed: Vec<&str> = self.failed.iter().map(|(name, _)| name.as_str()).collect();
        if failed.is_empty() { Ok(()) } else { bail!("failed: {}", failed.join(", ")) }
    }
}

fn unit(root: &Path) -> Result<()> {
    let nextest: &[&str] = &["nextest", "run", "--workspace", "--no-fail-fast"];
    let plain: &[&str] = &["test", "--workspace", "--lib", "--bins", "--tests", "--no-fail-fast"];
    let words = if shell::has_program("cargo-nextest") { nextest } else { plain };
    shell::visible(&mut verify::command(root, words), UNIT_LIMIT)
}

fn doc(root: &Path) -> Result<()> {
    shell::visible(&mut verify::command(root, &["test", "--workspace", "--doc", "--quiet"]), UNIT_LIMIT)
}

/// Runs the simulator on fresh seeds. It prints the first seed and how to reproduce a failure.
fn explore(root: &Path) -> Result<()> {
    build_all(root)?;
    let mut explore = Command::new(target(root).join("debug/explore"));
    shell::visible(explore.args(["--for", EXPLORE_TIME, "--quiet"]), EXPLORE_LIMIT)
}

/// Builds the unit tests and the programs together. Separate builds would select different features and rebuild the
/// dependencies.
fn build_all(root: &Path) -> Result<()> {
    shell::visible(&mut verify::command(root, &["build", "--workspace", "--bins", "--tests"]), BUILD_LIMIT)
}

fn target(root: &Path) -> PathBuf {
    std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| root.join("target"), |path| root.join(path))
}

/// Builds `mooseng` and returns its path.
pub(crate) fn build(root: &Path, release: bool) -> Result<PathBuf> {
    if release {
        let words = ["build", "--package", "mooseng-cli", "--bin", "mooseng", "--release"];
        shell::visible(&mut verify::command(root, &words), BUILD_LIMIT)?;
    } else {
        build_all(root)?;
    }
    Ok(target(root).join(if release { "release" } else { "debug" }).join("mooseng"))
}

/// Runs one suite as a child process, ends it at its limit, and always cleans up.
fn one(root: &Path, wanted: &Wanted, binary: &Path, port_base: u16, suite: &Suite) -> Result<Outcome> {
    println!("=== {}", suite.name);
    let start = Instant::now();
    let scratch = tempfile::Builder::new().prefix("mooseng-test-").tempdir()?;
    let context = Context {
        root: root.to_owned(),
        binary: binary.to_owned(),
        scratch: scratch.path().to_owned(),
        port_base,
        quick: wanted.quick,
        rounds: wanted.rounds,
        seed: wanted.seed,
    };
    let mut command = Command::new(THIS_PROGRAM);
    command.arg0("xtask");
    command.arg("suite").arg(suite.name).arg("--binary").arg(binary).arg("--scratch").arg(scratch.path());
    command.arg("--port-base").arg(port_base.to_string());
    if let Some(rounds) = wanted.rounds {
        command.arg("--rounds").arg(rounds.to_string());
    }
    if let Some(seed) = wanted.seed {
        command.arg("--seed").arg(seed.to_string());
    }
    if wanted.quick {
        command.arg("--quick");
    }
    let mut output = shell::Output::of(&mut command)?;
    let mut child = command.process_group(0).spawn().context("start the suite")?;
    let limit = (suite.limit)(&context);
    let ended = wait::until(limit, &format!("the suite {}", suite.name), || {
        let status = child.try_wait()?;
        output.show()?;
        Ok(status.is_some())
    });
    if ended.is_err() {
        end(&mut child, &context);
    }
    context.sweep();
    let code = child.wait()?.code();
    output.show()?;
    println!("=== {}: {} s", suite.name, start.elapsed().as_secs());
    ended?;
    match code {
        Some(0) => Ok(Outcome::Passed),
        Some(code) if code == i32::from(suite::SKIPPED) => {
            Ok(Outcome::Skipped("it said so above".to_owned()))
        }
        _ => {
            let kept = keep(root, suite.name, scratch)?;
            bail!("logs are in {}; it said last:\n{}", kept.display(), output.tail()?)
        }
    }
}

/// Ends a suite. SIGTERM lets it stop its own cluster; if it hangs in the mount, killing the mount daemon unblocks it.
fn end(child: &mut Child, context: &Context) {
    shell::signal(child.id(), Signal::TERM);
    if !wait::quietly(GRACE, || !matches!(child.try_wait(), Ok(None))) {
        context.sweep();
        shell::kill_group(child);
    }
}

/// Preserves the logs and journals of a failed suite for inspection.
fn keep(root: &Path, name: &str, scratch: tempfile::TempDir) -> Result<PathBuf> {
    let place = root.join(KEPT).join(name);
    if place.exists() {
        fs::remove_dir_all(&place)?;
    }
    fs::create_dir_all(&place)?;
    let mut directories = vec![scratch.path().to_path_buf()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(&directory)?.flatten() {
            let path = entry.path();
            if entry.file_type()?.is_dir() {
                directories.push(path);
            } else if path.extension().is_some_and(|end| end == "log" || end == "toml") {
                let flat = path.strip_prefix(scratch.path())?.to_string_lossy().replace('/', "_");
                fs::copy(&path, place.join(flat))?;
            }
        }
    }
    scratch.close()?;
    Ok(place)
}

/// The child's side: runs one suite in this process.
pub(crate) fn run_one(context: &Context, name: &str) -> Result<Outcome> {
    let suite = SUITES.iter().find(|suite| suite.name == name).with_context(|| format!("no suite {name}"))?;
    (suite.run)(context)
}
