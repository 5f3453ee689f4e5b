//! Checks with default settings that outages, client pauses and full storage classes lose no accepted data.
//!
//! Two clusters run side by side, because most of the time is spent waiting for timeouts to pass.

mod pauses;
mod program;
mod servers;
mod space;

use anyhow::{Context as _, Result, anyhow};

use super::{Context, Outcome};
use crate::cluster::Cluster;

pub(super) fn run(context: &Context) -> Result<Outcome> {
    let (first, second) = std::thread::scope(|scope| {
        let outage = scope.spawn(|| {
            let mut cluster = context.cluster()?;
            servers::run(&cluster, &context.scratch).with_context(|| cluster.log_tails())?;
            cluster.stop()
        });
        let rest = pauses_and_space(context);
        (outage.join().map_err(|_| anyhow!("the outage case panicked")), rest)
    });
    first?.context("outage of the chunkservers")?;
    second?;
    Ok(Outcome::Passed)
}

fn pauses_and_space(context: &Context) -> Result<()> {
    let options = context.options_for(1);
    let has_small_disk = space::prepare(&options)?;
    let mut cluster = Cluster::start(&options)?;
    pauses::run(&cluster).with_context(|| format!("paused client\n{}", cluster.log_tails()))?;
    if has_small_disk {
        space::run(&mut cluster).with_context(|| format!("full class\n{}", cluster.log_tails()))?;
    }
    cluster.stop()
}
