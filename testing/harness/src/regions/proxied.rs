//! A cluster that `mooseng up --regions 3` runs, with faults made by `mooseng link`.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::Result;

use super::{Fault, REGIONS, Stretched, number};
use crate::cluster::{Cluster, Options};
use crate::extra_mount::ExtraMount;

/// The proxy's port, counted from the cluster's first.
const PROXY_PORT: u16 = 19;
/// A port that no daemon of the cluster uses, counted from its first.
const SPARE_PORT: u16 = 49;

pub(crate) struct Proxied {
    pub(crate) cluster: Cluster,
    port_base: u16,
}

impl Proxied {
    /// Starts a master, two chunkservers and a mount in each region. The directory may hold a stopped cluster.
    pub(crate) fn start(options: &Options, rtt: Duration) -> Result<Self> {
        Self::start_with_servers(options, rtt, 6)
    }

    /// Like `start`, with this many chunkservers in all.
    pub(crate) fn start_with_servers(options: &Options, rtt: Duration, chunkservers: u32) -> Result<Self> {
        let options = Options { masters: 3, chunkservers, ..options.clone() };
        let flags = ["--regions=3".to_owned(), format!("--rtt={}ms", rtt.as_millis())];
        Ok(Self { cluster: Cluster::start_with(&options, &flags)?, port_base: options.port_base })
    }

    /// The variable that sends a process's connections to other regions through the proxy.
    pub(crate) fn environment(&self, region: &str) -> (&'static str, String) {
        ("MOOSENG_PROXY", format!("127.0.{}.1:{}", number(region), self.port_base + PROXY_PORT))
    }

    /// An address for one more listener. It is in the suite's own range of ports, so no parallel suite takes it.
    pub(crate) fn spare_address(&self) -> String {
        format!("127.0.0.1:{}", self.port_base + SPARE_PORT)
    }

    /// Starts a further mount in a region; `settings` are lines of TOML.
    pub(crate) fn mount(&self, region: &str, name: &str, settings: &str) -> Result<ExtraMount> {
        let template = format!("mount-{region}");
        ExtraMount::start_like(&self.cluster, &template, name, settings, Some(self.environment(region)))
    }
}

impl Stretched for Proxied {
    fn mooseng(&self, _region: &str) -> Command {
        self.cluster.mooseng(&[])
    }

    fn mount_point(&self, region: &str) -> PathBuf {
        self.cluster.mount_point().join(region)
    }

    fn with_fresh_mount(&mut self, region: &str, act: &dyn Fn(&Path) -> Result<()>) -> Result<()> {
        let mount = self.mount(region, "audit", "")?;
        act(mount.point())?;
        mount.stop()
    }

    fn begin(&mut self, fault: Fault) -> Result<()> {
        let args = match fault {
            Fault::Kill(region) => vec![region, "--kill"],
            Fault::Isolate(region) => vec![region],
            Fault::Cut(one, other) => vec![one, other],
            Fault::CutOneWay(from, to) => vec![from, to, "--one-way"],
        };
        self.run(REGIONS[0], &[&["link", "cut"], &args[..]].concat())?;
        // `up` does not know the daemons that `start_daemon` has started.
        if let Fault::Kill(region) = fault { self.kill_daemons(region) } else { Ok(()) }
    }

    fn end(&mut self, fault: Fault) -> Result<()> {
        // Only a whole region is restarted, so a daemon that dies of a cut link stays dead and is noticed.
        let links = match fault {
            Fault::Kill(region) => vec![vec![region]],
            Fault::Isolate(region) => super::others(region).map(|other| vec![region, other]).into(),
            Fault::Cut(one, other) | Fault::CutOneWay(one, other) => vec![vec![one, other]],
        };
        links
            .iter()
            .try_for_each(|args| self.run(REGIONS[0], &[&["link", "restore"], &args[..]].concat()).map(drop))
    }

    fn log_tails(&self) -> String {
        self.cluster.log_tails()
    }
}
