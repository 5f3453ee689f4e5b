//! Stretches a single site over three regions while a program writes, as `docs/regions.md` describes. The original site
//! is then killed, and all data must remain.

use std::time::Duration;

use anyhow::{Context as _, Result};

use super::Context;
use super::deployment::{Deployment, Network};
use crate::cluster::Options;
use crate::regions::{Fault, Proxied, REGIONS, Stretched, Synced, Writer};

const WRITE_LIMIT: Duration = Duration::from_secs(60);
/// The first port, counted from that of the cluster whose proxy is used; above all of its ports.
const PORT_OFFSET: u16 = 30;

pub(super) fn run(context: &Context, proxied: &Proxied, seed: u64) -> Result<()> {
    let port_base = context.options_for(1).port_base + PORT_OFFSET;
    let network = Network::Proxy(REGIONS.map(|region| proxied.environment(region)));
    let mut cluster = Deployment::new(Options { port_base, ..context.options_for(2) }, network, seed)?;
    stretch(&mut cluster, seed).with_context(|| format!("stretch a single site\n{}", cluster.log_tails()))
}

fn stretch(cluster: &mut Deployment, seed: u64) -> Result<()> {
    let [east, west, north] = REGIONS;
    cluster.add_masters(&[(1, east), (2, east), (3, east)], false)?;
    (1..=2).try_for_each(|number| cluster.add_chunkserver(number, east, false))?;
    cluster.wait_for_servers(2)?;
    cluster.add_mount(east, east)?;
    let mut writer = Writer::start(&cluster.mount_point(east), "written", seed);
    writer.wait_for(6, WRITE_LIMIT)?;

    for name in ["master-1", "master-2", "master-3", "chunkserver-1", "chunkserver-2"] {
        cluster.name_region(name)?;
        cluster.wait_for_servers(2)?;
    }
    cluster.wait_for_regions()?;
    cluster.run(east, &["region", "add", east, "--rtt-max", "0.1s"])?;
    for (id, region) in [(4, west), (5, north)] {
        cluster.add_masters(&[(id, region)], true)?;
        cluster.run(east, &["cluster", "add-master", &id.to_string()])?;
    }
    (3..=4).try_for_each(|number| cluster.add_chunkserver(number, west, true))?;
    cluster.wait_for_servers(4)?;
    cluster.expect_refusal(&["region", "add", west], "majority")?;
    for id in [3, 2] {
        cluster.run(east, &["cluster", "remove-master", &id.to_string(), "--transfer"])?;
        cluster.retire_master(id)?;
    }
    cluster.run(east, &["region", "add", west, "--tiebreaker", north])?;
    writer.wait_for_progress(WRITE_LIMIT)?;
    cluster.wait_protected()?;
    cluster.run(east, &["region", "prefer", west])?;
    cluster.wait_for(east, "the preferred region to lead", &|status| {
        status.leader_region.as_deref() == Some(west)
    })?;
    writer.wait_for_progress(WRITE_LIMIT)?;
    writer.stop()?;

    cluster.begin(Fault::Kill(east))?;
    let synced = [writer.synced()];
    cluster.with_fresh_mount(west, &|mount| {
        Synced::audit_all(&synced, mount)?;
        let mut writer = Writer::start(mount, "after", seed);
        writer.wait_for(3, WRITE_LIMIT).and_then(|()| writer.stop())
    })?;
    println!(
        "regions: a site was stretched under load (longest stall {} ms), and {} files survived its loss",
        synced[0].stall.as_millis(),
        synced[0].files
    );
    Ok(())
}
