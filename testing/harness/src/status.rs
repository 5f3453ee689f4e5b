//! Parses `mooseng cluster status --json` and waits for the masters to be in sync.

use std::collections::BTreeMap;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result};
use serde::Deserialize;

use crate::{shell, wait};

/// Each unreachable master delays the command by several seconds.
const QUERY_LIMIT: Duration = Duration::from_secs(20);
/// Entries that a follower may be behind while the load goes on.
const LAG_MAX: u64 = 200;

/// The status of the masters, as the leader or any other master sees it.
#[derive(Debug, Deserialize)]
pub(crate) struct Status {
    pub(crate) leader: Option<String>,
    /// The format version; builds without format versions omit it.
    #[serde(default)]
    pub(crate) level: u32,
    pub(crate) masters: Vec<Master>,
    /// The groups that the masters host.
    #[serde(default)]
    pub(crate) cells: Vec<Cell>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Cell {
    /// Older builds omit this.
    #[serde(default)]
    pub(crate) voters: usize,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Master {
    pub(crate) name: String,
    pub(crate) role: String,
    pub(crate) applied_index: u64,
    /// Chunkservers that it sees as up; `None` if it does not respond.
    #[serde(default)]
    pub(crate) servers_up: Option<u64>,
    /// Its RPC metrics; `None` if it does not respond.
    #[serde(default, rename = "door")]
    pub(crate) rpc_metrics: Option<RpcMetrics>,
    /// Its cache of metadata, by table.
    #[serde(default)]
    pub(crate) cache: Vec<CachedTable>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct CachedTable {
    pub(crate) table: String,
    pub(crate) hits: u64,
    pub(crate) misses: u64,
    /// Total load time of all misses.
    pub(crate) load_us: u64,
}

#[derive(Debug, Deserialize)]
pub(crate) struct RpcMetrics {
    /// By the name of the request.
    pub(crate) requests: BTreeMap<String, RequestMetrics>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct RequestMetrics {
    pub(crate) requests: u64,
}

impl Status {
    /// Queries the status with `command`: `mooseng` with the arguments that select the cluster.
    pub(crate) fn query(mut command: Command) -> Result<Status> {
        command.args(["cluster", "status", "--json"]);
        // Without a leader there is a status too; only the exit code differs.
        let done = shell::finish(&mut command, QUERY_LIMIT)?;
        serde_json::from_str(&done.stdout).with_context(|| shell::tail(&done.stderr).to_owned())
    }

    /// The last entry that any master has applied.
    pub(crate) fn applied(&self) -> u64 {
        self.masters.iter().map(|master| master.applied_index).max().unwrap_or(0)
    }

    /// Whether there is a leader, and every master is within `LAG_MAX` entries of it.
    pub(crate) fn in_sync(&self) -> bool {
        let most = self.applied();
        let reached = |role: &str| role == "leader" || role == "follower";
        self.leader.is_some()
            && self
                .masters
                .iter()
                .all(|master| reached(&master.role) && master.applied_index + LAG_MAX >= most)
    }

    pub(crate) fn follower(&self, number: usize) -> Option<&str> {
        let followers: Vec<&Master> = self.masters.iter().filter(|m| m.role == "follower").collect();
        followers.get(number % followers.len().max(1)).map(|master| master.name.as_str())
    }
}

/// Waits until all masters are up and in sync with the leader, and returns the last status.
pub(crate) fn wait_in_sync(limit: Duration, command: impl Fn() -> Command) -> Result<Status> {
    let mut last = None;
    let waited = wait::until(limit, "all masters to be in sync", || {
        let status = Status::query(command()).ok();
        let done = status.as_ref().is_some_and(Status::in_sync);
        last = status.or(last.take());
        Ok(done)
    });
    waited.with_context(|| format!("last seen: {last:?}"))?;
    last.context("no status")
}

/// Waits until all masters vote in each of `groups` groups. A joining master receives a snapshot of each.
pub(crate) fn wait_for_groups(limit: Duration, groups: usize, command: impl Fn() -> Command) -> Result<()> {
    let mut last = None;
    let waited = wait::until(limit, "all masters to vote in all groups", || {
        let status = Status::query(command()).ok();
        let done = status.as_ref().is_some_and(|status| {
            let complete = status.cells.iter().filter(|cell| cell.voters == status.masters.len()).count();
            last = Some(complete);
            complete == groups
        });
        Ok(done)
    });
    waited.with_context(|| format!("last seen: {last:?} groups complete"))
}

/// Whether this build can transfer leadership.
pub(crate) fn can_transfer(mut mooseng: Command) -> bool {
    let help = shell::finish(mooseng.args(["cluster", "transfer-leader", "--help"]), QUERY_LIMIT);
    help.is_ok_and(|done| done.status.success())
}

/// Transfers leadership to a follower of the leader's choice.
pub(crate) fn transfer(mut mooseng: Command) -> Result<()> {
    shell::stdout_within(mooseng.args(["cluster", "transfer-leader"]), QUERY_LIMIT).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(leader: &str, masters: &[(&str, u64)]) -> Status {
        let master = |(role, at): &(&str, u64)| {
            format!("{{\"name\":\"m\",\"role\":\"{role}\",\"applied_index\":{at},\"id\":1}}")
        };
        let masters: Vec<String> = masters.iter().map(master).collect();
        serde_json::from_str(&format!("{{\"leader\":{leader},\"masters\":[{}]}}", masters.join(","))).unwrap()
    }

    #[test]
    fn in_sync_needs_leader_and_current_followers() {
        assert!(status("\"m\"", &[("leader", 500), ("follower", 400)]).in_sync());
        assert!(!status("\"m\"", &[("leader", 5000), ("follower", 400)]).in_sync());
        assert!(!status("\"m\"", &[("leader", 500), ("unreachable", 500)]).in_sync());
        assert!(!status("null", &[("follower", 500), ("follower", 500)]).in_sync());
    }
}
