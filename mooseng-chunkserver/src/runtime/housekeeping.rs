//! Runs periodic tasks every second: probing disks and their free space, purging the quarantine, scrubbing, compacting
//! containers, marking idle copies clean, balancing disks, closing idle connections and releasing memory. Anything that
//! may block on a disk runs on that disk's threads.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::copy_events::CopyEvents;
use crate::runtime::connection::Service;
use crate::runtime::connection_table::Connections;
use crate::store::DiskBalancer;

/// Time between two rounds.
const ROUND: Duration = Duration::from_secs(1);
/// Rounds between checks whether a disk's catalogue needs rewriting.
const ROUNDS_PER_CATALOGUE: u64 = 600;
/// Changed chunk ranges that trigger the rewrite.
const RANGES_CHANGED_MIN: usize = 8;
/// A copy is marked clean after this long without a write.
const IDLE: Duration = Duration::from_secs(10);
/// The same while more copies are open than the descriptor limit allows: only a clean copy can be closed.
const IDLE_UNDER_PRESSURE: Duration = Duration::from_millis(100);

/// Tasks in progress on a disk, so that a hung disk gets no duplicates.
#[derive(Debug, Default)]
struct RunningTasks {
    probing: Arc<AtomicBool>,
    purging: Arc<AtomicBool>,
    compacting: Arc<AtomicBool>,
}

/// Runs housekeeping until shutdown.
pub(crate) fn run_housekeeping(service: &Arc<Service>, connections: &Connections, events: &CopyEvents) {
    let mut running = Vec::new();
    let mut balance = DiskBalancer::default();
    // After an unclean shutdown the catalogue may be missing. The count starts so that the first check comes after 30
    // rounds: soon, but not during startup.
    for round in (ROUNDS_PER_CATALOGUE - 30).. {
        if events.stopping() {
            return;
        }
        running.resize_with(service.store.disks().len(), RunningTasks::default);
        for (number, running) in running.iter().enumerate() {
            probe_and_purge(service, number, running);
            start_compaction(service, number, &running.compacting);
            // Until a leader has sent its time, the clock may be wrong. A scrub pass with a wrong date would hide an
            // overdue one.
            if service.cluster_clock.has_leader_replied() {
                start_scrubber(service, number);
            }
            if round % ROUNDS_PER_CATALOGUE == 0 {
                queue_catalogue_rewrite(service, number);
            }
        }
        let disks = service.store.disks().iter().zip(service.pools.iter());
        for (replies, (disk, pool)) in service.replies.iter().zip(disks) {
            replies.watch(disk, pool);
        }
        clean_idle(service);
        connections.expire(service.clock.monotonic());
        service.store.report_failed_disks();
        // A setting of 0 turns balancing off.
        let percent = service.balance_percent.load(Ordering::Relaxed);
        balance.step(&service.store, service.clock.monotonic(), (percent > 0).then_some(percent));
        service.copier.trim(service.clock.monotonic());
        for pool in service.pools.iter() {
            pool.trim_buffers();
        }
        events.wait_for_stop(ROUND);
    }
}

/// Probes a disk and purges its expired files, or tends it if it is out of service.
fn probe_and_purge(service: &Arc<Service>, number: usize, running: &RunningTasks) {
    let Some(disk) = service.store.disks().get(number) else {
        return;
    };
    let Some(pool) = service.pools.get(number) else {
        return;
    };
    if !disk.failed() {
        disk.tick(service.clock.monotonic(), pool.requests());
    }
    // Each `swap` claims its task, and returns `true` if the task is still running from an earlier round.
    if !disk.failed() && !running.probing.swap(true, Ordering::AcqRel) {
        let disk = Arc::clone(disk);
        let done = Arc::clone(&running.probing);
        let clock = Arc::clone(&service.clock);
        let probe = move || {
            disk.probe();
            disk.probe_latency(|| clock.monotonic());
            done.store(false, Ordering::Release);
        };
        if pool.try_submit(None, probe).is_err() {
            running.probing.store(false, Ordering::Release);
        }
    }
    if !running.purging.swap(true, Ordering::AcqRel) {
        let disk = Arc::clone(disk);
        let done = Arc::clone(&running.purging);
        let for_job = Arc::clone(service);
        let now = service.now();
        let deletion_time = service.cluster_clock.deletion_time(&*service.clock);
        let purge = move || {
            for_job.store.expire_deliveries(now.mono, &disk);
            if disk.failed() {
                for_job.disk_changes().check_offline_disk(&disk);
            } else {
                // Without a trusted time, 0 lets nothing expire. Copies are then purged only for lack of space.
                disk.space().purge_quarantine(deletion_time.map_or(0, |time| disk.expiry_time(time)));
            }
            done.store(false, Ordering::Release);
        };
        if pool.submit_background(purge).is_err() {
            running.purging.store(false, Ordering::Release);
        }
    }
}

/// Starts compacting a disk's containers on its threads unless already running.
fn start_compaction(service: &Arc<Service>, number: usize, running: &Arc<AtomicBool>) {
    let Some(pool) = service.pools.get(number) else { return };
    let was_running = running.swap(true, Ordering::AcqRel);
    if was_running {
        return;
    }
    let for_job = Arc::clone(service);
    let done = Arc::clone(running);
    if pool.submit_background(move || compaction_step(&for_job, number, &done)).is_err() {
        running.store(false, Ordering::Release);
    }
}

/// Does one step of compaction and queues the next behind other waiting work.
fn compaction_step(service: &Arc<Service>, number: usize, running: &Arc<AtomicBool>) {
    let Some(disk) = service.store.disks().get(number) else {
        return;
    };
    let Some(pool) = service.pools.get(number) else {
        return;
    };
    let more = service.store.compact(disk, service.clock.monotonic());
    let for_job = Arc::clone(service);
    let done = Arc::clone(running);
    if !more || pool.continue_background(move || compaction_step(&for_job, number, &done)).is_err() {
        running.store(false, Ordering::Release);
    }
}

/// Queues a rewrite of a disk's catalogue if enough has changed.
fn queue_catalogue_rewrite(service: &Arc<Service>, number: usize) {
    let Some(disk) = service.store.disks().get(number) else {
        return;
    };
    let Some(pool) = service.pools.get(number) else {
        return;
    };
    let for_job = Arc::clone(service);
    let disk = Arc::clone(disk);
    let list = move || for_job.store.renew_catalogue(&disk, RANGES_CHANGED_MIN);
    if pool.submit_background(list).is_err() {
        tracing::debug!("disk is busy; postponed the catalogue rewrite");
    }
}

/// Starts verification and scrubbing on a disk's threads unless already running.
pub(crate) fn start_scrubber(service: &Arc<Service>, number: usize) {
    let Some(scrubber) = service.scrubbers.get(number) else {
        return;
    };
    let Some(pool) = service.pools.get(number) else {
        return;
    };
    if !scrubber.try_claim() {
        return;
    }
    let for_job = Arc::clone(service);
    if pool.submit_background(move || scrub_step(&for_job, number)).is_err() {
        scrubber.release();
    }
}

/// Verifies one piece and queues the next behind other waiting work.
fn scrub_step(service: &Arc<Service>, number: usize) {
    let Some(scrubber) = service.scrubbers.get(number) else {
        return;
    };
    let Some(pool) = service.pools.get(number) else {
        return;
    };
    let more = scrubber.step(&service.store, &service.events, service.now());
    let for_job = Arc::clone(service);
    if !more || pool.continue_background(move || scrub_step(&for_job, number)).is_err() {
        scrubber.release();
    }
}

fn clean_idle(service: &Arc<Service>) {
    let is_within_limit = service.store.trim_open_copies();
    let idle = if is_within_limit { IDLE } else { IDLE_UNDER_PRESSURE };
    for chunk in service.store.idle_chunks(service.clock.monotonic(), idle) {
        let Some(pool) = service.pool(&chunk) else { continue };
        let id = chunk.id();
        let clock = Arc::clone(&service.clock);
        let clean = move || {
            if let Err(error) = chunk.clean_if_idle(clock.monotonic(), idle) {
                tracing::warn!(%error, "failed to mark a copy clean; it stays dirty");
            }
        };
        if pool.try_submit(Some(id), clean).is_err() {
            tracing::debug!(copy = %id, "disk is busy; the next round marks the idle copy clean");
        }
    }
}
