//! Cells in one namespace, on two clusters at once. One has three regions, for the commands, the namespace and an
//! isolated region. The other has five masters in one site, for the upgrade, the operation and the voters of cells.

mod commands;
mod isolation;
mod namespace;
mod operation;
mod stall;
mod voters;

use anyhow::{Context as _, Result, anyhow};

use super::testbed::step;
use super::{Context, Outcome, pjdfstest};
use crate::cluster::{Cluster, Options};
use crate::regions::{Proxied, RTT};

pub(super) fn run(context: &Context) -> Result<Outcome> {
    let seed = context.seed();
    println!("cells: seed {seed}");
    std::thread::scope(|scope| {
        let second = scope.spawn(|| single_site(context, seed));
        match (regions(context, seed), second.join().map_err(|_| anyhow!("a check panicked"))?) {
            (Err(first), Err(second)) => Err(anyhow!("{first:#}\n{second:#}")),
            (first, second) => first.and(second),
        }
    })?;
    Ok(Outcome::Passed)
}

fn regions(context: &Context, seed: u64) -> Result<()> {
    let options = &context.options();
    let files = context.scale(10, 500);
    let mut regions = Proxied::start(options, RTT)?;
    // No step depends on an earlier one, so a run shows all that fail.
    let results = [
        step(options, "cells: the example of `up`", || commands::example(&regions)),
        step(options, "cells: creation", || commands::create(&regions)),
        step(options, "cells: removal", || commands::remove(&regions)),
        step(options, "cells: one namespace", || namespace::trees(&regions, files, seed)),
        step(options, "cells: boundaries", || namespace::boundaries(&regions)),
        step(options, "cells: locks", || namespace::locks(&regions)),
        step(options, "cells: an isolated region", || isolation::run(&mut regions, files, seed)),
        step(options, "cells: fsck", || regions.cluster.admin_eventually(&["fsck"])),
    ];
    results.into_iter().collect::<Result<()>>().with_context(|| regions.cluster.log_tails())?;
    regions.stop()
}

/// The cells of the single site, which have no voter in common.
const SOLO: &str = "/solo";
const TRIO: &str = "/trio";

fn single_site(context: &Context, seed: u64) -> Result<()> {
    let options = &Options { masters: 5, chunkservers: 3, ..context.options_for(1) };
    let mut cluster = Cluster::start(options)?;
    let mut check = || {
        step(options, "cells: upgrade", || operation::upgrade(&mut cluster))?;
        step(options, "cells: disjoint voters", || voters::create(&cluster))?;
        let results = [
            step(options, "cells: fsck of each", || operation::fsck(&cluster, seed)),
            step(options, "cells: trash", || operation::trash(&cluster)),
            step(options, "cells: classes", || operation::classes(&cluster)),
            step(options, "cells: a stalled cell", || stall::run(&cluster, context.scale(80, 400), seed)),
            step(options, "cells: rolling restart", || operation::restart(context, &cluster, seed)),
            step(options, "cells: drain", || operation::drain(&cluster, seed)),
            step(options, "cells: voters are replaced", || voters::replace(&mut cluster, seed)),
            step(options, "cells: forced recovery", || voters::recover(&mut cluster, seed)),
            step(options, "cells: forced recovery of cell 0", || voters::recover_root(&mut cluster, seed)),
        ];
        results.into_iter().collect::<Result<()>>()?;
        if context.full && rustix::process::geteuid().is_root() {
            pjdfstest::check(context, &cluster.mount_point().join("trio"))?;
        }
        anyhow::Ok(())
    };
    check().with_context(|| cluster.log_tails())?;
    // The mount ends its sessions while there are masters.
    cluster.stop_one("mount")?;
    cluster.stop()
}
