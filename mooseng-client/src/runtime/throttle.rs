//! Makes programs' calls wait for the client's shares of rate limits (docs/design/rate-limits.md).
//!
//! Only a front end waits, before a call has taken any lock or lease. Everything else is at most charged, so write-back,
//! recalls and keep-alives never wait for a limit. The clients of all cells share one throttle.

mod reporter;
#[cfg(test)]
mod tests;

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mooseng_env::{Clock, Condvar};
use mooseng_protocol::rate_limit::{Resource, WHOLE_CLIENT};
use mooseng_protocol::schema::{ClientRates, RateReport};
use mooseng_types::{CellId, ExportId};
use parking_lot::{Mutex, MutexGuard};

use self::reporter::Reporter;
use super::scoped::with_value;
use crate::Result;
use crate::common::interrupt;
use crate::pure::rate_limit::Bucket;

/// How often a waiting call checks whether it must go on.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A shorter wait is left as a debt, because the sleep would take longer.
const WAIT_MIN: Duration = Duration::from_micros(100);

thread_local! {
    static PAYER: Cell<Payer> = const { Cell::new(Payer::Client) };
}

/// The limits towards which a thread's work counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Payer {
    /// Those of the client.
    Client,
    /// Those of a gateway, and of the export for which it works.
    Export(ExportId),
    /// None.
    Exempt,
}

impl Payer {
    pub(crate) fn run<T>(self, work: impl FnOnce() -> T) -> T {
        with_value(&PAYER, self, work)
    }
}

/// What a call does after it has waited for a while.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AfterWait {
    Wait,
    /// Something else depends on the call. It goes on, and its cost becomes a debt.
    Overtake,
}

/// One share, and the calls that wait for it.
#[derive(Debug)]
struct Lane {
    bucket: Bucket,
    /// In order of arrival. Each belongs to a blocked thread, which bounds their number.
    waiters: VecDeque<Arc<Condvar>>,
}

impl Lane {
    fn wake_first(&self) {
        if let Some(first) = self.waiters.front() {
            first.notify_one();
        }
    }

    fn leave(&mut self, waiter: &Arc<Condvar>) {
        if let Some(place) = self.waiters.iter().position(|other| Arc::ptr_eq(other, waiter)) {
            self.waiters.remove(place);
        }
        self.wake_first();
    }
}

/// An export or [`WHOLE_CLIENT`], and what is limited in it.
type LaneId = (u32, Resource);
type Lanes = BTreeMap<LaneId, Lane>;

#[derive(Debug)]
pub(crate) struct Throttle {
    /// Without a lane, a call costs one atomic load.
    has_lanes: AtomicBool,
    lanes: Mutex<Lanes>,
    reporter: Mutex<Reporter>,
    /// A mount or a `FileSystem` makes the calls wait, so that `Client` must not.
    has_front_end: AtomicBool,
    clock: Arc<dyn Clock>,
}

impl Throttle {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Arc<Self> {
        Arc::new(Self {
            has_lanes: AtomicBool::new(false),
            lanes: Mutex::default(),
            reporter: Mutex::default(),
            has_front_end: AtomicBool::new(false),
            clock,
        })
    }

    pub(crate) fn attach_front_end(&self) {
        self.has_front_end.store(true, Ordering::Relaxed);
    }

    pub(crate) fn has_front_end(&self) -> bool {
        self.has_front_end.load(Ordering::Relaxed)
    }

    pub(crate) fn is_limited(&self) -> bool {
        self.has_lanes.load(Ordering::Relaxed)
    }

    /// Returns the lanes through which this thread's calls may have to pass.
    fn lanes_of(&self, resource: Resource) -> impl Iterator<Item = LaneId> {
        let payer = if self.is_limited() { PAYER.get() } else { Payer::Exempt };
        let exports = match payer {
            Payer::Client => [None, Some(WHOLE_CLIENT)],
            Payer::Export(export) => [Some(export.raw()), Some(WHOLE_CLIENT)],
            Payer::Exempt => [None, None],
        };
        exports.into_iter().flatten().map(move |export| (export, resource))
    }

    fn each_lane(&self, resource: Resource, mut action: impl FnMut(&mut Lane, Duration)) {
        for id in self.lanes_of(resource) {
            if let Some(lane) = self.lanes.lock().get_mut(&id) {
                action(lane, self.clock.monotonic());
            }
        }
    }

    /// Returns the rate to which this thread's calls are limited.
    pub(crate) fn rate(&self, resource: Resource) -> Option<f64> {
        let mut lowest = f64::INFINITY;
        self.each_lane(resource, |lane, _| lowest = lowest.min(lane.bucket.rate()));
        lowest.is_finite().then_some(lowest)
    }

    /// Charges for work that does not wait.
    pub(crate) fn charge(&self, resource: Resource, cost: u64) {
        self.each_lane(resource, |lane, now| lane.bucket.charge(cost as f64, now));
    }

    /// Charges for a queued change. A program could otherwise queue a whole batch before it is slowed down.
    pub(crate) fn prepay_request(&self) {
        // A background thread sends the batch, and charges no export for it.
        Payer::Client.run(|| {
            self.each_lane(Resource::Requests, |lane, now| lane.bucket.prepay(1.0, now));
        });
    }

    /// Returns the part of a cost that a call has not used.
    pub(crate) fn refund(&self, resource: Resource, unused: u64) {
        if unused == 0 {
            return;
        }
        self.each_lane(resource, |lane, now| {
            lane.bucket.refund(unused as f64, now);
            lane.wake_first();
        });
    }

    /// Waits until a call may proceed, and charges its cost. Fails if the call is interrupted, or `patience` fails.
    pub(crate) fn wait(
        &self,
        resource: Resource,
        cost: u64,
        mut patience: impl FnMut() -> Result<AfterWait>,
    ) -> Result<()> {
        // A call's requests are charged when they are sent. It is taken to need one.
        let size = if resource == Resource::Requests { 1 } else { cost };
        for id in self.lanes_of(resource) {
            let mut lanes = self.lanes.lock();
            let waiter = Arc::new(Condvar::default());
            let Some(lane) = lanes.get_mut(&id) else { continue };
            lane.waiters.push_back(Arc::clone(&waiter));
            let outcome = self.await_turn(&mut lanes, id, &waiter, size, &mut patience);
            if let Some(lane) = lanes.get_mut(&id) {
                if outcome.is_ok() {
                    lane.bucket.charge(cost as f64, self.clock.monotonic());
                }
                lane.leave(&waiter);
            }
            outcome?;
        }
        Ok(())
    }

    fn await_turn(
        &self,
        lanes: &mut MutexGuard<'_, Lanes>,
        id: LaneId,
        waiter: &Arc<Condvar>,
        size: u64,
        patience: &mut impl FnMut() -> Result<AfterWait>,
    ) -> Result<()> {
        // The first check comes at once. An invalidation follows a reader through its file, and would wait anew for each
        // of its reads.
        let mut next_poll = Duration::ZERO;
        let mut is_first = false;
        loop {
            let now = self.clock.monotonic();
            // The limit may have been removed, and even set again.
            let Some(lane) = lanes.get_mut(&id) else { return Ok(()) };
            let pause = match lane.waiters.iter().position(|other| Arc::ptr_eq(other, waiter)) {
                None => return Ok(()),
                Some(0) => {
                    if !is_first {
                        is_first = true;
                        lane.bucket.begin_wait(size as f64, now);
                    }
                    lane.bucket.delay(now)
                }
                Some(_) => POLL_INTERVAL,
            };
            if pause < WAIT_MIN {
                return Ok(());
            }
            interrupt::check()?;
            if now < next_poll {
                waiter.wait_for(lanes, pause.min(next_poll - now));
                continue;
            }
            next_poll = now + POLL_INTERVAL;
            if MutexGuard::unlocked(lanes, &mut *patience)? == AfterWait::Overtake {
                return Ok(());
            }
        }
    }

    /// Whether a cell's session should send a keep-alive for the sake of the shares.
    pub(crate) fn is_report_due(&self, cell: CellId) -> bool {
        self.is_limited() && self.reporter.lock().is_due(cell, self.clock.monotonic())
    }

    /// Returns the report for a keep-alive in a cell.
    pub(crate) fn report(&self, cell: CellId) -> RateReport {
        let now = self.clock.monotonic();
        self.reporter.lock().report(cell, now, || {
            let mut demands = BTreeMap::new();
            for ((export, resource), lane) in self.lanes.lock().iter_mut() {
                let demand = demands.entry(*export).or_insert_with(|| ClientRates::uniform(*export, 0.0));
                demand.set(*resource, lane.bucket.take_demand(now));
            }
            demands.into_values().collect()
        })
    }

    /// Adopts the shares in the reply to a report that has asked for them.
    pub(crate) fn adopt(&self, cell: CellId, shares: &[ClientRates]) {
        let now = self.clock.monotonic();
        if !self.reporter.lock().answered(cell, now) {
            return;
        }
        let mut lanes = self.lanes.lock();
        let mut old = std::mem::take(&mut *lanes);
        for share in shares {
            for resource in Resource::ALL {
                let rate = share.get(resource);
                if !rate.is_finite() || rate <= 0.0 {
                    continue;
                }
                let id = (share.export, resource);
                let new = || Lane { bucket: Bucket::new(rate, now), waiters: VecDeque::new() };
                let mut lane = old.remove(&id).unwrap_or_else(new);
                lane.bucket.set_rate(rate, now);
                lane.wake_first();
                lanes.insert(id, lane);
            }
        }
        self.has_lanes.store(!lanes.is_empty(), Ordering::Relaxed);
        for waiter in old.values().flat_map(|lane| &lane.waiters) {
            waiter.notify_one();
        }
    }
}
