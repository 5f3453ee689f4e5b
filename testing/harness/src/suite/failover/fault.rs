//! Injects and reverts master faults.

use std::fs::File;
use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use rustix::process::Signal;

use super::deployment::Deployment;
use crate::network::Subnet;
use crate::status::{self, Status};

/// One kind of fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    /// `kill -9`.
    Kill,
    /// SIGTERM: the master may transfer leadership first.
    Stop,
    /// The administrator transfers leadership.
    Transfer,
    /// SIGSTOP, later SIGCONT: a process that hangs, or a machine that swaps.
    Freeze,
    /// The link goes down silently, without a connection reset.
    Cut,
    /// The master's disk is completely full.
    FullDisk,
}

/// The target of a fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Victim {
    Leader,
    Follower,
}

/// All rounds, in order. A leader is killed right after the partitions, to prove that the others have reconnected.
pub(super) const KINDS: [(Fault, Victim); 10] = [
    (Fault::Cut, Victim::Leader),
    (Fault::Cut, Victim::Follower),
    (Fault::Kill, Victim::Leader),
    (Fault::Kill, Victim::Follower),
    (Fault::Stop, Victim::Leader),
    (Fault::Transfer, Victim::Leader),
    (Fault::Freeze, Victim::Leader),
    (Fault::Freeze, Victim::Follower),
    (Fault::FullDisk, Victim::Leader),
    (Fault::FullDisk, Victim::Follower),
];

const BALLAST: &str = "ballast";

impl Fault {
    /// Returns the fault's duration.
    pub(super) fn lasts(self) -> Duration {
        match self {
            Self::Kill | Self::Stop => Duration::from_secs(2),
            Self::Transfer => Duration::from_secs(1),
            Self::Freeze => Duration::from_secs(10),
            Self::Cut | Self::FullDisk => Duration::from_secs(4),
        }
    }

    pub(super) fn begin(self, deployment: &mut Deployment, victim: &str) -> Result<()> {
        match self {
            Self::Kill => {
                deployment.signal(victim, Signal::KILL)?;
                deployment.wait_ended(victim)
            }
            Self::Stop => {
                deployment.signal(victim, Signal::TERM)?;
                deployment.wait_ended(victim)
            }
            Self::Transfer => status::transfer(deployment.mooseng()),
            Self::Freeze => deployment.signal(victim, Signal::STOP),
            Self::Cut => deployment.network.unplug(victim, Subnet::Public),
            Self::FullDisk => fill(&deployment.disk(victim).join(BALLAST)),
        }
    }

    /// Ends the fault and returns a remark about the victim.
    pub(super) fn end(self, deployment: &mut Deployment, victim: &str) -> Result<&'static str> {
        match self {
            Self::Kill | Self::Stop => deployment.launch(victim)?,
            Self::Transfer => {}
            Self::Freeze => deployment.signal(victim, Signal::CONT)?,
            Self::Cut => deployment.network.plug(victim, Subnet::Public)?,
            Self::FullDisk => {
                std::fs::remove_file(deployment.disk(victim).join(BALLAST)).context("free disk space")?;
                let restarted = self.start_again(deployment, victim)?;
                return Ok(if restarted {
                    ", which exited and was restarted"
                } else {
                    ", which kept running"
                });
            }
        }
        Ok("")
    }

    /// Restarts a victim that exited on its own, as it may on a full disk.
    pub(super) fn start_again(self, deployment: &mut Deployment, victim: &str) -> Result<bool> {
        let ended = self == Self::FullDisk && !deployment.is_running(victim);
        if ended {
            deployment.launch(victim)?;
        }
        Ok(ended)
    }
}

impl Victim {
    /// Returns the victim's name; followers take turns.
    pub(super) fn choose(self, status: &Status, round: usize) -> Result<String> {
        let name = match self {
            Self::Leader => status.leader.as_deref(),
            Self::Follower => status.follower(round),
        };
        name.map(str::to_owned).with_context(|| format!("no {self:?} in {status:?}"))
    }
}

/// Writes until nothing more fits, not even a page.
fn fill(path: &Path) -> Result<()> {
    let mut file = File::create(path)?;
    for size in [1 << 20, 4096] {
        let block = vec![1_u8; size];
        loop {
            match file.write(&block) {
                Ok(0) => break,
                Ok(_) => {}
                Err(error) if error.raw_os_error() == Some(libc::ENOSPC) => break,
                Err(error) => bail!("fill {}: {error}", path.display()),
            }
        }
    }
    Ok(())
}
