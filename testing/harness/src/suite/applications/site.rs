//! The cluster of a case: one of its chunkservers and one of its masters have disks that can fail.

use std::fs;

use anyhow::{Context as _, Result};
use serde_json::Value;

use super::LIMIT;
use crate::cluster::{Cluster, Options};
use crate::status::Status;
use crate::suite::loop_disk::LoopDisk;
use crate::suite::testbed::eventually;
use crate::{shell, wait};

pub(super) const SERVER: &str = "chunkserver-1";
pub(super) const MASTER: &str = "master-3";

pub(in crate::suite) struct Site {
    pub(in crate::suite) cluster: Cluster,
    pub(super) server_disks: [LoopDisk; 2],
    /// The disks of the other chunkservers.
    other_disks: Vec<LoopDisk>,
    pub(super) master_disk: LoopDisk,
}

impl Site {
    pub(in crate::suite) fn start(options: &Options) -> Result<Self> {
        Self::start_with(options, || Cluster::start(options))
    }

    /// Mounts the disks, on which `start_cluster` then starts the daemons.
    pub(in crate::suite) fn start_with(
        options: &Options,
        start_cluster: impl FnOnce() -> Result<Cluster>,
    ) -> Result<Self> {
        let disk = |name: &str| LoopDisk::create(&options.data, name);
        let server_disks = [disk(&format!("{SERVER}/disk"))?, disk(&format!("{SERVER}/second"))?];
        // Placement follows free space, so larger disks on the other servers would take nearly all chunks.
        let others = (2..=options.chunkservers).map(|number| disk(&format!("chunkserver-{number}/disk")));
        let other_disks = others.collect::<Result<_>>()?;
        let master_disk = disk(MASTER)?;
        let mut cluster = start_cluster()?;
        if crate::emulation::is_inside() {
            lengthen_leases(&mut cluster, options.masters)?;
        }
        let config = cluster.config(SERVER);
        let both = format!("disks = [{:?}, ", server_disks[1].point);
        fs::write(&config, fs::read_to_string(&config)?.replace("disks = [", &both))?;
        cluster.replace(SERVER, |_| Ok(()))?;
        let site = Self { cluster, server_disks, other_disks, master_disk };
        site.wait_healthy()?;
        Ok(site)
    }

    /// Returns the disks of all chunkservers.
    pub(in crate::suite) fn server_disks(&self) -> impl Iterator<Item = &LoopDisk> {
        self.server_disks.iter().chain(&self.other_disks)
    }

    pub(in crate::suite) fn disks_of(&self, server: &str) -> impl Iterator<Item = &LoopDisk> {
        let directory = self.cluster.data().join(server);
        self.server_disks().filter(move |disk| disk.point.starts_with(&directory))
    }

    /// Takes all free space of a chunkserver, until [`free`](Self::free).
    pub(in crate::suite) fn fill(&self, server: &str) -> Result<()> {
        self.disks_of(server).try_for_each(LoopDisk::fill)
    }

    pub(in crate::suite) fn free(&self, server: &str) -> Result<()> {
        self.disks_of(server).try_for_each(LoopDisk::free)
    }

    /// Makes this master the leader.
    pub(in crate::suite) fn lead_from(&self, master: &str) -> Result<()> {
        eventually(&format!("{master} to lead"), || {
            if Status::query(self.cluster.mooseng(&[]))?.leader.as_deref() != Some(master) {
                self.cluster.admin(&["cluster", "transfer-leader", master])?;
            }
            Ok(())
        })
    }

    pub(in crate::suite) fn wait_healthy(&self) -> Result<()> {
        self.wait_for_findings("a healthy cluster", <[Value]>::is_empty)
    }

    /// Waits until `health` reports this condition for a node.
    pub(in crate::suite) fn wait_named(&self, node: &str, id: &str) -> Result<()> {
        let names_it = |finding: &Value| finding["id"] == id && finding.to_string().contains(node);
        self.wait_for_findings(&format!("{id} of {node}"), |findings| findings.iter().any(names_it))
    }

    /// Returns what `health` prints.
    pub(in crate::suite) fn health(&self) -> Result<Value> {
        let done = shell::finish(&mut self.cluster.mooseng(&["health", "--json"]), LIMIT)?;
        Ok(serde_json::from_str(&done.stdout).unwrap_or_else(|_| done.stderr.into()))
    }

    fn wait_for_findings(&self, what: &str, are_wanted: impl Fn(&[Value]) -> bool) -> Result<()> {
        let mut last = Value::Null;
        let waited = wait::until(LIMIT, what, || {
            last = self.health()?;
            Ok(last["findings"].as_array().is_some_and(|findings| are_wanted(findings)))
        });
        waited.with_context(|| format!("`health` printed {last}"))
    }
}

/// A busy guest can take longer for every round trip between its masters than the default lease lasts. The leader would then
/// serve no read, so the masters get the setting that docs/config.md prescribes for such hosts.
fn lengthen_leases(cluster: &mut Cluster, masters: u32) -> Result<()> {
    for number in 1..=masters {
        let name = format!("master-{number}");
        cluster.set_key(&name, "election_ms", "2500")?;
        cluster.replace(&name, |_| Ok(()))?;
    }
    Ok(())
}
