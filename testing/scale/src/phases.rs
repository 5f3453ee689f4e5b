//! The phases that follow the population: the steady state, the faults, and the final check.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use mooseng_protocol::pb;
use mooseng_types::InodeId;

use crate::bench::Bench;
use crate::fleet::Fleet;
use crate::image::{DIRECTORY_FILES, Tree};
use crate::link::MASTERS;
use crate::observer::is_healthy;
use crate::options::Phase;
use crate::writer::Writer;
use crate::{client, tools, wait};

/// The files in one batch of the steady write load.
const LOAD_BATCH: u64 = 200;

/// Starts the populated cluster and its clients, and runs the chosen phases.
pub(crate) fn run(bench: &mut Bench<'_>, tree: Tree) -> Result<()> {
    bench.report.begin("start");
    let start = Instant::now();
    let time = bench.start(start)?;
    bench.report.time("servers_up_s", time);
    let (term, clients) = (bench.term()?, bench.options.clients);
    if let Some(name) = &bench.options.other_class {
        use_class(&bench.fleet, name, Instant::now() + bench.options.limit())?;
    }
    client::start_all(&bench.fleet, &Arc::new(tree), clients)?;
    let time =
        bench.until(start, |bench| bench.fleet.counters.clients_started.get() == u64::from(clients))?;
    bench.report.time("clients_up_s", time);
    bench.await_health(start)?;
    bench.report_elections(term, 0)?;

    type Body = fn(&mut Bench<'_>) -> Result<()>;
    let all: [(Phase, &str, u64, Body); 8] = [
        (Phase::Steady, "steady", 0, steady),
        (Phase::Contended, "contended", 0, contended),
        (Phase::Tools, "tools", 0, tools::run),
        (Phase::Backup, "backup", 0, tools::backup),
        (Phase::Failover, "failover", 1, failover),
        (Phase::Replace, "replace", 0, replace),
        (Phase::Cold, "cold", 1, cold),
        (Phase::Loss, "loss", 0, loss),
    ];
    for (phase, name, elections, body) in all {
        if bench.options.phases.contains(&phase) {
            bench.phase(name, elections, body)?;
        }
    }
    check(bench)
}

fn use_class(fleet: &Fleet, name: &str, deadline: Instant) -> Result<()> {
    let mut writer = Writer::new(fleet, "class", deadline);
    let inodes = vec![writer.make_directory(InodeId::ROOT.raw(), "class")?];
    let request = pb::SetClassRequest { name: name.into(), inodes, dry_run: false };
    writer.session.call(deadline, |_| request.clone()).context("set --other-class")?;
    Ok(writer.close()?)
}

fn steady(bench: &mut Bench<'_>) -> Result<()> {
    let length = Duration::from_secs(bench.options.steady_s);
    wait::until(Instant::now(), length, || bench.masters.check().map(|()| false)).map(drop)
}

fn contended(bench: &mut Bench<'_>) -> Result<()> {
    bench.fleet.is_contended.store(true, Relaxed);
    let outcome = steady(bench);
    bench.fleet.is_contended.store(false, Relaxed);
    outcome
}

fn failover(bench: &mut Bench<'_>) -> Result<()> {
    recover(bench, "failover", |bench| {
        // The leader may have changed since the phase began.
        bench.observer.health();
        bench.masters.kill(bench.observer.leader);
        Ok(())
    })
}

fn cold(bench: &mut Bench<'_>) -> Result<()> {
    recover(bench, "cold", |bench| {
        (0..MASTERS).for_each(|index| bench.masters.kill(index));
        bench.masters.start()
    })
}

/// Measures the time from `fault` until a client has written a file to newly chosen servers, and until the cluster is
/// healthy. Masters that the fault leaves dead start again after that write.
fn recover(bench: &mut Bench<'_>, name: &str, fault: fn(&mut Bench<'_>) -> Result<()>) -> Result<()> {
    let (fleet, limit) = (Arc::clone(&bench.fleet), bench.options.limit());
    let mut writer = Writer::new(&fleet, name, Instant::now() + limit);
    let prepared = writer.make_directory(InodeId::ROOT.raw(), name);
    let directory = match prepared.and_then(|directory| writer.write(directory, 0..1).map(|()| directory)) {
        Ok(directory) => directory,
        Err(error) => {
            bench.report.add("skipped", format!("no write succeeded before the fault: {error}"));
            return Ok(());
        }
    };
    writer.give_up_reservation();

    let start = Instant::now();
    fault(bench)?;
    writer.deadline = start + limit;
    let written = writer.write(directory, 1..2).map(|()| start.elapsed());
    bench.report.time("first_write_s", written.as_ref().ok().copied());
    if let Err(error) = written.and_then(|_| writer.close()) {
        bench.report.add("write_error", error.to_string());
    }
    bench.masters.start()?;
    bench.await_health(start)
}

fn replace(bench: &mut Bench<'_>) -> Result<()> {
    let (fleet, options, is_over) = (Arc::clone(&bench.fleet), bench.options, AtomicBool::new(false));
    let (follower, snapshots) = ((bench.observer.leader + 1) % MASTERS, bench.masters.snapshots());
    bench.masters.wipe(follower)?;
    let (start, created) = (Instant::now(), fleet.counters.created.get());
    bench.masters.start()?;
    let (time, load) = std::thread::scope(|scope| {
        let load = scope.spawn(|| write_steadily(&fleet, options.write_rate, options.limit(), &is_over));
        let time = bench.until(start, |bench| bench.observer.votes(follower));
        is_over.store(true, Relaxed);
        (time, load.join())
    });
    bench.report.time("votes_s", time?);
    bench.report.add("snapshots", bench.masters.snapshots() - snapshots);
    let written = fleet.counters.created.get() - created;
    bench.report.add("files_per_s", (written as f64 / start.elapsed().as_secs_f64()) as u64);
    if let Err(error) = load.map_err(|_| anyhow!("the writer panicked"))? {
        bench.report.add("write_error", format!("{error:#}"));
    }
    Ok(())
}

/// Writes up to `rate` files a second until `is_over`. Each batch may take `limit`.
fn write_steadily(fleet: &Fleet, rate: u64, limit: Duration, is_over: &AtomicBool) -> Result<()> {
    let start = Instant::now();
    let mut writer = Writer::new(fleet, "replace", start + limit);
    let parent = writer.make_directory(InodeId::ROOT.raw(), "replace")?;
    let (mut directory, mut written, batch) = (parent, 0, LOAD_BATCH.min(rate));
    while !is_over.load(Relaxed) {
        writer.deadline = Instant::now() + limit;
        if written % DIRECTORY_FILES < batch {
            directory = writer.make_directory(parent, &written.to_string())?;
        }
        writer.write(directory, written..written + batch)?;
        written += batch;
        writer.session.idle(start + Duration::from_secs_f64(written as f64 / rate as f64));
    }
    Ok(writer.close()?)
}

/// Loses the server with the most copies.
fn loss(bench: &mut Bench<'_>) -> Result<()> {
    let fleet = Arc::clone(&bench.fleet);
    let sized = fleet.servers.iter().map(|server| (server.store.lock().copies.count(), server));
    let (lost, server) = sized.max_by_key(|(copies, _)| *copies).context("there is no server")?;
    let (commands, copied) = (fleet.counters.copy_commands.get(), fleet.counters.copied.get());
    bench.report.add("copies_lost", lost);
    let start = Instant::now();
    server.is_lost.store(true, Relaxed);

    let first = bench.until(start, |_| fleet.counters.copy_commands.get() > commands)?;
    bench.report.time("first_copy_s", first);
    // Until the leader has noticed the loss, its health says nothing about it.
    let Some(first) = first else { return Ok(()) };
    let made = || fleet.counters.copied.get() - copied;
    let (mut seen, mut last_copy) = (0, first);
    let time = bench.until(start, |bench| {
        if made() > seen {
            (seen, last_copy) = (made(), start.elapsed());
        }
        bench.observer.health().is_some_and(|health| is_healthy(&health))
    })?;
    bench.report.time("healthy_s", time);
    // An unfinished repair counts up to the limit, so that a stall lowers the rate.
    let end = if made() < lost || made() > seen { start.elapsed() } else { last_copy };
    bench.report.add("copies_per_s", (made() as f64 / (end - first).as_secs_f64()) as u64);
    Ok(())
}

/// Compares the masters' chunk count with the acknowledged commits.
fn check(bench: &mut Bench<'_>) -> Result<()> {
    bench.report.begin("check");
    let chunks = bench.status()?.context("no leader answers")?.chunks;
    let counters = &bench.fleet.counters;
    let (created, uncertain) = (counters.created.get(), counters.uncertain.get());
    bench.report.add("chunks_created", created);
    bench.report.add("chunks_without_reply", uncertain);
    bench.report.add("chunks_on_masters", chunks);
    bench.report.add("copies_on_servers", bench.fleet.copies().iter().sum::<u64>());
    ensure!(
        (created..=created + uncertain).contains(&chunks),
        "the masters have {chunks} chunks, not {created}"
    );
    let ignored = counters.unknown_commands.get();
    ensure!(ignored == 0, "the synthetic chunkservers ignored {ignored} commands of unknown kinds");
    Ok(())
}
