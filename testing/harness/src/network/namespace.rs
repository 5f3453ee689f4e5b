//! A network namespace without a name, and without a device outside it.
//!
//! A process holds it, and ends with its standard input. A killed run therefore leaves nothing behind.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::os::fd::AsFd as _;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::shell;

const LIMIT: Duration = Duration::from_secs(20);

/// The namespace ends with its last clone and its last program.
#[derive(Clone)]
pub(crate) struct Namespace(Arc<Holder>);

struct Holder(Child);

impl Namespace {
    /// Creates one that has only a loopback interface. Fails without the necessary privileges.
    pub(crate) fn create() -> Result<Self> {
        let mut command = Command::new("unshare");
        command.args(["--net", "sh", "-c", "echo ready && exec cat"]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).process_group(0);
        let mut holder = Holder(command.spawn().context("start unshare")?);
        // Before this line, the process may still be in the machine's own network.
        let mut line = String::new();
        BufReader::new(holder.0.stdout.take().context("no pipe")?).read_line(&mut line)?;
        ensure!(line == "ready\n", "`unshare --net` failed; it needs root");
        let namespace = Self(Arc::new(holder));
        namespace.run("ip link set lo up")?;
        Ok(namespace)
    }

    /// Returns the process by which `ip` and `/proc` know the namespace.
    pub(crate) fn pid(&self) -> u32 {
        self.0.0.id()
    }

    pub(crate) fn path(&self) -> PathBuf {
        format!("/proc/{}/ns/net", self.pid()).into()
    }

    /// Returns a command that runs `program` in the namespace. The process is the program itself, with its pid.
    pub(crate) fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net={}", self.path().display())).arg("--").arg(program);
        command
    }

    /// Runs a shell script that must succeed.
    pub(crate) fn run(&self, script: &str) -> Result<()> {
        let script = format!("PATH=$PATH:/usr/sbin:/sbin; {script}");
        shell::stdout_within(self.command("sh").args(["-ec", &script]), LIMIT).map(drop)
    }

    /// Moves the calling thread, and all that it starts, into the namespace.
    pub(crate) fn enter(&self) -> Result<()> {
        let link = File::open(self.path())?;
        Ok(move_into_link_name_space(link.as_fd(), Some(LinkNameSpaceType::Network))?)
    }

    /// Does some work on a thread in the namespace.
    pub(crate) fn within<T: Send>(&self, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        let inside = || {
            self.enter()?;
            work()
        };
        match std::thread::scope(|scope| scope.spawn(inside).join()) {
            Ok(result) => result,
            Err(panic) => std::panic::resume_unwind(panic),
        }
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        self.0.kill().ok();
        self.0.wait().ok();
    }
}
