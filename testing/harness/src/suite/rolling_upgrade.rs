//! A cluster that runs the binary of an earlier release is upgraded under load, one daemon at a time.
//!
//! The suite may have to build that binary, so it runs only with `--full` or when it is named.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::load::Load;
use super::{Context, Outcome, release_data, upgrade};
use crate::chunks::Chunks;
use crate::cluster::{Cluster, Options};
use crate::extra_mount::ExtraMount;
use crate::random::Random;
use crate::{fixture, release, shell, wait};

const LIMIT: Duration = Duration::from_secs(120);
/// Operations that each mix of releases has to serve.
const OPERATIONS_PER_STEP: u64 = 150;
const SECOND_MOUNT: &str = "mount-b";

pub(super) fn run(context: &Context) -> Result<Outcome> {
    let is_selected = context.step_filter(&release::ROLLING)?;
    for (number, commit) in (0..).zip(release::ROLLING).filter(|(_, commit)| is_selected(commit)) {
        let binary = release::binary(&context.root, commit)?;
        let mut cluster = Cluster::start(&Options { binary, ..context.options_for(number) })?;
        let upgraded = upgrade_all(context, &mut cluster);
        upgraded.with_context(|| format!("from {commit}\n{}", cluster.log_tails()))?;
        cluster.stop()?;
    }
    Ok(Outcome::Passed)
}

fn upgrade_all(context: &Context, cluster: &mut Cluster) -> Result<()> {
    let mut second = ExtraMount::start(cluster, SECOND_MOUNT, "")?;
    let points = [cluster.mount_point().to_owned(), second.point().to_owned()];
    fixture::populate(&points[0].join("before"))?;
    let before = fixture::listing(&points[1].join("before"))?;
    let seed = context.seed();
    println!("rolling_upgrade: seed {seed}");
    let mut random = Random::seeded(seed);
    upgrade::wait_until_servers_registered(cluster)?;
    let directories = (0..4).map(|thread| points[thread % 2].join(format!("load-{thread}")));
    let mut load = Load::start(context, directories.collect::<Vec<PathBuf>>(), &mut random)?;
    serve(&mut load)?;

    cluster.use_binary(&context.binary);
    let mut left: Vec<String> =
        upgrade::servers().chain(["mount", SECOND_MOUNT].map(str::to_owned)).collect();
    while !left.is_empty() {
        let name = left.swap_remove(random.index(left.len()));
        load.reset_stall();
        match name.as_str() {
            "mount" => load.without(&points[0], || cluster.remount())?,
            SECOND_MOUNT => {
                second = load.without(&points[1], || {
                    second.stop()?;
                    ExtraMount::start(cluster, SECOND_MOUNT, "")
                })?;
            }
            server => {
                cluster.replace(server, |_| Ok(()))?;
                upgrade::wait_until_servers_registered(cluster)?;
                wait::until(LIMIT, "all chunks to meet their goal", || {
                    Ok(Chunks::query(cluster).is_ok_and(|chunks| chunks.undergoal() == Some(0)))
                })?;
            }
        }
        serve(&mut load).with_context(|| format!("after the upgrade of {name}"))?;
        println!("rolling_upgrade: {name}: longest operation {} ms", load.stall().as_millis());
    }
    for (name, pid) in cluster.pids() {
        let program = std::fs::read_link(format!("/proc/{pid}/exe"))?;
        ensure!(program == context.binary.canonicalize()?, "{name} still runs the old release");
    }
    release_data::raise_level(cluster)?;
    serve(&mut load)?;
    upgrade::audit(cluster, load, &points)?;
    ensure!(fixture::listing(&points[0].join("before"))? == before, "files of the old release have changed");
    shell::stdout(&mut cluster.mooseng(&["fsck"]))?;
    second.stop()?;
    cluster.stop_one("mount")
}

fn serve(load: &mut Load) -> Result<()> {
    let wanted = load.acknowledged() + OPERATIONS_PER_STEP;
    wait::until(LIMIT, "the load to make progress", || {
        load.check()?;
        Ok(load.acknowledged() >= wanted)
    })
}
