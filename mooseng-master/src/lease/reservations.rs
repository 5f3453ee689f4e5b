//! Accounts for the chunkserver space that sessions may fill with closed files awaiting write-back. Pure.
//!
//! A close may return before the data is stored only while the session has a reservation. The leader renews it with each keep-alive, provided
//! that every storage class in which the session has delegations has the space. A reservation is a lease: it ends with the read leases.

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_types::{ClassId, ServerId, SessionId};

/// The size of one session's reservation.
pub(crate) const RESERVATION_BYTES: u64 = 32 << 20;
/// How long the leader counts a reservation after renewing it: as long as read leases.
const RESERVED_FOR: Duration = Duration::from_millis(2500);
/// How long a session may still use a delegation in a class.
const DELEGATED_FOR: Duration = Duration::from_secs(90);
/// How long the result of a scan of all servers or all sessions is reused. Chunkservers report their free space about
/// once a second.
const CHECKED_FOR: Duration = Duration::from_millis(250);

/// The result of a search for space in a class.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SpaceCheck {
    /// This server had space. It may have reported less since, so each use must check it again.
    FoundOn(ServerId),
    /// No server had space.
    Full,
}

#[derive(Debug, Default)]
struct Holder {
    /// When the session last asked for a delegation in each class.
    classes: BTreeMap<ClassId, Duration>,
    reserved_until: Duration,
}

/// The reservations of a cell.
#[derive(Debug, Default)]
pub(crate) struct Reservations {
    /// Whether the masters refuse changes that enlarge the metadata. No delegation is granted then, because they could
    /// not refuse what a client does under it.
    pub(crate) is_metadata_full: bool,
    holders: BTreeMap<SessionId, Holder>,
    /// The last space check of each class, and its time.
    checked: BTreeMap<ClassId, (SpaceCheck, Duration)>,
    /// An upper bound on the number of reservations. It includes those that have expired since the last count.
    count: u64,
    /// When they are counted again.
    count_due: Duration,
}

impl Reservations {
    /// Records that the session asks for a delegation in `class`, and returns whether it may have one. A reservation
    /// lets the session return from `close` before the data is stored. So a class without space gives a delegation only
    /// to a session whose reservation has run out.
    pub(crate) fn may_delegate(
        &mut self,
        session: SessionId,
        class: ClassId,
        has_space: bool,
        now: Duration,
    ) -> bool {
        let holder = self.holders.entry(session).or_default();
        holder.classes.insert(class, now);
        !self.is_metadata_full && (has_space || now >= holder.reserved_until)
    }

    /// The classes that the session's reservation has to cover.
    pub(crate) fn classes(&mut self, session: SessionId, now: Duration) -> Vec<ClassId> {
        let Some(holder) = self.holders.get_mut(&session) else { return Vec::new() };
        holder.classes.retain(|_, asked| now < *asked + DELEGATED_FOR);
        holder.classes.keys().copied().collect()
    }

    /// Grants or extends the session's reservation.
    pub(crate) fn renew(&mut self, session: SessionId, now: Duration) {
        let holder = self.holders.entry(session).or_default();
        // An extension is already counted.
        self.count += u64::from(now >= holder.reserved_until);
        holder.reserved_until = now + RESERVED_FOR;
    }

    /// Returns the bytes that all reservations and one further reservation need.
    pub(crate) fn needed_bytes(&mut self, now: Duration) -> u64 {
        if now >= self.count_due {
            self.count = self.holders.values().filter(|holder| now < holder.reserved_until).count() as u64;
            self.count_due = now + CHECKED_FOR;
        }
        (self.count + 1) * RESERVATION_BYTES
    }

    /// The result of a recent space check of the class.
    pub(crate) fn checked(&self, class: ClassId, now: Duration) -> Option<SpaceCheck> {
        self.checked.get(&class).filter(|(_, at)| now < *at + CHECKED_FOR).map(|(check, _)| *check)
    }

    /// Records the result of a space check.
    pub(crate) fn set_checked(&mut self, class: ClassId, check: SpaceCheck, now: Duration) {
        self.checked.insert(class, (check, now));
    }

    /// The session has ended.
    pub(crate) fn closed(&mut self, session: SessionId) {
        self.holders.remove(&session);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_class_is_delegated_after_reservation_expires() {
        let mut all = Reservations::default();
        let session = SessionId::from_raw(1);
        let class = ClassId::from_raw(4);
        let at = Duration::from_secs;
        all.renew(session, at(0));
        assert_eq!(all.needed_bytes(at(1)), 2 * RESERVATION_BYTES);
        assert!(all.may_delegate(session, class, true, at(1)));
        assert!(!all.may_delegate(session, class, false, at(1)));
        assert!(all.may_delegate(session, class, false, at(3)));
        assert_eq!(
            (all.classes(session, at(92)), all.needed_bytes(at(92))),
            (vec![class], RESERVATION_BYTES)
        );
        assert_eq!(all.classes(session, at(93)), []);
    }
}
