//! The delegation table: objects whose changes a session may buffer until another client accesses them. Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_types::{InodeId, SessionId};

/// The interval at which a full table is swept for expired delegations.
const SWEEP_EVERY: Duration = Duration::from_secs(1);

/// A session's right to buffer changes of an object.
#[derive(Clone, Copy, Debug)]
pub(super) struct Delegation {
    pub(super) to: SessionId,
    /// The expiry time unless renewed; [`Duration::MAX`] if it lasts until the holder has nothing left of the object.
    pub(super) until: Duration,
}

/// The delegations, at most one per object.
#[derive(Debug, Default)]
pub(super) struct Delegations {
    by_object: BTreeMap<InodeId, Delegation>,
    /// The earliest time of the next sweep for expired delegations.
    sweep_at: Duration,
}

impl Delegations {
    /// Returns the unexpired delegation of an object.
    pub(super) fn of(&self, object: InodeId, now: Duration) -> Option<Delegation> {
        self.by_object.get(&object).copied().filter(|delegation| now < delegation.until)
    }

    /// Records a delegation, unless the table already has `most` entries.
    pub(super) fn put(&mut self, of: InodeId, delegation: Delegation, most: usize, now: Duration) -> bool {
        if self.by_object.len() >= most && now >= self.sweep_at {
            self.by_object.retain(|_, delegation| now < delegation.until);
            self.sweep_at = now + SWEEP_EVERY;
        }
        let may = self.by_object.len() < most || self.by_object.contains_key(&of);
        if may {
            self.by_object.insert(of, delegation);
        }
        may
    }

    /// Records that the session reports buffered changes of these objects.
    pub(super) fn said(&mut self, session: SessionId, objects: impl Iterator<Item = InodeId>) {
        let delegation = Delegation { to: session, until: Duration::MAX };
        self.by_object.extend(objects.map(|object| (object, delegation)));
    }

    /// Removes the session's delegation of an object.
    pub(super) fn remove(&mut self, session: SessionId, object: InodeId) {
        if self.by_object.get(&object).is_some_and(|delegation| delegation.to == session) {
            self.by_object.remove(&object);
        }
    }

    /// Removes all delegations of the session.
    pub(super) fn end(&mut self, session: SessionId) {
        self.by_object.retain(|_, delegation| delegation.to != session);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn where_there_are_too_many_those_that_are_over_make_room_once_a_second() {
        let (mut all, [a, b]) = (Delegations::default(), [1, 2].map(SessionId::from_raw));
        let second = Duration::from_secs(1);
        let put = |all: &mut Delegations, object, to, from: u32| {
            all.put(
                InodeId::from_raw(object),
                Delegation { to, until: (from + 2) * second },
                2,
                from * second,
            )
        };
        assert!(put(&mut all, 1, a, 0) && put(&mut all, 2, b, 0) && !put(&mut all, 3, a, 0));
        assert!(put(&mut all, 2, a, 1), "there is one already");
        assert!(put(&mut all, 3, a, 2) && !put(&mut all, 4, b, 2));
        all.end(a);
        assert!(all.of(InodeId::from_raw(3), 2 * second).is_none() && put(&mut all, 4, b, 2));
    }
}
