//! The lock around the client's chunk reservations, and the requests that renew them.

use std::sync::Arc;

use mooseng_env::Condvar;
use mooseng_types::ClassId;
use parking_lot::{Mutex, MutexGuard};

use super::held_slot::HeldSlot;
use super::master::MasterClient;
use super::workers::Workers;
use crate::common::interrupt::POLL_INTERVAL;
use crate::pure::chunk::Fault;
use crate::pure::writeback::reservations::{Reservation, Reservations};

/// Packed writes in flight, besides those of the threads that store files.
const WRITERS: usize = 8;
/// Packed writes that wait for a thread. Beyond it, the caller sends them itself.
const WRITES_QUEUED: usize = 256;
/// How often a caller asks for a new reservation, or waits for one, while others use up the ids.
const REQUESTS_MAX: usize = 8;

/// The reservations, shared by all threads.
#[derive(Debug)]
pub(crate) struct SharedReservations {
    masters: Arc<MasterClient>,
    /// No other lock is taken while this one is held.
    pool: Arc<Mutex<Reservations>>,
    /// Signalled at the end of a request.
    replied: Condvar,
    /// Sends packed writes and requests for reservations. No job waits for delegated operations.
    pub(crate) workers: Workers,
}

impl SharedReservations {
    pub(crate) fn new(masters: Arc<MasterClient>) -> Arc<Self> {
        let workers = Workers::new("pack", WRITERS, WRITES_QUEUED, masters.failure());
        Arc::new(Self { masters, pool: Arc::default(), replied: Condvar::default(), workers })
    }

    fn enter(&self) -> MutexGuard<'_, Reservations> {
        let mut pool = self.pool.lock();
        pool.follow_session(self.masters.sessions_lost());
        pool
    }

    /// Whether files of this class can be packed now.
    pub(crate) fn is_available(&self, class: ClassId) -> bool {
        self.masters.supports_packed() && !self.pool.lock().is_paused(class, self.masters.now())
    }

    /// Returns an id for `bytes` of data, and reserves more if there is none. `None` if the masters provide none.
    pub(crate) fn take(&self, class: ClassId, bytes: usize) -> Option<HeldSlot> {
        for _ in 0..REQUESTS_MAX {
            let mut pool = self.enter();
            let now = self.masters.now();
            if pool.is_paused(class, now) {
                return None;
            }
            if let Some(slot) = pool.take(class, bytes, now) {
                return Some(HeldSlot::new(slot, Arc::clone(&self.pool)));
            }
            if pool.is_requesting() {
                let replies = pool.replies();
                while pool.replies() == replies {
                    self.masters.failure().check().ok()?;
                    self.replied.wait_for(&mut pool, POLL_INTERVAL);
                }
            } else {
                self.request(pool);
            }
        }
        None
    }

    /// Handles a failed packed write.
    pub(crate) fn failed(&self, reservation: &Reservation, fault: Fault) {
        self.enter().failed(reservation, fault, self.masters.now());
    }

    /// Reserves ahead of need and returns retired reservations, in the background.
    pub(crate) fn maintain(self: &Arc<Self>) {
        if self.enter().is_due(self.masters.now()) {
            let shared = Arc::clone(self);
            // If the queue is full, the next call tries again.
            self.workers.try_submit(move || shared.request(shared.enter()));
        }
    }

    /// Sends the request that is due, if any.
    fn request(&self, mut pool: MutexGuard<'_, Reservations>) {
        let Some(request) = pool.begin_request(self.masters.now()) else { return };
        drop(pool);
        let outcome = self.masters.reserve_chunks(&request);
        self.enter().end_request(request, outcome, self.masters.now());
        self.replied.notify_all();
    }
}
