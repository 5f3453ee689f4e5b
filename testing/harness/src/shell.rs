//! Runs other programs with a time limit, and reports their output on failure.

pub(crate) mod procfs;

use std::fs::File;
use std::io::{IsTerminal as _, Read as _, Seek as _, Write as _};
use std::os::unix::fs::FileExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use rustix::process::{Pid, Signal};

use crate::wait;

/// The default time limit for a program.
const DEFAULT_LIMIT: Duration = Duration::from_secs(300);
/// Bytes of a failed program's output to show.
const TAIL_BYTES: usize = 4000;

/// A finished program's status and output.
pub(crate) struct Finished {
    pub(crate) status: ExitStatus,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

/// Runs a program and accepts any exit code. Kills its process group after `limit`.
pub(crate) fn finish(command: &mut Command, limit: Duration) -> Result<Finished> {
    let name = describe(command);
    let (mut out, mut err) = (tempfile::tempfile()?, tempfile::tempfile()?);
    command.stdin(Stdio::null()).stdout(out.try_clone()?).stderr(err.try_clone()?).process_group(0);
    let mut child = command.spawn().with_context(|| format!("start {name}"))?;
    let mut status = None;
    let waited = wait::until(limit, &name, || {
        status = child.try_wait()?;
        Ok(status.is_some())
    });
    if waited.is_err() {
        kill_group(&mut child);
    }
    let (stdout, stderr) = (all_of(&mut out)?, all_of(&mut err)?);
    if let Err(error) = waited {
        bail!("{error:#}\n{}{}", tail(&stdout), tail(&stderr));
    }
    let status = status.context("no exit status")?;
    Ok(Finished { status, stdout, stderr })
}

/// Runs a clean-up step, even after a signal. Returns the program's output if it succeeded.
pub(crate) fn clean_up(command: &mut Command, limit: Duration) -> Option<String> {
    let mut out = tempfile::tempfile().ok()?;
    command.stdin(Stdio::null()).stdout(out.try_clone().ok()?).stderr(Stdio::null()).process_group(0);
    let mut child = command.spawn().ok()?;
    if !wait::quietly(limit, || !matches!(child.try_wait(), Ok(None))) {
        kill_group(&mut child);
        return None;
    }
    let status = child.wait().ok()?;
    status.success().then(|| all_of(&mut out).ok()).flatten()
}

/// Makes `client.key` and `admin.key` beside the `cluster.key` of a cluster that `mooseng up` has not made.
pub(crate) fn make_keys(mooseng: &Path, directory: &Path) -> Result<()> {
    for role in ["client", "admin"] {
        let mut command = Command::new(mooseng);
        command.args(["key", role, "--from"]).arg(directory.join("cluster.key"));
        stdout(command.arg("--to").arg(directory.join(role).with_extension("key")))?;
    }
    Ok(())
}

/// Runs a program that must succeed and returns its standard output.
pub(crate) fn stdout(command: &mut Command) -> Result<String> {
    stdout_within(command, DEFAULT_LIMIT)
}

pub(crate) fn stdout_within(command: &mut Command, limit: Duration) -> Result<String> {
    let done = finish(command, limit)?;
    if !done.status.success() {
        bail!("{}: {}\n{}{}", describe(command), done.status, tail(&done.stdout), tail(&done.stderr));
    }
    Ok(done.stdout)
}

/// Runs a step and streams its output. On failure, the error repeats the tail of that output.
pub(crate) fn visible(command: &mut Command, limit: Duration) -> Result<()> {
    let name = describe(command);
    println!("+ {name}");
    if std::io::stdout().is_terminal() {
        command.env("CARGO_TERM_COLOR", "always");
    }
    let mut output = Output::of(command)?;
    let mut child = command.process_group(0).spawn().with_context(|| format!("start {name}"))?;
    let mut status = None;
    let waited = wait::until(limit, &name, || {
        status = child.try_wait()?;
        output.show()?;
        Ok(status.is_some())
    });
    if let Err(error) = waited {
        kill_group(&mut child);
        return Err(error);
    }
    match status {
        Some(status) if status.success() => Ok(()),
        Some(status) => bail!("{name}: {status}\n{}", output.tail()?),
        None => bail!("{name}: no exit status"),
    }
}

/// A child's output, streamed to the terminal and kept so that its tail can be shown again.
pub(crate) struct Output {
    file: File,
    shown: u64,
}

impl Output {
    /// Captures the command's output.
    pub(crate) fn of(command: &mut Command) -> Result<Output> {
        let file = tempfile::tempfile()?;
        command.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file.try_clone()?);
        Ok(Output { file, shown: 0 })
    }

    /// Prints any new output.
    pub(crate) fn show(&mut self) -> Result<()> {
        let mut bytes = [0; 16 << 10];
        loop {
            // The file offset belongs to the child.
            let count = self.file.read_at(&mut bytes, self.shown)?;
            if count == 0 {
                return Ok(());
            }
            std::io::stdout().write_all(bytes.get(..count).unwrap_or_default())?;
            self.shown += count as u64;
        }
    }

    /// Returns the tail without daemon log lines, which are numerous and rarely explain a failure.
    pub(crate) fn tail(&mut self) -> Result<String> {
        let all = all_of(&mut self.file)?;
        let own: Vec<&str> = all.lines().filter(|line| !is_logged(line)).collect();
        Ok(tail(&own.join("\n")).to_owned())
    }
}

/// Whether a line begins with a time, as those of a daemon's log do.
fn is_logged(line: &str) -> bool {
    let time = line.split(' ').next().unwrap_or_default();
    time.ends_with('Z') && time.starts_with(|first: char| first.is_ascii_digit())
}

/// Ends a child that leads a process group, with the whole group.
pub(crate) fn kill_group(child: &mut Child) {
    if let Some(pid) = i32::try_from(child.id()).ok().and_then(Pid::from_raw) {
        rustix::process::kill_process_group(pid, Signal::KILL).ok();
    }
    child.wait().ok();
}

/// Returns the process that does a daemon's work: the worker of a mount's supervisor, or else the daemon itself.
pub(crate) fn serving(pid: u32) -> u32 {
    let children = procfs::read(pid, &format!("task/{pid}/children"));
    let mut children = children.split_whitespace().filter_map(|child| child.parse().ok());
    children
        .find(|child| {
            command_line(*child).starts_with("mooseng-mount") && command_line(*child).contains("--worker=")
        })
        .unwrap_or(pid)
}

/// Sends a signal to one process, which may have exited. A mount is frozen and killed with its worker.
pub(crate) fn signal(pid: u32, signal: Signal) {
    let worker = [Signal::STOP, Signal::CONT, Signal::KILL].contains(&signal).then(|| serving(pid));
    std::iter::once(pid).chain(worker.filter(|worker| *worker != pid)).for_each(|pid| send(pid, signal));
}

fn send(pid: u32, signal: Signal) {
    if let Some(pid) = i32::try_from(pid).ok().and_then(Pid::from_raw) {
        rustix::process::kill_process(pid, signal).ok();
    }
}

/// Whether any thread of the process still runs. The main thread of a killed process is a zombie before the others have
/// exited, and until then the process holds its locks and ports.
pub(crate) fn is_alive(pid: u32) -> bool {
    procfs::Stat::of(pid).is_some_and(|stat| !matches!(stat.state, 'Z' | 'X') || stat.threads > 1)
}

/// The program of a process, as the kernel has it in `cmdline`.
pub(crate) fn command_line(pid: u32) -> String {
    procfs::read(pid, "cmdline").replace('\0', " ")
}

/// Whether a program of that name is found in `PATH` (or in the places only root's `PATH` names).
pub(crate) fn has_program(name: &str) -> bool {
    let path = std::env::var("PATH").unwrap_or_default();
    path.split(':').chain(["/usr/sbin", "/sbin"]).any(|directory| Path::new(directory).join(name).is_file())
}

pub(crate) fn describe(command: &Command) -> String {
    let mut args = vec![command.get_program().to_string_lossy().into_owned()];
    args.extend(command.get_args().map(|word| word.to_string_lossy().into_owned()));
    args.join(" ")
}

pub(crate) fn tail(text: &str) -> &str {
    let mut start = text.len().saturating_sub(TAIL_BYTES);
    while !text.is_char_boundary(start) {
        start += 1;
    }
    text.get(start..).unwrap_or_default()
}

fn all_of(file: &mut File) -> Result<String> {
    let mut bytes = Vec::new();
    file.rewind()?;
    file.read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Whether Linux has at least this major and minor version.
pub(crate) fn kernel_is_at_least(version: [u32; 2]) -> bool {
    let release = rustix::system::uname().release().to_string_lossy().into_owned();
    release.split(['.', '-']).take(2).map(|number| number.parse().unwrap_or(0)).ge(version)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeout_kills_process_group() {
        let mut command = Command::new("sh");
        command.args(["-c", "sleep 1000 & echo $!; wait"]);
        let error = stdout_within(&mut command, Duration::from_secs(2)).unwrap_err().to_string();
        let grandchild: u32 = error.lines().nth(1).unwrap().trim().parse().unwrap();
        assert!(wait::quietly(Duration::from_secs(5), || !is_alive(grandchild)));
    }

    #[test]
    fn clean_up_returns_output_only_on_success() {
        let sh = |script: &str, limit| clean_up(Command::new("sh").args(["-c", script]), limit);
        assert_eq!(sh("echo done", Duration::from_secs(10)), Some("done\n".to_owned()));
        assert_eq!(sh("echo done; exit 1", Duration::from_secs(10)), None);
        assert_eq!(sh("sleep 1000", Duration::from_millis(100)), None);
    }

    #[test]
    fn tail_omits_daemon_logs() {
        let logged = "2026-12-24T12:43:01.311893Z ERROR written data was lost";
        let mut command = Command::new("sh");
        command.args(["-c", &format!("echo reason; for i in $(seq 500); do echo '{logged}'; done")]);
        let mut output = Output::of(&mut command).unwrap();
        command.status().unwrap();
        assert_eq!(output.tail().unwrap(), "reason");
    }

    #[test]
    fn failure_includes_output() {
        let error =
            stdout(Command::new("sh").args(["-c", "echo reason >&2; exit 3"])).unwrap_err().to_string();
        assert!(error.contains("reason") && error.contains('3'), "{error}");
    }
}
