//! Counting events of the kernel with `perf stat`, from one instant to another.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use rustix::fs::{CWD, FileType, Mode, mknodat};
use rustix::process::Signal;

use crate::{shell, wait};

const REPLY_LIMIT: Duration = Duration::from_secs(20);

/// An event and its filter; an empty filter counts all occurrences.
pub(super) type Event = (&'static str, String);

/// The processes to count.
#[derive(Clone, Copy)]
pub(super) enum Scope<'a> {
    AllProcesses,
    Processes(&'a [u32]),
}

/// A `perf stat` process that waits for commands.
pub(super) struct Perf {
    child: Child,
    commands: File,
    replies: File,
    output: PathBuf,
}

/// Whether this event can be counted, which requires `perf` and permission.
pub(super) fn can_count(event: &str) -> bool {
    let mut perf = Command::new("perf");
    perf.args(["stat", "-a", "-e", event, "true"]);
    shell::has_program("perf") && shell::clean_up(&mut perf, REPLY_LIMIT).is_some()
}

impl Perf {
    /// Prepares counting, with files under `name` in `directory`.
    pub(super) fn start(directory: &Path, name: &str, events: &[Event], scope: Scope<'_>) -> Result<Perf> {
        let file = |end: &str| directory.join(format!("{name}.{end}"));
        let [commands, replies, output] = ["orders", "answers", "counts"].map(file);
        let pipe = |path: &Path| {
            fs::remove_file(path).or_else(super::super::ignore_missing)?;
            mknodat(CWD, path, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0)?;
            // Opened read-write, so that neither side blocks on the other.
            File::options().read(true).write(true).custom_flags(libc::O_NONBLOCK).open(path)
        };
        let mut perf = Command::new("perf");
        perf.args(["stat", "-x", ";", "--delay", "-1", "-o"]).arg(&output);
        let mut control = OsString::from("fifo:");
        control.push(&commands);
        control.push(",");
        control.push(&replies);
        perf.arg("--control").arg(control);
        match scope {
            Scope::AllProcesses => perf.arg("-a"),
            Scope::Processes(pids) => {
                let pids: Vec<String> = pids.iter().map(u32::to_string).collect();
                perf.arg("-p").arg(pids.join(","))
            }
        };
        for (event, filter) in events {
            perf.args(["-e", event]);
            if !filter.is_empty() {
                perf.args(["--filter", filter]);
            }
        }
        let (commands, replies) = (pipe(&commands)?, pipe(&replies)?);
        perf.stdin(Stdio::null()).stdout(Stdio::null()).stderr(File::create(file("log"))?);
        let child = perf.spawn().with_context(|| format!("start {}", shell::describe(&perf)))?;
        Ok(Perf { child, commands, replies, output })
    }

    /// Starts counting.
    pub(super) fn begin(&mut self) -> Result<()> {
        self.send("enable\n")
    }

    /// Stops counting.
    pub(super) fn end(&mut self) -> Result<()> {
        self.send("disable\n")
    }

    fn send(&mut self, word: &str) -> Result<()> {
        self.commands.write_all(word.as_bytes())?;
        let (child, replies) = (&mut self.child, &mut self.replies);
        wait::until(REPLY_LIMIT, "perf to answer", || {
            ensure!(child.try_wait()?.is_none(), "perf has ended");
            // Reading an empty pipe returns an error.
            Ok(replies.read(&mut [0; 64]).is_ok_and(|read| read > 0))
        })
    }

    /// Returns the count of each event, in the order requested.
    pub(super) fn counts(mut self) -> Result<Vec<f64>> {
        shell::signal(self.child.id(), Signal::INT);
        wait::until(REPLY_LIMIT, "perf to end", || Ok(self.child.try_wait()?.is_some()))?;
        parse(&fs::read_to_string(&self.output)?)
    }
}

impl Drop for Perf {
    fn drop(&mut self) {
        if matches!(self.child.try_wait(), Ok(None)) {
            self.child.kill().ok();
            self.child.wait().ok();
        }
    }
}

/// A line for each event: `count;unit;event;…`.
fn parse(text: &str) -> Result<Vec<f64>> {
    let lines = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let count = |line: &str| match line.split(';').next().map(|count| (count, count.parse())) {
        Some((_, Ok(count))) => Ok(count),
        // None of the processes has run.
        Some(("<not counted>", _)) => Ok(0.0),
        _ => bail!("perf could not count: {line}"),
    };
    lines.map(count).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parse_reads_counts_and_rejects_unsupported_events() {
        let text = "# started on Mon\n\n30;;raw_syscalls:sys_enter;1000;100.00;;\n0.52;msec;task-clock;5;100.00;;\n\
            <not counted>;;context-switches;0;100.00;;";
        assert_eq!(parse(text).unwrap(), [30.0, 0.52, 0.0]);
        assert!(parse("<not supported>;;cycles;0;100.00;;").is_err());
    }
}
