//! The invariants of the lease table.

use std::time::Duration;

use mooseng_types::validate::{Validate, Violation};
use mooseng_types::{InodeId, SessionId, invariant};

use super::{LeaseTable, Waits};
use crate::invariants::sample;

impl Validate for LeaseTable {
    fn validate(&self) -> Result<(), Violation> {
        for (session, holder) in sample(&self.clients) {
            invariant!(
                !holder.is_over || holder.pending.is_empty(),
                "{session} is awaited after its leases ended"
            );
            for (at, recall) in sample(holder.pending.iter().enumerate()) {
                // The pending invalidations are numbered consecutively, and end with `holder.last`.
                let later = (holder.pending.len() - 1 - at) as u64;
                invariant!(recall.number + later == holder.last, "the invalidations of {session} have a gap");
                // Without its entry in `unacknowledged`, the next change would not wait for the invalidation, and the
                // inode could be delegated.
                let indexed = self.unacknowledged.get(&(recall.inode, *session));
                invariant!(
                    indexed >= Some(&recall.number),
                    "an invalidation of {} is not indexed",
                    recall.inode
                );
            }
        }
        Ok(())
    }
}

impl LeaseTable {
    /// Checks that the reply to a change waits for every other session that may cache one of its inodes.
    pub(super) fn validate_change(
        &self,
        inodes: &[InodeId],
        by: Option<SessionId>,
        waits: &Waits,
        now: Duration,
    ) -> Result<(), Violation> {
        for &inode in inodes {
            let is_valid = |(session, epoch): &&(SessionId, u64)| {
                self.clients.get(session).is_some_and(|client| client.epoch == *epoch && client.is_live(now))
            };
            let leased = sample(self.holders.get(&inode).into_iter().flatten())
                .filter(is_valid)
                .map(|(session, _)| *session);
            let recalled = self.unacknowledged(inode, now).map(|(session, ..)| session);
            for session in leased.chain(recalled).filter(|session| Some(*session) != by) {
                let number = self.unacknowledged.get(&(inode, session));
                let is_awaited = number.is_some_and(|number| {
                    waits.acks.iter().any(|(holder, _, awaited)| *holder == session && awaited >= number)
                });
                invariant!(is_awaited, "a change of {inode} is acknowledged while {session} may cache it");
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::invariants::assert_violates;

    #[test]
    fn lost_invalidations_are_detected() {
        let session = SessionId::from_raw(1);
        let inodes = [InodeId::from_raw(2)];
        let now = Duration::ZERO;
        let mut table = LeaseTable::default();
        table.opened(session, 1, now);
        assert!(table.grant(session, inodes[0], now));
        assert_violates(table.validate_change(&inodes, None, &Waits::default(), now), "may cache");
        let waits = table.changed(&inodes, &[], || None, None, now);
        assert_eq!(table.validate_change(&inodes, None, &waits, now).and(table.validate()), Ok(()));
        assert_violates(table.validate_change(&inodes, None, &Waits::default(), now), "may cache");
        table.unacknowledged.clear();
        assert_violates(table.validate(), "not indexed");
    }
}
