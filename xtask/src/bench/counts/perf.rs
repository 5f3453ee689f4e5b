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

const ANSWER_LIMIT: Duration = Duration::from_secs(20);

/// An event and its filter; an empty filter counts all occurrences.
pub(super) type Event = (&'static str, String);

/// The processes to count.
#[derive(Clone, Copy)]
pub(super) enum Of<'a> {
    Everybody,
    Processes(&'a [u32]),
}

/// A `perf stat` process that waits for commands.
pub(super) struct Perf {
    child: Child,
    orders: File,
    answers: File,
    output: PathBuf,
}

/// Whether this event can be counted, which requires `perf` and permission.
pub(super) fn can_count(event: &str) -> bool {
    let mut perf = Command::new("perf");
    perf.args(["stat", "-a", "-e", event, "true"]);
    shell::has_program("perf") && shell::clean_up(&mut perf, ANSWER_LIMIT).is_some()
}

impl Perf {
    /// Prepares counting, with files under `name` in `place`.
    pub(super) fn start(place: &Path, name: &str, events: &[Event], of: Of<'_>) -> Result<Perf> {
        let file = |end: &str| place.join(format!("{name}.{end}"));
        let [orders, answers, output] = ["orders", "answers", "counts"].map(file);
        let pipe = |path: &Path| {
            fs::remove_file(path).or_else(super::super::ignore_missing)?;
            mknodat(CWD, path, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0)?;
            // Opened read-write, so that neither side blocks on the other.
            File::options().read(true).write(true).custom_flags(libc::O_NONBLOCK).open(path)
        };
        let mut perf = Command::new("perf");
        perf.args(["stat", "-x", ";", "--delay", "-1", "-o"]).arg(&output);
        let mut control = OsString::from("fifo:");
        control.push(&orders);
        control.push(",");
        control.push(&answers);
        perf.arg("--control").arg(control);
        match of {
            Of::Everybody => perf.arg("-a"),
            Of::Processes(pids) => {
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
        let (orders, answers) = (pipe(&orders)?, pipe(&answers)?);
        perf.stdin(Stdio::null()).stdout(Stdio::null()).stderr(File::create(file("log"))?);
        let child = perf.spawn().with_context(|| format!("start {}", shell::describe(&perf)))?;
        Ok(Perf { child, orders, answers, output })
    }

    /// Starts counting.
    pub(super) fn begin(&mut self) -> Result<()> {
        self.order("enable\n")
    }

    /// Stops counting.
    pub(super) fn end(&mut self) -> Result<()> {
        self.order("disable\n")
    }

    fn order(&mut self, word: &str) -> Result<()> {
        self.orders.write_all(word.as_bytes())?;
        let (child, answers) = (&mut self.child, &mut self.answers);
        wait::until(ANSWER_LIMIT, "perf to answer", || {
            ensure!(child.try_wait()?.is_none(), "perf has ended");
            // Reading an empty pipe returns an error.
            Ok(answers.read(&mut [0; 64]).is_ok_and(|read| read > 0))
        })
    }

    /// Returns the count of each event, in the order requested.
    pub(super) fn counts(mut self) -> Result<Vec<f64>> {
        shell::signal(self.child.id(), Signal::INT);
        wait::until(ANSWER_LIMIT, "perf to end", || Ok(self.child.try_wait()?.is_some()))?;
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
    fn a_count_is_read_from_each_line_and_what_cannot_be_counted_is_an_error() {
        let text = "# started on Mon\n\n30;;raw_syscalls:sys_enter;1000;100.00;;\n0.52;msec;task-clock;5;100.00;;\n\
            <not counted>;;context-switches;0;100.00;;";
        assert_eq!(parse(text).unwrap(), [30.0, 0.52, 0.0]);
        assert!(parse("<not supported>;;cycles;0;100.00;;").is_err());
    }
}
