//! The chunk ids that this client has reserved for small files (docs/design/small-files.md). Pure.
//!
//! Each id is handed out once, so it never stands for two contents. A reservation is *retired* when it is used up, old
//! or idle, or one of its servers has failed. It is returned to the masters once none of its ids awaits a commit.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mooseng_protocol::limits::{PACKED_BYTES_MAX, RESERVED_CHUNKS_MAX};
use mooseng_types::validate::{Validate, Violation};
use mooseng_types::{ChunkCause, ChunkId, ChunkVersion, ClassId, ServerId, invariant};

use crate::pure::chunk::{ChunkRef, Fault, Grant, Placement};
use crate::pure::rpc::failed_servers::{FailedServers, Retention};

/// A reservation is used for this long, so that placement follows changes of the cluster.
const LIFETIME: Duration = Duration::from_secs(60);
/// The reservations of a class that is not used for this long are retired.
const IDLE: Duration = Duration::from_secs(10);
/// A reservation takes this much data, so that larger files are spread over many chains.
const BYTES_MAX: usize = 16 << 20;
/// Maximum number of reservations in use, and of those returned by one request. The masters accept no more.
const HELD_MAX: usize = 64;
/// How long new reservations avoid a server that has failed, and how many such servers.
const AVOIDANCE: Retention = Retention { time: Duration::from_secs(30), servers_max: 8 };
/// How long a class is not packed after the masters could not provide working servers.
const PAUSE: Duration = Duration::from_secs(2);

/// A range of chunk ids, and the servers that store them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reservation {
    /// The storage class of the files.
    pub class: ClassId,
    /// The first id, which identifies the reservation.
    pub first: ChunkId,
    /// The number of ids.
    pub count: u32,
    /// The version of every chunk.
    pub version: ChunkVersion,
    /// The chain, in order.
    pub servers: Vec<Placement>,
    /// The capability for packed writes.
    pub token: Bytes,
}

impl Reservation {
    /// Returns the chain and the token, as packed writes take them.
    #[must_use]
    pub fn grant(&self) -> Grant {
        let chunk = ChunkRef { chunk: self.first, version: self.version, token: self.token.clone() };
        Grant { chunk, servers: self.servers.clone(), parts: None }
    }
}

/// One reserved chunk id. It must be passed to [`Reservations::done`] in the end.
#[derive(Debug, PartialEq, Eq)]
pub struct Slot {
    /// The reservation that it belongs to.
    pub reservation: Arc<Reservation>,
    /// The id.
    pub chunk: ChunkId,
}

/// A request that reserves chunk ids, returns reservations, or both.
#[derive(Debug, PartialEq, Eq)]
pub struct ReserveRequest {
    /// The class to reserve for; `None` if the request only returns reservations.
    pub class: Option<ClassId>,
    /// The servers to avoid.
    pub failed: Vec<ServerId>,
    /// The first id of each returned reservation, and how many of its ids were handed out.
    pub returned: Vec<(ChunkId, u32)>,
    session: u64,
}

/// The masters' reply to a [`ReserveRequest`].
#[derive(Debug)]
pub enum ReserveOutcome {
    /// They have applied it, and made this reservation if one was asked for.
    Applied(Option<Reservation>),
    /// They have refused it, or have not replied.
    Failed,
}

#[derive(Debug)]
struct Held {
    reservation: Arc<Reservation>,
    /// The ids handed out, and their data.
    used: u32,
    bytes: usize,
    /// The ids that were handed out and are not done.
    pending: u32,
    expires: Duration,
    is_retired: bool,
    /// The servers that had already failed when it was requested.
    avoided: Vec<ServerId>,
}

impl Held {
    fn serves(&self, class: ClassId) -> bool {
        !self.is_retired && self.reservation.class == class
    }

    fn is_half_used(&self, now: Duration) -> bool {
        2 * self.used >= self.reservation.count
            || 2 * self.bytes >= BYTES_MAX
            || now + IDLE / 2 >= self.expires
    }

    fn is_returnable(&self) -> bool {
        self.is_retired && self.pending == 0
    }
}

/// The reservations of one client.
#[derive(Debug, Default)]
pub struct Reservations {
    /// The number of sessions that the client has lost.
    session: u64,
    /// Oldest first.
    held: Vec<Held>,
    /// When an id of each class was last asked for.
    wanted: BTreeMap<ClassId, Duration>,
    /// Until when each class is not packed.
    paused: BTreeMap<ClassId, Duration>,
    /// The servers that new reservations avoid.
    avoided: FailedServers,
    is_requesting: bool,
    replies: u64,
    /// A request that only returns reservations is not sent before this time.
    return_after: Duration,
}

impl Reservations {
    /// Records that the client has lost `session` sessions. Reservations end with their session.
    pub fn follow_session(&mut self, session: u64) {
        if session > self.session {
            self.session = session;
            self.held.clear();
        }
    }

    /// Whether files of this class use write leases, because a recent reservation has failed.
    #[must_use]
    pub fn is_paused(&self, class: ClassId, now: Duration) -> bool {
        self.paused.get(&class).is_some_and(|until| now < *until)
    }

    /// Whether a request is in flight. There is at most one.
    #[must_use]
    pub fn is_requesting(&self) -> bool {
        self.is_requesting
    }

    /// Returns the number of requests that have ended.
    #[must_use]
    pub fn replies(&self) -> u64 {
        self.replies
    }

    /// Hands out an id for `bytes` of data. After `None`, [`Reservations::begin_request`] asks for more.
    pub fn take(&mut self, class: ClassId, bytes: usize, now: Duration) -> Option<Slot> {
        self.debug_validate();
        self.expire(now);
        self.wanted.insert(class, now);
        let held = self.held.iter_mut().find(|held| held.serves(class))?;
        let chunk = ChunkId::from_raw(held.reservation.first.raw() + u64::from(held.used));
        held.used += 1;
        held.pending += 1;
        held.bytes += bytes;
        held.is_retired = held.used >= held.reservation.count || held.bytes >= BYTES_MAX;
        Some(Slot { reservation: Arc::clone(&held.reservation), chunk })
    }

    /// Records that the id's commit was answered, or will not be sent.
    pub fn done(&mut self, slot: Slot) {
        if let Some(held) = self.find(&slot.reservation) {
            held.pending -= 1;
        }
    }

    /// Retires a reservation for which the masters have refused a commit.
    pub fn retire(&mut self, reservation: &Reservation) {
        if let Some(held) = self.find(reservation) {
            held.is_retired = true;
        }
    }

    /// Handles a failed write: retires its reservation and all others that include the server at fault.
    pub fn failed(&mut self, reservation: &Reservation, fault: Fault, now: Duration) {
        self.retire(reservation);
        // These causes are not held against the server, so its other reservations stay in use.
        if matches!(fault.cause, ChunkCause::TokenInvalid | ChunkCause::Busy) {
            return;
        }
        let Some(server) = fault.server.or(reservation.servers.first().map(|at| at.server)) else { return };
        if self.find(reservation).is_some_and(|held| held.avoided.contains(&server)) {
            // The request for this reservation already asked to avoid the server, so the masters have no other.
            self.paused.insert(reservation.class, now + PAUSE);
        }
        for held in &mut self.held {
            held.is_retired |= held.reservation.servers.iter().any(|at| at.server == server);
        }
        self.avoided.record(server, now, AVOIDANCE);
    }

    /// Starts a request if a class in use is running out of ids, or if reservations can be returned and no later
    /// request will carry them.
    pub fn begin_request(&mut self, now: Duration) -> Option<ReserveRequest> {
        if !self.is_due(now) {
            return None;
        }
        self.is_requesting = true;
        let returned = self.held.iter().filter(|held| held.is_returnable()).take(HELD_MAX);
        Some(ReserveRequest {
            class: self.short_class(now),
            failed: self.avoided.servers().collect(),
            returned: returned.map(|held| (held.reservation.first, held.used)).collect(),
            session: self.session,
        })
    }

    /// Whether [`Reservations::begin_request`] would start a request.
    pub fn is_due(&mut self, now: Duration) -> bool {
        self.expire(now);
        let must_return = now >= self.return_after && self.held.iter().any(Held::is_returnable);
        !self.is_requesting && (must_return || self.short_class(now).is_some())
    }

    /// Applies the reply to a request.
    pub fn end_request(&mut self, request: ReserveRequest, outcome: ReserveOutcome, now: Duration) {
        self.is_requesting = false;
        self.replies += 1;
        self.return_after = now + PAUSE;
        let granted = match outcome {
            ReserveOutcome::Applied(granted) => {
                let is_returned = |first| request.returned.iter().any(|(returned, _)| *returned == first);
                self.held.retain(|held| !is_returned(held.reservation.first));
                granted
            }
            ReserveOutcome::Failed => None,
        };
        let Some(class) = request.class else { return };
        let Some(reservation) = granted else {
            self.paused.insert(class, now + PAUSE);
            // Nothing is reserved again unless another file needs it.
            self.wanted.remove(&class);
            return;
        };
        self.wanted.insert(class, now);
        self.held.push(Held {
            // If the session has changed during the request, the reservation may belong to the one that has ended.
            is_retired: request.session != self.session,
            reservation: Arc::new(reservation),
            used: 0,
            bytes: 0,
            pending: 0,
            expires: now + LIFETIME,
            avoided: request.failed,
        });
    }

    fn find(&mut self, reservation: &Reservation) -> Option<&mut Held> {
        self.held.iter_mut().find(|held| held.reservation.first == reservation.first)
    }

    /// Returns the class in use that needs a reservation most.
    fn short_class(&self, now: Duration) -> Option<ClassId> {
        if self.held.iter().filter(|held| !held.is_returnable()).count() >= HELD_MAX {
            return None;
        }
        let usable = |class: ClassId| self.held.iter().filter(move |held| held.serves(class));
        let is_short = |class: &ClassId| {
            !self.is_paused(*class, now) && usable(*class).all(|held| held.is_half_used(now))
        };
        self.wanted.keys().copied().filter(is_short).min_by_key(|class| usable(*class).count())
    }

    fn expire(&mut self, now: Duration) {
        self.wanted.retain(|_, at| now < *at + IDLE);
        self.paused.retain(|_, until| now < *until);
        self.avoided.expire(now);
        for held in &mut self.held {
            held.is_retired |= now >= held.expires || !self.wanted.contains_key(&held.reservation.class);
        }
    }
}

/// Splits chunks, given with their lengths, into the runs that fit into one packed write each.
#[must_use]
pub fn packed_writes<'a>(chunks: impl IntoIterator<Item = (&'a Slot, usize)>) -> Vec<Range<usize>> {
    let mut runs: Vec<Range<usize>> = Vec::new();
    let mut run_reservation = None;
    let mut bytes = 0;
    for (at, (slot, length)) in chunks.into_iter().enumerate() {
        let fits = run_reservation == Some(slot.reservation.first) && bytes + length <= PACKED_BYTES_MAX;
        match runs.last_mut().filter(|run| fits && run.len() < RESERVED_CHUNKS_MAX as usize) {
            Some(run) => {
                run.end = at + 1;
                bytes += length;
            }
            None => {
                runs.push(at..at + 1);
                run_reservation = Some(slot.reservation.first);
                bytes = length;
            }
        }
    }
    runs
}

impl Validate for Reservations {
    fn validate(&self) -> Result<(), Violation> {
        for Held { reservation, used, pending, is_retired, .. } in &self.held {
            let first = reservation.first;
            invariant!(pending <= used, "an id from {first} on stands for two contents");
            invariant!(
                *is_retired || *used < reservation.count.max(1),
                "the ids from {first} on are used up, but on offer"
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
