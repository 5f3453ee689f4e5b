//! Clusters of three regions, for the suites and the benchmark: what they offer, and how to wait for their states.

mod daemons;
mod load;
mod mirrored;
mod proxied;
mod shared_dir;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde::Deserialize;

pub(crate) use self::daemons::daemons;
pub(crate) use self::load::{Synced, Writer};
pub(crate) use self::mirrored::{AWAY, HOME, MirrorStatus, Mirrored};
pub(crate) use self::proxied::Proxied;
pub(crate) use self::shared_dir::{MemberStatus, SharedDir};
use crate::{shell, wait};

/// The names that `mooseng up --regions 3` gives.
pub(crate) const REGIONS: [&str; 3] = ["east", "west", "north"];
pub(crate) const RTT: Duration = Duration::from_millis(100);
const COMMAND_LIMIT: Duration = Duration::from_secs(90);
/// Ends only a hang. With a large load, a busy machine needs minutes to carry the data between regions.
const TRANSFER_LIMIT: Duration = Duration::from_secs(600);
const STATE_LIMIT: Duration = Duration::from_secs(120);

/// A region's number, counted from 1.
pub(crate) fn number(region: &str) -> usize {
    REGIONS.iter().take_while(|name| **name != region).count() + 1
}

/// The two regions other than this one.
pub(crate) fn others(region: &str) -> [&'static str; 2] {
    [0, 1].map(|step| REGIONS[(number(region) + step) % REGIONS.len()])
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Fault {
    /// The region's processes die, and its links fall silent.
    Kill(&'static str),
    /// The region runs on, cut off from both others.
    Isolate(&'static str),
    Cut(&'static str, &'static str),
    /// Only what the first region sends to the second is dropped.
    CutOneWay(&'static str, &'static str),
}

/// A running cluster with a mount in each of [`REGIONS`].
pub(crate) trait Stretched {
    /// `mooseng` with the arguments that select the cluster, for an administrator in `region`.
    fn mooseng(&self, region: &str) -> Command;
    fn mount_point(&self, region: &str) -> PathBuf;
    /// Calls `act` with a new mount in `region`, which has nothing cached.
    fn with_fresh_mount(&mut self, region: &str, act: &dyn Fn(&Path) -> Result<()>) -> Result<()>;
    fn begin(&mut self, fault: Fault) -> Result<()>;
    /// Restores the links, and restarts what the fault killed.
    fn end(&mut self, fault: Fault) -> Result<()>;
    fn log_tails(&self) -> String;

    /// Runs a command that must succeed.
    fn run(&self, region: &str, args: &[&str]) -> Result<String> {
        shell::stdout_within(self.mooseng(region).args(args), COMMAND_LIMIT)
    }

    /// Runs `mooseng sync --remote` on a directory of the mount in `region`.
    fn sync_remote(&self, region: &str, directory: &Path) -> Result<()> {
        let mut sync = self.mooseng(region);
        shell::stdout_within(sync.args(["sync", "--remote"]).arg(directory), TRANSFER_LIMIT).map(drop)
    }

    /// Runs a command that must fail with a message that contains `reason`.
    fn expect_refusal(&self, args: &[&str], reason: &str) -> Result<()> {
        let done = shell::finish(self.mooseng(REGIONS[0]).args(args), COMMAND_LIMIT)?;
        ensure!(
            !done.status.success() && done.stderr.contains(reason),
            "{args:?} was not refused because of {reason:?}: {}{}",
            done.stdout,
            done.stderr
        );
        Ok(())
    }

    fn status(&self, region: &str) -> Result<RegionStatus> {
        let done = shell::finish(self.mooseng(region).args(["region", "status", "--json"]), COMMAND_LIMIT)?;
        serde_json::from_str(&done.stdout).with_context(|| shell::tail(&done.stderr).to_owned())
    }

    /// Waits until the status, as an administrator in `region` sees it, comes from a leader and satisfies `done`.
    fn wait_for(
        &self,
        region: &str,
        what: &str,
        done: &dyn Fn(&RegionStatus) -> bool,
    ) -> Result<RegionStatus> {
        let mut last = self.status(region);
        let waited = wait::until(STATE_LIMIT, what, || {
            if last.as_ref().is_ok_and(|status| status.from_leader && done(status)) {
                return Ok(true);
            }
            wait::sleep(Duration::from_millis(200))?;
            last = self.status(region);
            Ok(false)
        });
        waited.with_context(|| format!("last seen: {last:?}"))?;
        last
    }

    /// Waits until every region is back and protected.
    fn wait_protected(&self) -> Result<RegionStatus> {
        let is_whole = |it: &Region| it.voters_reachable == it.voters && it.servers_up == it.servers;
        self.wait_for(REGIONS[0], "the cluster to be protected", &|status| {
            status.state == "protected" && status.regions.iter().all(is_whole)
        })
    }

    /// Moves leadership to a region.
    fn lead_from(&self, region: &str) -> Result<()> {
        if self.status(region)?.leader_region.as_deref() != Some(region) {
            self.run(region, &["cluster", "transfer-leader", &format!("master-{}", number(region))])?;
        }
        Ok(())
    }
}

/// The output of `mooseng region status --json`.
#[derive(Debug, Deserialize)]
pub(crate) struct RegionStatus {
    pub(crate) state: String,
    /// The region that may be left out.
    pub(crate) degraded: Option<String>,
    from_leader: bool,
    pub(crate) leader_region: Option<String>,
    pub(crate) regions: Vec<Region>,
    pub(crate) links: Vec<Link>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Region {
    voters: u32,
    voters_reachable: u32,
    servers: u32,
    servers_up: u32,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Link {
    pub(crate) rtt_us: Option<u64>,
}
