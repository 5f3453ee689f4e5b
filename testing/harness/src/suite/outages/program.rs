//! Runs a shell script that keeps files open across a fault.
//!
//! The suite itself cannot keep them: each process that it starts would close, and so flush, its copy of the descriptors.

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use crate::{shell, wait};

const END_LIMIT: Duration = Duration::from_secs(120);

/// A running script; it is killed when dropped.
pub(super) struct Program {
    child: Child,
    output: BufReader<ChildStdout>,
}

impl Program {
    /// Starts `command` in `directory`.
    pub(super) fn spawn(command: &mut Command, directory: &Path) -> Result<Self> {
        command.current_dir(directory).stdin(Stdio::piped()).stdout(Stdio::piped()).process_group(0);
        let mut child = command.spawn().with_context(|| format!("start {}", shell::describe(command)))?;
        let output = BufReader::new(child.stdout.take().context("no pipe")?);
        Ok(Self { child, output })
    }

    /// Starts a shell script in `directory`. It stops at its first error.
    pub(super) fn start(directory: &Path, script: &str) -> Result<Self> {
        Self::spawn(Command::new("sh").args(["-ec", script]), directory)
    }

    /// Sends a line to its standard input.
    pub(super) fn send(&mut self, line: &str) -> Result<()> {
        Ok(writeln!(self.child.stdin.as_mut().context("no pipe")?, "{line}")?)
    }

    /// Waits for its next line of output.
    pub(super) fn line(&mut self) -> Result<String> {
        let mut line = String::new();
        ensure!(self.output.read_line(&mut line)? > 0, "the program ended early");
        Ok(line.trim().to_owned())
    }

    pub(super) fn is_running(&mut self) -> Result<bool> {
        Ok(self.child.try_wait()?.is_none())
    }

    /// Closes its input and waits for it; returns whether it succeeded.
    pub(super) fn finish(mut self) -> Result<bool> {
        drop(self.child.stdin.take());
        wait::until(END_LIMIT, "a program to end", || Ok(!self.is_running()?))?;
        Ok(self.child.wait()?.success())
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        if self.is_running().unwrap_or(false) {
            shell::kill_group(&mut self.child);
        }
    }
}
