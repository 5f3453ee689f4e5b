//! A network namespace for a peer, whose daemons use fixed ports. Mounts and pids are shared with the host.

mod delay;

use std::ffi::OsStr;
use std::fs::File;
use std::os::fd::AsFd as _;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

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

    /// Moves the calling thread, and all that it starts, into the namespace.
    pub(super) fn enter(&self) -> Result<()> {
        let link = File::open(format!("/run/netns/{}", self.0))?;
        Ok(move_into_link_name_space(link.as_fd(), Some(LinkNameSpaceType::Network))?)
    }

    /// Puts this round-trip time between all programs in the namespace, which use `address`.
    pub(super) fn delay(&self, address: &str, rtt: Duration) -> Result<()> {
        let start = || self.enter().and_then(|()| delay::start(address, rtt));
        std::thread::scope(|scope| scope.spawn(start).join())
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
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
