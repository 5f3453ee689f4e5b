//! A network namespace for a peer, whose daemons use fixed ports. Mounts and pids are shared with the host.

use std::ffi::OsStr;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::shell;

const LIMIT: Duration = Duration::from_secs(20);

/// A namespace with only a loopback interface. It is deleted on drop.
pub(super) struct Netns(String);

impl Netns {
    /// Creates the namespace of a peer. Its loopback interface also gets `addresses`.
    pub(super) fn create(peer: &str, addresses: &[&str]) -> Result<Netns> {
        ensure!(
            rustix::process::geteuid().is_root(),
            "the peer {peer} needs root: a network namespace and a mount"
        );
        let netns = Netns(format!("mooseng-bench-{peer}"));
        // These fail if a killed run has left the namespace behind.
        ip(&["netns", "add", &netns.0])?;
        ip(&["-n", &netns.0, "link", "set", "lo", "up"])?;
        for address in addresses {
            ip(&["-n", &netns.0, "addr", "add", &format!("{address}/32"), "dev", "lo"])?;
        }
        Ok(netns)
    }

    /// Returns a command that runs `program` in the namespace.
    pub(super) fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net=/run/netns/{}", self.0)).arg(program);
        command
    }
}

impl Drop for Netns {
    fn drop(&mut self) {
        shell::clean_up(Command::new("ip").args(["netns", "del", &self.0]), LIMIT);
    }
}

fn ip(args: &[&str]) -> Result<()> {
    shell::finish(Command::new("ip").args(args), LIMIT).map(drop)
}
