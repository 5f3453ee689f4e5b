//! Calls the CSI driver over its sockets, as Kubernetes would, and checks its chart and image.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;

use super::{Context, Outcome, minutes};
use crate::cluster::Cluster;
use crate::conda::{CSI_TOOLS, python};
use crate::dist::{Compression, Dist};
use crate::regions::{HOME, Proxied, Stretched as _};
use crate::shell;

/// The last two change the cluster's settings, and kill masters.
const STEPS: [&str; 8] =
    ["chart", "volumes", "snapshots", "cells", "nodes", "crashes", "credentials", "pods"];
/// This step has a cluster with regions.
const MIRRORS: &str = "mirrors";

pub(super) fn run(context: &Context) -> Result<Outcome> {
    if !rustix::process::geteuid().is_root() || !shell::has_program("micromamba") {
        return Ok(Outcome::Skipped("needs root, and micromamba to install gRPC and Helm".into()));
    }
    let is_wanted = context.step_filter(&[&STEPS[..], &[MIRRORS]].concat())?;
    if is_wanted(MIRRORS) {
        let regions = Proxied::start(&context.options_for(1), Duration::from_millis(10))?;
        run_step(context, MIRRORS, &regions.cluster, &regions.mount_point(HOME))?;
    }
    let cluster = context.cluster()?;
    for step in STEPS.into_iter().filter(|it| is_wanted(it)) {
        run_step(context, step, &cluster, cluster.mount_point())?;
    }
    shell::stdout(&mut cluster.mooseng(&["fsck"])).map(|_| Outcome::Passed)
}

fn run_step(context: &Context, step: &str, cluster: &Cluster, mount: &Path) -> Result<()> {
    let (seed, rounds) = (context.seed(), context.rounds.unwrap_or(context.scale(60, 600)));
    println!("csi: {step}, seed {seed}");
    let mut script = python(&context.root, "csi", &CSI_TOOLS, &format!("csi/check_{step}.py"))?;
    let directory = context.scratch.join(step);
    std::fs::create_dir_all(&directory)?;
    if step == "chart" {
        script.env("IMAGE", image(context, &context.binary, &directory)?);
    }
    script.current_dir(directory).env("ROOT", &context.root).env("MOOSENG", &context.binary);
    script.env("MOOSENG_DATA", cluster.data()).env("MOUNT", mount);
    script.env("SEED", seed.to_string()).env("ROUNDS", rounds.to_string());
    shell::visible(&mut script, minutes(context.scale(20, 60)))
}

/// Builds the image of a binary.
pub(super) fn image(context: &Context, binary: &Path, output: &Path) -> Result<PathBuf> {
    Dist::new(&context.root, binary, output, Compression::Least)?.image()
}
