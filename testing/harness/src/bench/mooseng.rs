//! The MooseNG side of a comparison: a release-built cluster of six chunkservers.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;

use super::FsyncMode;
use super::slow_disks::{self, DiskDelay};
use super::target::{Pids, Target};
use crate::cluster::{Cluster, Options};
use crate::extra_mount::ExtraMount;
use crate::status::Status;
use crate::{shell, wait};

/// Ports of one cluster.
pub(super) const PORTS: u16 = 100;
/// The erasure code that six chunkservers can hold.
pub(super) const CODED: &str = "EC4+2";
/// As many servers as that code can lose.
const SPARE: [&str; 2] = ["chunkserver-1", "chunkserver-2"];
/// Those of each chunkserver.
const DELAYED_DISKS: u32 = 4;
const LIMIT: Duration = Duration::from_secs(20);

pub(crate) struct MooseNg {
    name: &'static str,
    /// Dropped before the cluster.
    mounts: Vec<ExtraMount>,
    cluster: Cluster,
    setup: Setup,
    /// How traffic is protected, according to the cluster.
    traffic: &'static str,
}

/// How a cluster is measured.
#[derive(Clone)]
pub(super) struct Setup {
    pub(super) binary: PathBuf,
    pub(super) port_base: u16,
    pub(super) mode: FsyncMode,
    pub(super) masters: u32,
    /// The storage class of all that is written, if not the default.
    pub(super) class: Option<String>,
    /// Whether the mount uses short-circuit reads.
    pub(super) local_reads: bool,
    /// Whether traffic is left unencrypted.
    pub(super) plaintext: bool,
    /// A key of the mount's configuration, and its value.
    pub(super) mount_setting: Option<(&'static str, &'static str)>,
}

impl Setup {
    pub(super) fn with(self, key: &'static str, value: &'static str) -> Self {
        Self { mount_setting: Some((key, value)), ..self }
    }
}

pub(super) fn start(name: &'static str, scratch: &Path, setup: Setup) -> Result<MooseNg> {
    let (data, mount) = (scratch.join(name).join("data"), scratch.join(name).join("mnt"));
    let Setup { binary, port_base, masters, .. } = setup.clone();
    let options = Options { binary, data, mount, port_base, masters, chunkservers: 6 };
    let mut cluster = Cluster::start(&options)?;
    if setup.plaintext {
        shell::stdout_within(&mut cluster.mooseng(&["tls", "plaintext", "add"]), LIMIT)?;
        // Connections between the servers stay encrypted for as long as they are open.
        cluster.stop()?;
        cluster.launch()?;
    }
    if matches!(setup.mode, FsyncMode::Memory) {
        cluster.remount_with("fsync", "'memory'")?;
    }
    cluster.remount_with("local_reads", &setup.local_reads.to_string())?;
    if let Some((key, value)) = setup.mount_setting {
        cluster.remount_with(key, value)?;
    }
    if let Some(class) = &setup.class {
        let mut set = cluster.mooseng(&["file", "class", "--set", class]);
        shell::stdout_within(set.arg(cluster.mount_point()), LIMIT)?;
    }
    Ok(MooseNg { name, mounts: Vec::new(), traffic: traffic(&cluster)?, cluster, setup })
}

/// Describes how a cluster's traffic is protected.
fn traffic(cluster: &Cluster) -> Result<&'static str> {
    if shell::stdout_within(&mut cluster.mooseng(&["tls", "--help"]), LIMIT).is_err() {
        return Ok("a release without TLS");
    }
    let status = shell::stdout_within(&mut cluster.mooseng(&["tls", "status", "--json"]), LIMIT)?;
    let status: serde_json::Value = serde_json::from_str(&status)?;
    let is_encrypted = status["mode"] != "off" && status["plaintext_regions"] == serde_json::json!([]);
    Ok(if is_encrypted { "encrypted" } else { "plaintext" })
}

impl Target for MooseNg {
    fn name(&self) -> &str {
        self.name
    }

    fn directory(&self) -> &Path {
        self.cluster.mount_point()
    }

    fn durability(&self) -> String {
        let data = match self.setup.mode {
            FsyncMode::Disk => "fsync returns when the data is on the disks of all live copies",
            FsyncMode::Memory => "fsync returns when the data is in the memory of all live copies",
        };
        format!(
            "{} masters, 6 chunkservers, {}, {}, {} reads; metadata on the disks of a majority within 20 ms and before fsync returns; {data}",
            self.setup.masters,
            self.setup.class.as_deref().unwrap_or("2 copies"),
            self.traffic,
            if self.setup.local_reads { "short-circuit" } else { "socket" }
        )
    }

    fn pids(&self) -> Pids {
        let (clients, servers): (Vec<_>, Vec<_>) =
            self.cluster.serving_pids().into_iter().partition(|(name, _)| name.starts_with("mount"));
        let chunkservers =
            servers.iter().filter(|(name, _)| name.starts_with("chunkserver")).cloned().collect();
        let numbers = |pids: Vec<(String, u32)>| pids.into_iter().map(|(_, pid)| pid).collect();
        Pids { servers: numbers(servers), clients: numbers(clients), chunkservers: numbers(chunkservers) }
    }

    fn remount(&mut self) -> Result<()> {
        self.cluster.remount()
    }

    fn more_mounts(&mut self, count: usize) -> Result<Vec<PathBuf>> {
        for number in self.mounts.len()..count {
            self.mounts.push(ExtraMount::start(&self.cluster, &format!("mount-{number}"), "")?);
        }
        Ok(self.mounts.iter().map(|mount| mount.point().to_owned()).collect())
    }

    fn disks(&self) -> Vec<PathBuf> {
        let disk = |number| self.cluster.data().join(format!("chunkserver-{number}/disk"));
        (1..=self.cluster.chunkservers()).map(disk).collect()
    }

    fn delay_disks(&mut self, delay: &DiskDelay) -> Result<()> {
        for server in 1..=self.cluster.chunkservers() {
            slow_disks::give_disks(&self.cluster, server, DELAYED_DISKS)?;
        }
        delay.attach(&mut self.cluster)
    }

    fn is_coded(&self) -> bool {
        self.setup.class.as_deref() == Some(CODED)
    }

    fn degrade(&mut self) -> Result<()> {
        SPARE.iter().try_for_each(|server| self.cluster.kill(server))
    }

    fn restore(&mut self) -> Result<()> {
        SPARE.iter().try_for_each(|server| self.cluster.restart(server))?;
        wait::until(LIMIT, "all chunkservers to be back", || {
            let all = Some(self.cluster.chunkservers().into());
            Ok(Status::query(self.cluster.mooseng(&[]))?
                .masters
                .iter()
                .all(|master| master.servers_up == all))
        })
    }
}
