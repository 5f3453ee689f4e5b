//! Tracks the recalls of write leases. A lease is recalled once, however many requests wait for it. The recall is resent only if
//! the holder does not acknowledge it, or does not release the lease for a while. A recall ends when the lease has
//! moved or no request wants it any more.

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_meta::{LeaseChanges, LeaseConflict, MetaState};
use mooseng_protocol::recall::{Recall, Recalled};
use mooseng_types::validate::{Validate, Violation};
use mooseng_types::{SessionId, invariant};

use crate::conn::ConnId;
use crate::invariants::sample;

/// The resend interval of an unacknowledged recall. The holder's queue may be full, or it may have reconnected.
pub(crate) const RESEND_EVERY: Duration = Duration::from_millis(250);
/// The resend interval of an acknowledged recall while the lease is still held, since the release may have failed. A
/// recall that no request has wanted for this long is dropped.
pub(crate) const RESEND_ACKNOWLEDGED_EVERY: Duration = Duration::from_secs(2);
/// The maximum number of outstanding recalls. A request that needs another one asks again later.
pub(crate) const RECALLS_MAX: usize = 4096;

/// The outstanding recalls of a cell.
#[derive(Debug, Default)]
pub(crate) struct Recalls {
    outstanding: BTreeMap<Recalled, Outstanding>,
    /// The number of the last recall.
    last: u64,
    /// The number of recalls since the process started.
    begun: u64,
    /// The longest round-trip time to a client, by which an acknowledgement may be delayed.
    pub(crate) rtt: Duration,
}

#[derive(Debug)]
struct Outstanding {
    number: u64,
    holder: SessionId,
    /// When a request last wanted the lease.
    wanted: Duration,
    /// The connection and time of the last transmission.
    sent: Option<(ConnId, Duration)>,
    acknowledged: bool,
    /// If the holder lapses before this time, the lease is revoked, at the cost of its uncommitted data. Zero if no
    /// request has asked for that.
    revokes_until: Duration,
}

impl Outstanding {
    fn is_due(&self, conn: ConnId, now: Duration, rtt: Duration) -> bool {
        let Some((over, sent)) = self.sent else { return true };
        let passed = now.saturating_sub(sent + rtt);
        if self.acknowledged {
            passed >= RESEND_ACKNOWLEDGED_EVERY
        } else {
            over != conn || passed >= RESEND_EVERY
        }
    }
}

impl Recalls {
    /// Starts leading in this term, with recall numbers above those of earlier leaders.
    pub(crate) fn begin(&mut self, term: u64) {
        self.last = self.last.max(term << 32);
    }

    /// Returns the number of outstanding recalls, and of all since the process started.
    pub(crate) fn counts(&self) -> (usize, u64) {
        (self.outstanding.len(), self.begun)
    }

    /// Drops all recalls when this master loses leadership.
    pub(crate) fn end(&mut self) {
        self.outstanding.clear();
    }

    /// Records that a request waits for a lease of `holder`, which loses the lease if it lapses. Returns whether a
    /// recall has begun: not if one is outstanding already, or if there are too many.
    pub(crate) fn request_or_revoke(&mut self, what: Recalled, holder: SessionId, now: Duration) -> bool {
        self.add(what, holder, now, now + RESEND_ACKNOWLEDGED_EVERY)
    }

    /// Like [`Self::request_or_revoke`], but a holder that lapses keeps the lease.
    pub(crate) fn request(&mut self, what: Recalled, holder: SessionId, now: Duration) {
        self.add(what, holder, now, Duration::ZERO);
    }

    fn add(&mut self, what: Recalled, holder: SessionId, now: Duration, revokes_until: Duration) -> bool {
        if let Some(recall) = self.outstanding.get_mut(&what).filter(|recall| recall.holder == holder) {
            recall.wanted = now;
            recall.revokes_until = recall.revokes_until.max(revokes_until);
            return false;
        }
        if self.outstanding.len() >= RECALLS_MAX {
            return false;
        }
        self.last += 1;
        self.begun += 1;
        let recall = Outstanding {
            number: self.last,
            holder,
            wanted: now,
            sent: None,
            acknowledged: false,
            revokes_until,
        };
        self.outstanding.insert(what, recall);
        true
    }

    /// Returns the recalls to send now, in request order. `conn` maps a session to its connection.
    pub(crate) fn due(
        &mut self,
        now: Duration,
        conn: impl Fn(SessionId) -> Option<ConnId>,
    ) -> Vec<(ConnId, Recall)> {
        let mut due = Vec::new();
        for (what, recall) in &mut self.outstanding {
            let Some(conn) = conn(recall.holder).filter(|conn| recall.is_due(*conn, now, self.rtt)) else {
                continue;
            };
            recall.sent = Some((conn, now));
            recall.acknowledged = false;
            due.push((conn, Recall { session: recall.holder, number: recall.number, what: *what }));
        }
        due.sort_unstable_by_key(|(_, recall)| recall.number);
        due
    }

    /// Records that the holder has queued the recall, if it acknowledges over the connection on which the recall was
    /// sent.
    pub(crate) fn acknowledged(&mut self, holder: SessionId, number: u64, over: ConnId) {
        let mut recalls = self.outstanding.values_mut();
        let recall = recalls.find(|recall| (recall.number, recall.holder) == (number, holder));
        if let Some(recall) = recall.filter(|recall| recall.sent.is_some_and(|(conn, _)| conn == over)) {
            recall.acknowledged = true;
        }
    }

    /// Ends the recalls of leases that are no longer held.
    pub(crate) fn moved(&mut self, moved: LeaseChanges, is_held: impl Fn(Recalled, SessionId) -> bool) {
        let touches = |inode| moved == LeaseChanges::Any || moved == LeaseChanges::Of(inode);
        self.outstanding.retain(|what, recall| !touches(what.inode()) || is_held(*what, recall.holder));
    }

    /// Drops the recalls of lapsed holders, and returns the leases to revoke.
    pub(crate) fn drop_lapsed(
        &mut self,
        now: Duration,
        is_lapsed: impl Fn(SessionId) -> bool,
    ) -> Vec<Recalled> {
        let lapsed = self.outstanding.extract_if(.., |_, recall| is_lapsed(recall.holder));
        lapsed.filter(|(_, recall)| now < recall.revokes_until).map(|(what, _)| what).collect()
    }

    /// Returns the number of outstanding recalls.
    #[cfg(test)]
    pub(crate) fn count(&self) -> usize {
        self.outstanding.len()
    }

    /// Drops the recalls that no request has wanted recently.
    pub(crate) fn drop_unwanted(&mut self, now: Duration) {
        self.outstanding.retain(|_, recall| now.saturating_sub(recall.wanted) < RESEND_ACKNOWLEDGED_EVERY);
    }
}

/// Whether a lease is unchanged. This reads one row, whereas checking a truncation would read all rows past the new
/// end.
pub(crate) fn is_held(state: &MetaState, lease: LeaseConflict) -> bool {
    let found = state.chunk_table().locate(lease.inode, lease.index, 1).unwrap_or_default();
    found.iter().any(|(_, _, row)| row.lease == Some(lease.holder))
}

impl Validate for Recalls {
    fn validate(&self) -> Result<(), Violation> {
        invariant!(
            self.outstanding.len() <= RECALLS_MAX,
            "{} recalls are outstanding",
            self.outstanding.len()
        );
        for (what, recall) in sample(&self.outstanding) {
            invariant!(recall.number <= self.last, "the number of the recall of {what:?} will be used again");
            invariant!(
                recall.sent.is_some() || !recall.acknowledged,
                "an unsent recall of {what:?} is acknowledged"
            );
        }
        Ok(())
    }
}

/// No session has this number.
pub(crate) const NO_SESSION: SessionId = SessionId::from_raw(0);

#[cfg(test)]
mod tests {
    use mooseng_types::{ChunkIndex, InodeId};

    use super::*;
    use crate::invariants::assert_violates;

    #[test]
    fn reuse_of_a_number_is_detected() {
        let mut recalls = Recalls::default();
        let what = Recalled::Chunk { inode: InodeId::from_raw(2), index: ChunkIndex::from_raw(0) };
        recalls.request_or_revoke(what, SessionId::from_raw(1), Duration::ZERO);
        assert_eq!(recalls.validate(), Ok(()));
        recalls.last = 0;
        assert_violates(recalls.validate(), "used again");
    }
}
