//! Runs periodic tasks every second: probing disks and their free space, purging the quarantine, scrubbing, marking
//! idle copies clean, balancing disks, closing idle connections and releasing memory. Anything that may block on a disk
//! runs on that disk's threads.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::connection::Service;
use crate::connections::Connections;
use crate::copy_events::CopyEvents;
use crate::store::Balance;

/// Time between two rounds.
const ROUND: Duration = Duration::from_secs(1);
/// Rounds between checks whether a disk's catalogue needs rewriting.
const ROUNDS_PER_LIST: u64 = 600;
/// Changed chunk ranges that trigger the rewrite.
const RANGES_CHANGED_MIN: usize = 8;
/// A copy is marked clean after this long without a write.
const IDLE: Duration = Duration::from_secs(10);
/// The same while more copies are open than the descriptor limit allows: only a clean copy can be closed.
const IDLE_UNDER_PRESSURE: Duration = Duration::from_millis(100);

/// Tasks in progress on a disk, so that a hung disk gets no duplicates.
#[derive(Debug, Default)]
struct Going {
    looking: Arc<AtomicBool>,
    tidying: Arc<AtomicBool>,
}

/// Runs housekeeping until shutdown.
pub(crate) fn keep_house(service: &Arc<Service>, connections: &Connections, events: &CopyEvents) {
    let going: Vec<Going> = service.pools.iter().map(|_| Going::default()).collect();
    let mut balance = Balance::default();
    // After an unclean shutdown the catalogue may be missing. Write it soon, but not during startup.
    for round in (ROUNDS_PER_LIST - 30).. {
        if events.stopping() {
            return;
        }
        for (number, going) in going.iter().enumerate() {
            look_after(service, number, going);
            keep_on(service, number);
            if round % ROUNDS_PER_LIST == 0 {
                list_anew(service, number);
            }
        }
        clean_idle(service);
        connections.expire(service.clock.monotonic());
        service.store.report_failed_disks();
        let percent = service.balance_percent.load(Ordering::Relaxed);
        balance.step(&service.store, service.clock.monotonic(), (percent > 0).then_some(percent));
        for pool in &service.pools {
            pool.write_buffers.trim();
            pool.read_buffers.trim();
        }
        events.wait_for_stop(ROUND);
    }
}

/// Probes a disk and purges its expired files.
fn look_after(service: &Arc<Service>, number: usize, going: &Going) {
    let (Some(disk), Some(pool)) = (service.store.disks().get(number), service.pools.get(number)) else {
        return;
    };
    if !disk.failed() && !going.looking.swap(true, Ordering::AcqRel) {
        let (disk, done) = (Arc::clone(disk), Arc::clone(&going.looking));
        let look = move || {
            disk.look();
            done.store(false, Ordering::Release);
        };
        if pool.try_submit(None, look).is_err() {
            going.looking.store(false, Ordering::Release);
        }
    }
    if !going.tidying.swap(true, Ordering::AcqRel) {
        let (disk, done) = (Arc::clone(disk), Arc::clone(&going.tidying));
        let (store, now) = (Arc::clone(&service.store), service.now());
        let tidy = move || {
            store.expire_arrivals(now.mono, &disk);
            if !disk.failed() {
                disk.tidy_quarantine(now.unix_s);
            }
            done.store(false, Ordering::Release);
        };
        if pool.submit_background(tidy).is_err() {
            going.tidying.store(false, Ordering::Release);
        }
    }
}

/// Queues a rewrite of a disk's catalogue if enough has changed.
fn list_anew(service: &Arc<Service>, number: usize) {
    let (Some(disk), Some(pool)) = (service.store.disks().get(number), service.pools.get(number)) else {
        return;
    };
    let (for_job, disk) = (Arc::clone(service), Arc::clone(disk));
    let list = move || for_job.store.renew_catalogue(&disk, RANGES_CHANGED_MIN);
    if pool.submit_background(list).is_err() {
        tracing::debug!("a disk is busy: its copies are listed later");
    }
}

/// Starts verification and scrubbing on a disk's threads unless already running.
pub(crate) fn keep_on(service: &Arc<Service>, number: usize) {
    let (Some(keeper), Some(pool)) = (service.keepers.get(number), service.pools.get(number)) else { return };
    if !keeper.begin() {
        return;
    }
    let for_job = Arc::clone(service);
    if pool.submit_background(move || check_piece(&for_job, number)).is_err() {
        keeper.rest();
    }
}

/// Verifies one piece and queues the next behind other waiting work.
fn check_piece(service: &Arc<Service>, number: usize) {
    let (Some(keeper), Some(pool)) = (service.keepers.get(number), service.pools.get(number)) else { return };
    let more = keeper.step(&service.store, &service.events, service.now());
    let for_job = Arc::clone(service);
    if !more || pool.continue_background(move || check_piece(&for_job, number)).is_err() {
        keeper.rest();
    }
}

fn clean_idle(service: &Arc<Service>) {
    let idle = if service.store.trim_open_copies() { IDLE } else { IDLE_UNDER_PRESSURE };
    for chunk in service.store.idle_chunks(service.clock.monotonic(), idle) {
        let Some(pool) = service.pool(&chunk) else { continue };
        let (id, clock) = (chunk.id(), Arc::clone(&service.clock));
        let clean = move || {
            if let Err(error) = chunk.clean_if_idle(clock.monotonic(), idle) {
                tracing::warn!(%error, "copy not made clean");
            }
        };
        if pool.try_submit(Some(id), clean).is_err() {
            tracing::debug!(copy = %id, "disk is busy: the next round finds the idle copy again");
        }
    }
}
