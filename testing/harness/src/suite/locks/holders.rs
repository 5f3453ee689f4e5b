//! Lock holders in a cell that another replaces. They keep their lock files open, and change other files by path.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};

use super::process::Process;
use crate::suite::testbed::eventually;

/// One process with a POSIX lock, and one that has inherited a `flock`.
pub(crate) struct Holders {
    directory: PathBuf,
    processes: [Process; 2],
}

impl Holders {
    pub(crate) fn start(directory: &Path) -> Result<Self> {
        let mut posix = Process::with_file(directory, "posix.lock")?;
        posix.run("try f posix exclusive 0 0")?;
        let agent = format!("/proc/{}/exe", std::process::id());
        let job = Process::spawn(
            Command::new("flock").arg(directory.join("job.lock")).args([&agent, "lock-agent"]),
        )?;
        let mut holders = Self { directory: directory.to_owned(), processes: [posix, job] };
        let create = holders.create("early");
        holders.processes.iter_mut().try_for_each(|it| it.run(&create))?;
        Ok(holders)
    }

    fn create(&self, name: &str) -> String {
        format!("open g rw {}", self.directory.join(name).display())
    }

    /// Requires that they change nothing in the new cell until they close their lock files, while other programs can.
    pub(crate) fn expect_fenced(mut self) -> Result<()> {
        eventually("the mount to follow", || Ok(fs::write(self.directory.join("bystander"), "x")?))?;
        let create = self.create("late");
        self.processes.iter_mut().try_for_each(|it| it.fails(&create, libc::EIO))?;
        ensure!(!self.directory.join("late").exists(), "a fenced holder has created a file");
        self.processes[0].run("close f")?;
        self.processes[0].run(&create)?;
        Ok(fs::remove_file(self.directory.join("late"))?)
    }
}
