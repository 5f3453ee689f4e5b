//! Checks close-to-open consistency between two mounts of one cluster.
//!
//! Seeded operations run sequentially against an in-memory model, so each has one correct result. Concurrent loads run
//! first: writers and readers of neighbouring blocks on one mount, appends through both, stores through mappings of
//! closed files, and files changed or replaced while the other mount has them cached or open.

mod closed;
mod content;
mod exclusive;
mod first;
mod listed;
mod model;
mod player;
mod polled;
mod reopened;
mod replaced;
mod shown;
mod storm;
mod together;

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use self::player::Player;
use super::{Context, Outcome, parts};
use crate::chunks::Chunks;
use crate::cluster::{Cluster, Options};
use crate::extra_mount::{EXACT, ExtraMount};
use crate::{shell, wait};

/// Sequential operations per round.
const OPERATIONS: u32 = 1000;
/// Deadline for idle content to be encoded.
const PARTS_LIMIT: Duration = Duration::from_secs(180);
/// Settings for mounts that cache entries without a read lease for one second.
const BELIEVING: &str = "attr_timeout_ms = 1000\nentry_timeout_ms = 1000";

pub(super) fn rounds(context: &Context) -> u32 {
    context.rounds.unwrap_or(1)
}

pub(super) fn run(context: &Context) -> Result<Outcome> {
    let seed = context.seed();
    println!("two_mounts: seed {seed}");
    let cluster = Cluster::start(&Options { chunkservers: 6, ..context.options() })?;
    let a = ExtraMount::start(&cluster, "mount-a", "")?;
    let b = ExtraMount::start(&cluster, "mount-b", "")?;
    let points = [a.point(), b.point()];
    let mut wrong = Vec::new();
    let parts: [(&str, &dyn Fn() -> Result<()>); 18] = [
        ("closed", &|| closed::closed(&cluster, rounds(context))),
        ("first", &|| first::first(points, rounds(context))),
        ("blocks", &|| together::blocks(points, rounds(context))),
        ("appends", &|| together::appends(points, rounds(context))),
        ("mapped", &|| together::mapped(points, rounds(context))),
        ("polled", &|| polled::polled(&cluster, points)),
        ("frozen reader", &|| polled::frozen(&a, &b)),
        ("shown", &|| shown::shown(&a, &b)),
        ("contested", &|| replaced::contested(points)),
        ("storm", &|| storm::storm(points)),
        ("awaited", &|| storm::awaited(points)),
        ("listed", &|| listed::listed(points, rounds(context), seed)),
        ("long lists", &|| listed::long(points)),
        ("reopened", &|| on_believing_mounts(&cluster, rounds(context))),
        ("exact", &|| on_exact_mounts(&cluster)),
        ("capable", &|| polled::capable(points)),
        ("exclusive", &|| exclusive::exclusive(&cluster, points[0])),
        ("in turn", &|| in_turn(context, &cluster, points, seed)),
    ];
    // Each case covers something different, so all run even after a failure.
    for (name, part) in parts {
        wait::check_interrupt()?;
        if let Err(error) = part() {
            println!("two_mounts: {name}: FAILED: {error:#}");
            wrong.push(name);
        }
    }
    ensure!(wrong.is_empty(), "seed {seed}: failed: {}", wrong.join(", "));
    a.stop()?;
    b.stop()?;
    shell::stdout(&mut cluster.mooseng(&["fsck"])).context("after all")?;
    Ok(Outcome::Passed)
}

/// Runs on mounts that also cache names without a read lease, so that no request precedes an open.
fn on_believing_mounts(cluster: &Cluster, rounds: u32) -> Result<()> {
    let a = ExtraMount::start(cluster, "mount-c", BELIEVING)?;
    let b = ExtraMount::start(cluster, "mount-d", BELIEVING)?;
    reopened::reopened([a.point(), b.point()], rounds)?;
    replaced::replaced([a.point(), b.point()], rounds)?;
    replaced::contested([a.point(), b.point()])?;
    a.stop()?;
    b.stop()
}

/// Runs on mounts without kernel caching.
fn on_exact_mounts(cluster: &Cluster) -> Result<()> {
    let a = ExtraMount::start(cluster, "mount-g", EXACT)?;
    let b = ExtraMount::start(cluster, "mount-h", EXACT)?;
    replaced::contested([a.point(), b.point()])?;
    a.stop()?;
    b.stop()
}

/// Runs the sequential operations. Briefly idle files are erasure-coded meanwhile, and decoded when written.
fn in_turn(context: &Context, cluster: &Cluster, points: [&Path; 2], seed: u64) -> Result<()> {
    parts::keep_in_parts(cluster, cluster.mount_point())?;
    let log = context.scratch.join("operations.log");
    let mut player = Player::new(points, &log, seed)?;
    let operations = OPERATIONS.saturating_mul(rounds(context));
    for number in 1..=operations {
        wait::check_interrupt()?;
        if number == operations / 2 {
            wait::until(PARTS_LIMIT, "files to be in parts", || Ok(Chunks::ask(cluster)?.wanted(6) > 0))?;
        }
        player.step().map_err(|error| {
            error.context(format!("operation {number}, seed {seed}:\n{}", player.history()))
        })?;
    }
    player.check_everything().with_context(|| format!("at the end, seed {seed}"))?;
    println!("two_mounts: in turn: {operations} operations, all as the model has it");
    Ok(())
}
