//! Checks `flock`, POSIX and open file description locks between real processes on several mounts.

mod admin;
pub(crate) mod agent;
mod calls;
mod counter;
mod fencing;
pub(crate) mod holders;
mod model;
pub(super) mod process;
mod sqlite;

use anyhow::{Context as _, Result, anyhow};

use super::{Context, Outcome};
use crate::cluster::Cluster;
use crate::extra_mount::{EXCLUSIVE, ExtraMount, NO_KERNEL_LEASES};
use crate::shell;

/// Rounds of three faults each under SQLite.
pub(super) fn rounds(context: &Context) -> u32 {
    context.rounds.unwrap_or(context.scale(1, 6))
}

pub(super) fn run(context: &Context) -> Result<Outcome> {
    let seed = context.seed();
    println!("locks: seed {seed}");
    let mut cluster = context.cluster()?;
    // The fencing case mostly waits for a session to time out.
    let (fenced, rest) = std::thread::scope(|scope| {
        let fenced = scope.spawn(|| fencing::run(&cluster));
        let rest = without_faults(context, &cluster, seed);
        (fenced.join().map_err(|_| anyhow!("the fencing case panicked")), rest)
    });
    rest.and(fenced?).with_context(|| format!("seed {seed}\n{}", cluster.log_tails()))?;
    let has_sqlite = shell::has_program("sqlite3");
    if has_sqlite {
        sqlite::run(&mut cluster, rounds(context), seed)
            .with_context(|| format!("SQLite\n{}", cluster.log_tails()))?;
    }
    shell::stdout(&mut cluster.mooseng(&["fsck"])).context("final fsck")?;
    cluster.stop()?;
    Ok(if has_sqlite { Outcome::Passed } else { Outcome::Skipped("the rest passed; install sqlite3".into()) })
}

fn without_faults(context: &Context, cluster: &Cluster, seed: u64) -> Result<()> {
    let second = ExtraMount::start(cluster, "mount-b", "")?;
    let third = ExtraMount::start(cluster, "mount-c", NO_KERNEL_LEASES)?;
    let mounts = [cluster.mount_point(), second.point(), third.point()];
    calls::run(cluster, mounts[0], mounts[1])?;
    admin::run(cluster, mounts[0], mounts[1]).context("administration")?;
    counter::run(&mounts, context.scale(8, 200)).context("counter")?;
    for (mounts, steps) in
        [(&mounts[..1], context.scale(400, 10_000)), (&mounts[..], context.scale(200, 4000))]
    {
        let compared = model::run(mounts, &context.scratch, seed, steps);
        compared.with_context(|| format!("model on {} mounts", mounts.len()))?;
    }
    let exclusive = ExtraMount::start(cluster, "mount-exclusive", EXCLUSIVE)?;
    calls::publishes(exclusive.point(), mounts[0], "exclusive").context("exclusive mount")?;
    [second, third, exclusive].into_iter().try_for_each(ExtraMount::stop)
}
