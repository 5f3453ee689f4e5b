//! Runs one suite in a child process with a time limit.
//!
//! A hung file system blocks its caller, so the parent must be able to kill a suite before it cleans up the cluster.

use std::fs;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use rustix::process::Signal;

use super::TestArgs;
use super::job::{Job, Load};
use crate::suite::{self, Context, Outcome, Suite};
use crate::{shell, wait};

/// Time for a terminated suite to stop its cluster.
const GRACE: Duration = Duration::from_secs(60);
/// A suite's limit must end only a hang, also on a machine that other work slows down.
const SLOW_MACHINE_FACTOR: u32 = 2;
/// The running executable, even if building the tests has replaced its file.
const THIS_PROGRAM: &str = "/proc/self/exe";
/// Where a failed suite's logs are kept until its next failure.
const LOG_DIRECTORY: &str = "target/xtask-test";

/// Runs a suite, ends it at its limit, and always cleans up.
pub(super) fn run(
    root: &Path,
    args: &TestArgs,
    binary: &Path,
    port_base: u16,
    suite: &Suite,
    job: &Job,
) -> Result<Outcome> {
    let scratch = tempfile::Builder::new().prefix("mooseng-test-").tempdir()?;
    let context = Context {
        root: root.to_owned(),
        binary: binary.to_owned(),
        scratch: scratch.path().to_owned(),
        port_base,
        full: job.load == Load::Large,
        rounds: args.rounds,
        seed: args.seed,
        steps: Vec::new(),
    };
    let mut command = Command::new(THIS_PROGRAM);
    command.arg0("xtask").envs(job.load.variables(args.seed));
    command.arg("suite").arg(suite.name).arg("--binary").arg(binary).arg("--scratch").arg(scratch.path());
    command.arg(format!("--port-base={port_base}")).args(context.full.then_some("--full"));
    command.args(args.rounds.map(|rounds| format!("--rounds={rounds}")));
    command.args(args.seed.map(|seed| format!("--seed={seed}")));
    command.args(job.steps.iter().map(|step| format!("--steps={step}")));
    let mut output = shell::Output::of(&mut command)?;
    let mut child = command.process_group(0).spawn().context("start the suite")?;
    let ended = wait::until(
        SLOW_MACHINE_FACTOR * (suite.limit)(&context),
        &format!("the suite {}", suite.name),
        || {
            let status = child.try_wait()?;
            output.show()?;
            Ok(status.is_some())
        },
    );
    if ended.is_err() {
        terminate(&mut child, &context);
    }
    context.sweep();
    let code = child.wait()?.code();
    output.show()?;
    let tail = output.tail()?;
    match (ended, code) {
        (Ok(()), Some(0)) => Ok(Outcome::Passed),
        (Ok(()), Some(code)) if code == i32::from(suite::SKIPPED) => {
            let reason = tail.rsplit_once("SKIPPED: ").map_or("see above", |(_, reason)| reason);
            Ok(Outcome::Skipped(reason.to_owned()))
        }
        (ended, _) => {
            let timeout = ended.err().map(|error| format!("{error:#}; ")).unwrap_or_default();
            let logs = save_logs(root, suite.name, scratch)?;
            bail!("{timeout}logs are in {}; last output:\n{tail}", logs.display())
        }
    }
}

/// Ends a suite. SIGTERM lets it stop its own cluster; if it hangs in the mount, killing the mount daemon unblocks it.
fn terminate(child: &mut Child, context: &Context) {
    shell::signal(child.id(), Signal::TERM);
    if !wait::quietly(GRACE, || !matches!(child.try_wait(), Ok(None))) {
        context.sweep();
        shell::kill_group(child);
    }
}

/// Preserves the logs and journals of a failed suite for inspection.
fn save_logs(root: &Path, name: &str, scratch: tempfile::TempDir) -> Result<PathBuf> {
    let logs = root.join(LOG_DIRECTORY).join(name);
    if logs.exists() {
        fs::remove_dir_all(&logs)?;
    }
    fs::create_dir_all(&logs)?;
    let mut directories = vec![scratch.path().to_path_buf()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(&directory)?.flatten() {
            let path = entry.path();
            if entry.file_type()?.is_dir() {
                directories.push(path);
            } else if path.extension().is_some_and(|end| end == "log" || end == "toml") {
                let flat = path.strip_prefix(scratch.path())?.to_string_lossy().replace('/', "_");
                fs::copy(&path, logs.join(flat))?;
            }
        }
    }
    scratch.close()?;
    Ok(logs)
}
