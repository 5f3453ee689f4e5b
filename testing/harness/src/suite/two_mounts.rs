//! Checks close-to-open consistency between two mounts of one cluster.
//!
//! Seeded operations run sequentially against an in-memory model, so each has one correct result. Concurrent loads run
//! first: writers and readers of neighbouring blocks on one mount, appends through both, stores through mappings of
//! closed files, and files changed or replaced while the other mount has them cached or open.

mod access;
mod concurrent;
mod content;
mod direct_io;
mod driver;
mod epochs;
mod exclusive;
mod first_write;
mod followed;
mod idle;
mod kernel_cache;
mod length;
mod listings;
mod model;
mod narrow;
mod open_files;
mod own_listings;
mod races;
mod removed;
mod reopened;
mod replaced;
mod set_id;
mod stalled;
mod storm;
mod turns;
mod write_back;

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use self::driver::Driver;
use super::shared::{KernelLeases, Shared};
use super::{Context, Outcome, erasure_coding};
use crate::chunks::Chunks;
use crate::cluster::{Cluster, Options};
use crate::extra_mount::{ExtraMount, NO_KERNEL_LEASES};
use crate::{emulation, shell, wait};

/// Sequential operations per round.
const OPERATIONS: u32 = 1000;
/// Concurrent operations on shared objects per round.
const SHARED_OPERATIONS: usize = 4000;
/// Deadline for idle content to be encoded.
const ENCODE_LIMIT: Duration = Duration::from_secs(180);
/// Settings for mounts that cache entries without a read lease for one second.
const CACHE_TIMEOUTS: &str = "attr_timeout_ms = 1000\nentry_timeout_ms = 1000";

pub(super) fn rounds(context: &Context) -> u32 {
    context.rounds.unwrap_or(context.scale(1, 2))
}

pub(super) fn run(context: &Context) -> Result<Outcome> {
    let seed = context.seed();
    println!("two_mounts: seed {seed}");
    // Replication among the masters would take most of an emulated machine.
    let masters = if emulation::is_inside() { 1 } else { 3 };
    let cluster = Cluster::start(&Options { masters, chunkservers: 6, ..context.options() })?;
    let a = ExtraMount::start(&cluster, "mount-a", "")?;
    let b = ExtraMount::start(&cluster, "mount-b", "")?;
    let points = [a.point(), b.point()];
    let mut failed = Vec::new();
    let cases: [(&str, &dyn Fn() -> Result<()>); _] = [
        ("write-back", &|| write_back_variants(context, &cluster)),
        ("linearizable", &|| linearizable(points, rounds(context), seed)),
        ("first write", &|| first_write::first_write(points, rounds(context))),
        ("blocks", &|| concurrent::blocks(points, rounds(context))),
        ("appends", &|| concurrent::appends(points, rounds(context))),
        ("followed", &|| followed::followed(points, rounds(context))),
        ("direct", &|| direct_io::after_growth(&cluster, points)),
        ("mapped", &|| concurrent::mapped(points, rounds(context))),
        ("open files", &|| open_files::polled(&cluster, points)),
        ("frozen reader", &|| open_files::frozen(&a, &b)),
        ("idle reader", &|| idle::opened_after_a_pause(&cluster, points[0])),
        ("kernel cache", &|| kernel_cache::kernel_cache(&a, &b)),
        ("removed", &|| removed::removed(&cluster, points)),
        ("contested", &|| replaced::contested(points)),
        ("races", &|| races::races(points)),
        ("access", &|| access::changed_with_content(points)),
        ("set-ID", &|| set_id::cleared_after_chmod(&cluster, points)),
        ("length", &|| length::extended(points, false)),
        ("gap", &|| length::written_past_an_append(points)),
        ("dirty gap", &|| length::extended_under_a_dirty_page(points)),
        ("turns", &|| turns::beside_bystanders(points, rounds(context), seed)),
        ("dirty page", &|| turns::truncated_under_dirty_page(points)),
        ("new end", &|| turns::written_at_the_new_end(points, rounds(context), seed)),
        ("storm", &|| storm::storm(&cluster, points)),
        ("negative entries", &|| storm::negative_entries(points)),
        ("listings", &|| listings::listed(points, rounds(context), seed)),
        ("long listings", &|| listings::long(points)),
        ("32 bits", &|| narrow::fits_32_bits(points)),
        ("epochs", &|| epochs::second_pass(&cluster, points[0], context.scale(100, 70_000))),
        ("own listings", &|| own_listings::run(&cluster, seed)),
        ("reopened", &|| with_cache_timeouts(&cluster, rounds(context))),
        ("no kernel leases", &|| without_kernel_leases(&cluster)),
        ("capabilities", &|| open_files::capabilities(points)),
        ("exclusive", &|| exclusive::exclusive(&cluster, points[0])),
        ("sequential", &|| sequential(context, &cluster, points, seed)),
    ];
    let names = cases.map(|(name, _)| name);
    let is_selected = context.step_filter(&names)?;
    // Each case covers something different, so all run even after a failure.
    for (name, case) in cases.into_iter().filter(|(name, _)| is_selected(name)) {
        wait::check_interrupt()?;
        let start = Instant::now();
        if let Err(error) = case() {
            println!("two_mounts: {name}: FAILED: {error:#}");
            failed.push(name);
        }
        println!("two_mounts: {name}: {} s", start.elapsed().as_secs());
    }
    ensure!(failed.is_empty(), "seed {seed}: failed: {}", failed.join(", "));
    a.stop()?;
    b.stop()?;
    shell::stdout(&mut cluster.mooseng(&["fsck"])).context("final fsck")?;
    Ok(Outcome::Passed)
}

/// Checks delayed write-back with the default kernel leases and, with `--full`, also without them.
fn write_back_variants(context: &Context, cluster: &Cluster) -> Result<()> {
    let variants: &[KernelLeases] =
        context.scale(&[KernelLeases::On], &[KernelLeases::On, KernelLeases::Off]);
    variants.iter().try_for_each(|leases| write_back::write_back(cluster, rounds(context), *leases))
}

/// Checks that concurrent operations of two default mounts are linearizable, up to the documented kernel lag.
fn linearizable(points: [&Path; 2], rounds: u32, seed: u64) -> Result<()> {
    let mut shared = Shared::new(seed);
    points.iter().try_for_each(|point| shared.join(point, "linearizable", KernelLeases::On))?;
    for round in 1..=rounds as usize {
        shared.wait_for_operations(round * SHARED_OPERATIONS)?;
    }
    println!("two_mounts: linearizable: {} operations with kernel leases", shared.stop()?);
    Ok(())
}

/// Runs on mounts that also cache names without a read lease, so that no request precedes an open.
fn with_cache_timeouts(cluster: &Cluster, rounds: u32) -> Result<()> {
    let a = ExtraMount::start(cluster, "mount-c", CACHE_TIMEOUTS)?;
    let b = ExtraMount::start(cluster, "mount-d", CACHE_TIMEOUTS)?;
    length::extended([a.point(), b.point()], true)?;
    reopened::reopened([a.point(), b.point()], rounds)?;
    replaced::replaced([a.point(), b.point()], rounds)?;
    replaced::contested([a.point(), b.point()])?;
    stalled::stalled_calls(cluster, [&a, &b], "mount-d")?;
    a.stop()?;
    b.stop()
}

/// Runs on mounts without kernel caching.
fn without_kernel_leases(cluster: &Cluster) -> Result<()> {
    let a = ExtraMount::start(cluster, "mount-g", NO_KERNEL_LEASES)?;
    let b = ExtraMount::start(cluster, "mount-h", NO_KERNEL_LEASES)?;
    replaced::contested([a.point(), b.point()])?;
    a.stop()?;
    b.stop()
}

/// Runs the sequential operations. Briefly idle files are erasure-coded meanwhile, and decoded when written.
fn sequential(context: &Context, cluster: &Cluster, points: [&Path; 2], seed: u64) -> Result<()> {
    erasure_coding::enable_erasure_coding(cluster, cluster.mount_point())?;
    let log = context.scratch.join("operations.log");
    let mut driver = Driver::new(points, &log, seed)?;
    let operations = OPERATIONS.saturating_mul(rounds(context));
    for number in 1..=operations {
        wait::check_interrupt()?;
        if number == operations / 2 {
            wait::until(ENCODE_LIMIT, "files to be encoded", || Ok(Chunks::query(cluster)?.wanted(6) > 0))?;
        }
        driver.step().map_err(|error| {
            error.context(format!("operation {number}, seed {seed}:\n{}", driver.history()))
        })?;
    }
    driver.check_everything().with_context(|| format!("at the end, seed {seed}"))?;
    println!("two_mounts: sequential: {operations} operations, all matching the model");
    Ok(())
}
