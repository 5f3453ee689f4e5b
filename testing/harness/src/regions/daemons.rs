//! Kills and starts single daemons of a cluster with regions, whatever the state of the links.

use std::time::Duration;

use anyhow::{Context as _, Result};

use super::{Proxied, REGIONS, Stretched as _, number};
use crate::{mounts, wait};

const MOUNT_LIMIT: Duration = Duration::from_secs(60);

/// The names of a region's master, chunkservers and mount, in the order in which they start.
pub(crate) fn daemons(region: &str) -> [String; 4] {
    let first = number(region);
    [
        format!("master-{first}"),
        format!("chunkserver-{first}"),
        format!("chunkserver-{}", first + REGIONS.len()),
        format!("mount-{region}"),
    ]
}

impl Proxied {
    /// Like [`daemons`], with any further chunkservers.
    fn daemons_of(&self, region: &str) -> Vec<String> {
        let [master, first, second, mount] = daemons(region);
        let numbers = (number(region)..=self.cluster.chunkservers() as usize).step_by(REGIONS.len());
        let further = numbers.skip(2).map(|number| format!("chunkserver-{number}"));
        [master, first, second].into_iter().chain(further).chain([mount]).collect()
    }

    /// Kills those daemons of a region that run, with `kill -9`. Its links stay as they are.
    pub(crate) fn kill_daemons(&self, region: &str) -> Result<()> {
        let running = self.cluster.pids();
        let names = self.daemons_of(region);
        names.iter().filter(|name| running.contains_key(*name)).try_for_each(|name| self.cluster.kill(name))
    }

    /// Starts all daemons of a region. Its links stay as they are.
    pub(crate) fn start_daemons(&mut self, region: &str) -> Result<()> {
        self.daemons_of(region).iter().try_for_each(|name| self.start_daemon(name))
    }

    /// Starts a daemon that was killed, and waits until a mount is mounted.
    pub(crate) fn start_daemon(&mut self, name: &str) -> Result<()> {
        let region =
            REGIONS.into_iter().find(|region| self.daemons_of(region).iter().any(|other| other == name));
        let region = region.with_context(|| format!("no region has {name}"))?;
        let point = name.starts_with("mount").then(|| self.mount_point(region));
        point.iter().for_each(|point| mounts::unmount(point));
        let (variable, value) = self.environment(region);
        self.cluster.restart_with(name, &[(variable, &value)])?;
        wait::until(MOUNT_LIMIT, &format!("{name} to start"), || {
            self.cluster.pid(name).with_context(|| self.cluster.last_line(name))?;
            Ok(point.as_deref().is_none_or(mounts::is_mounted))
        })
    }

    /// Stops the cluster. The mounts stop first, since `up` cannot order the daemons that it did not start.
    pub(crate) fn stop(&mut self) -> Result<()> {
        REGIONS.iter().try_for_each(|region| self.cluster.stop_one(&format!("mount-{region}")))?;
        self.cluster.stop()
    }
}
