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
    out: BTreeMap<Recalled, Outstanding>,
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
    /// Until then, the lease is revoked if its holder lapses, at the cost of its uncommitted data.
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
        (self.out.len(), self.begun)
    }

    /// Drops all recalls when this master loses leadership.
    pub(crate) fn end(&mut self) {
        self.out.clear();
    }

    /// Records that a request waits for a lease of `holder`. Returns whether the recall is new.
    pub(crate) fn want(&mut self, what: Recalled, holder: SessionId, now: Duration) -> bool {
        self.add(what, holder, now, now + RESEND_ACKNOWLEDGED_EVERY)
    }

    /// Like [`Self::want`], but a holder that lapses keeps the lease.
    pub(crate) fn ask(&mut self, what: Recalled, holder: SessionId, now: Duration) {
        self.add(what, holder, now, Duration::ZERO);
    }

    fn add(&mut self, what: Recalled, holder: SessionId, now: Duration, revokes_until: Duration) -> bool {
        if let Some(out) = self.out.get_mut(&what).filter(|out| out.holder == holder) {
            out.wanted = now;
            out.revokes_until = out.revokes_until.max(revokes_until);
            return false;
        }
        if self.out.len() >= RECALLS_MAX {
            return false;
        }
        self.last += 1;
        self.begun += 1;
        let out = Outstanding {
            number: self.last,
            holder,
            wanted: now,
            sent: None,
            acknowledged: false,
            revokes_until,
        };
        self.out.insert(what, out);
        true
    }

    /// Returns the recalls to send now, in request order. `conn` maps a session to its connection.
    pub(crate) fn due(
        &mut self,
        now: Duration,
        conn: impl Fn(SessionId) -> Option<ConnId>,
    ) -> Vec<(ConnId, Recall)> {
        let mut due = Vec::new();
        for (what, out) in &mut self.out {
            let Some(conn) = conn(out.holder).filter(|conn| out.is_due(*conn, now, self.rtt)) else {
                continue;
            };
            out.sent = Some((conn, now));
            out.acknowledged = false;
            due.push((conn, Recall { session: out.holder, number: out.number, what: *what }));
        }
        due.sort_unstable_by_key(|(_, recall)| recall.number);
        due
    }

    /// Records that the holder has queued the recall, if it acknowledges over the connection on which the recall was
    /// sent.
    pub(crate) fn acknowledged(&mut self, holder: SessionId, number: u64, over: ConnId) {
        let mut out = self.out.values_mut();
        let out = out.find(|out| (out.number, out.holder) == (number, holder));
        if let Some(out) = out.filter(|out| out.sent.is_some_and(|(conn, _)| conn == over)) {
            out.acknowledged = true;
        }
    }

    /// Ends the recalls of leases that are no longer held.
    pub(crate) fn moved(&mut self, moved: LeaseChanges, is_held: impl Fn(Recalled, SessionId) -> bool) {
        let touches = |inode| moved == LeaseChanges::Any || moved == LeaseChanges::Of(inode);
        self.out.retain(|what, out| !touches(what.inode()) || is_held(*what, out.holder));
    }

    /// Drops the recalls of lapsed holders, and returns the leases to revoke.
    pub(crate) fn drop_lapsed(
        &mut self,
        now: Duration,
        is_lapsed: impl Fn(SessionId) -> bool,
    ) -> Vec<Recalled> {
        let lapsed = self.out.extract_if(.., |_, out| is_lapsed(out.holder));
        lapsed.filter(|(_, out)| now < out.revokes_until).map(|(what, _)| what).collect()
    }

    /// Returns the number of outstanding recalls.
    #[cfg(test)]
    pub(crate) fn count(&self) -> usize {
        self.out.len()
    }

    /// Drops the recalls that no request has wanted recently.
    pub(crate) fn drop_unwanted(&mut self, now: Duration) {
        self.out.retain(|_, out| now.saturating_sub(out.wanted) < RESEND_ACKNOWLEDGED_EVERY);
    }
}

/// Whether a lease is unchanged. This reads one row, whereas checking a truncation would read all rows past the new
/// end.
pub(crate) fn is_held(state: &MetaState, lease: LeaseConflict) -> bool {
    let found = state.locate(lease.inode, lease.index, 1).unwrap_or_default();
    found.iter().any(|(_, _, row)| row.lease == Some(lease.holder))
}

impl Validate for Recalls {
    fn validate(&self) -> Result<(), Violation> {
        invariant!(self.out.len() <= RECALLS_MAX, "{} recalls are outstanding", self.out.len());
        for (what, out) in sample(&self.out) {
            invariant!(out.number <= self.last, "the number of the recall of {what:?} will be used again");
            invariant!(
                out.sent.is_some() || !out.acknowledged,
                "an unsent recall of {what:?} is acknowledged"
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use mooseng_types::{ChunkIndex, InodeId};

    use super::*;
    use crate::invariants::assert_violates;

    #[test]
    fn reuse_of_a_number_is_detected() {
        let mut recalls = Recalls::default();
        let what = Recalled::Chunk { inode: InodeId::from_raw(2), index: ChunkIndex::from_raw(0) };
        recalls.want(what, SessionId::from_raw(1), Duration::ZERO);
        assert_eq!(recalls.validate(), Ok(()));
        recalls.last = 0;
        assert_violates(recalls.validate(), "used again");
    }
}
