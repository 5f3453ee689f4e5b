//! A child process that the suite talks to line by line: a [lock agent](super::agent), or `sqlite3`.

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use crate::{shell, wait};

/// The limit of every wait in this suite.
pub(crate) const LIMIT: Duration = Duration::from_secs(90);

/// A running process; it is killed when dropped.
pub(crate) struct Process {
    child: Child,
    lines: Receiver<String>,
}

impl Process {
    /// Starts a lock agent in `directory`.
    pub(crate) fn agent(directory: &Path) -> Result<Self> {
        // Building the tests may have replaced this program's file.
        Self::spawn(Command::new("/proc/self/exe").arg("lock-agent").current_dir(directory))
    }

    /// Starts a lock agent that has the file at `path` open for writing, under the name `f`.
    pub(crate) fn with_file(directory: &Path, path: &str) -> Result<Self> {
        let mut agent = Self::agent(directory)?;
        agent.run(&format!("open f rw {path}"))?;
        Ok(agent)
    }

    pub(crate) fn spawn(command: &mut Command) -> Result<Self> {
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).process_group(0);
        let mut child = command.spawn().with_context(|| format!("start {}", shell::describe(command)))?;
        let (output, (sender, lines)) = (child.stdout.take().context("no pipe")?, sync_channel(16));
        std::thread::spawn(move || {
            BufReader::new(output).lines().map_while(Result::ok).try_for_each(|line| sender.send(line))
        });
        Ok(Self { child, lines })
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    pub(crate) fn send(&mut self, line: &str) -> Result<()> {
        Ok(self.child.stdin.as_mut().context("no pipe")?.write_all(format!("{line}\n").as_bytes())?)
    }

    /// Waits for the next line of output.
    pub(crate) fn reply(&mut self) -> Result<String> {
        wait::check_interrupt()?;
        self.lines.recv_timeout(LIMIT).context("wait for a process to reply")
    }

    /// Returns the next line of output if it is there.
    pub(crate) fn poll(&mut self) -> Option<String> {
        self.lines.try_recv().ok()
    }

    pub(crate) fn ask(&mut self, command: &str) -> Result<String> {
        self.send(command).and_then(|()| self.reply()).with_context(|| command.to_owned())
    }

    /// Sends a command that must have this result.
    pub(crate) fn expect(&mut self, command: &str, expected: &str) -> Result<()> {
        let reply = self.ask(command)?;
        ensure!(reply == expected, "`{command}` returned `{reply}`, not `{expected}`");
        Ok(())
    }

    /// Sends a command that must succeed.
    pub(crate) fn run(&mut self, command: &str) -> Result<()> {
        self.expect(command, "ok")
    }

    /// Sends a command that must fail with this error.
    pub(crate) fn fails(&mut self, command: &str, errno: i32) -> Result<()> {
        self.expect(command, &format!("errno {errno}"))
    }

    /// Waits until a command that was sent earlier has succeeded.
    pub(crate) fn succeeds(&mut self, what: &str) -> Result<()> {
        let reply = self.reply().with_context(|| what.to_owned())?;
        ensure!(reply == "ok", "{what}: {reply}");
        Ok(())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        shell::kill_group(&mut self.child);
    }
}
