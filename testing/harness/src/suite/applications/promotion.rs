//! The applications run on a mirrored directory, and move with it to the other region.

use std::path::Path;

use anyhow::{Context as _, Result};

use super::workload::Workload;
use crate::cluster::Options;
use crate::regions::{AWAY, HOME, Mirrored, Proxied, RTT};

pub(super) const NAME: &str = "promotion";

pub(super) fn run(options: &Options, local: &Path) -> Result<()> {
    let mut regions = Proxied::start(options, RTT)?;
    let cell = Mirrored::create(&regions, NAME)?;
    cell.add_mirror(&regions, &[])?;
    let mount = |region: &str| regions.mount(region, &format!("second-{region}"), "local_reads = false");
    let (home, away) = (mount(HOME)?, mount(AWAY)?);
    let run_through_a_round = |workload: &mut Workload, primary: &str| {
        workload.wait_for_progress()?;
        cell.sync_remote(&regions, primary)?;
        workload.wait_for_progress()
    };

    let mut workload = Workload::start([&cell.directory(HOME), &home.point().join(NAME)], local)?;
    run_through_a_round(&mut workload, HOME).context("before the promotion")?;
    // Nothing is synced, and the servers keep their files open.
    workload.pause()?;
    cell.command(&regions, "promote", AWAY, &["--yes"])?;
    workload.abort_servers()?;
    workload.resume([&cell.directory(AWAY), &away.point().join(NAME)])?;
    run_through_a_round(&mut workload, AWAY).context("after the promotion")?;
    workload.stop()?;

    cell.command(&regions, "promote", HOME, &["--yes"])?;
    workload.check(&cell.directory(HOME))?;
    regions.cluster.admin_eventually(&["fsck"])?;
    home.stop()?;
    away.stop()?;
    regions.stop()
}
