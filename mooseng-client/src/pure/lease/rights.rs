//! The rights that this client holds on one inode.
//!
//! A *stamp* is a value of the client's counter that orders its requests and local changes.

use std::time::Duration;

use mooseng_types::FileKind;

/// What a lease may allow the client to buffer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Buffered {
    /// The attributes of a file.
    Attributes,
    /// The data of a new file, or the entries and attributes of a directory.
    Content,
}

impl Buffered {
    /// Returns the right that the masters grant when the client requests a delegation of an existing inode.
    pub(crate) fn on_request(kind: FileKind) -> Self {
        if kind == FileKind::Directory { Self::Content } else { Self::Attributes }
    }

    /// Returns how long the client uses the right.
    fn term(self) -> Duration {
        match self {
            // The masters honour it five times as long.
            Self::Attributes => Duration::from_secs(1),
            // A new leader infers this right from the age of the inode's last change, with a wide margin.
            Self::Content => Duration::from_secs(60),
        }
    }
}

/// Identifies an unbroken period in which a file is delegated to this client, so that no other client has accessed it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DelegationId(pub u64);

/// The lease on one inode. Its rights count only while the client's lease epoch is valid.
#[derive(Debug, Default)]
pub(crate) struct InodeLease {
    /// The stamp since which the client knows that it has the right to cache.
    cache_since: Option<u64>,
    /// When each right to buffer expires, indexed by [`Buffered`]; zero if it is not held.
    buffer_until: [Duration; 2],
    /// The stamp since which some right to buffer has been held without a break.
    buffer_since: u64,
}

impl InodeLease {
    /// Records the right to cache. If it is already held, the earlier stamp stays.
    pub(crate) fn grant_cache(&mut self, stamp: u64) {
        self.cache_since.get_or_insert(stamp);
    }

    /// Records the rights on an inode that the client has created locally.
    pub(crate) fn grant_to_creator(&mut self, stamp: u64, now: Duration) {
        self.cache_since = Some(stamp);
        self.begin_delegation(stamp, now);
        self.grant_buffer(Buffered::Content, now);
    }

    /// Must precede the grant of a right to buffer on a file. Unless one is still held, a new period begins at `stamp`.
    pub(crate) fn begin_delegation(&mut self, stamp: u64, now: Duration) {
        if self.delegation(now).is_none() {
            self.buffer_since = stamp;
        }
    }

    /// Returns the current period of delegation, and how much longer it lasts.
    pub(crate) fn delegation(&self, now: Duration) -> Option<(DelegationId, Duration)> {
        let until = self.buffer_until[0].max(self.buffer_until[1]);
        (now < until).then(|| (DelegationId(self.buffer_since), until - now))
    }

    /// Whether the client has the right to cache.
    pub(crate) fn may_cache(&self) -> bool {
        self.cache_since.is_some()
    }

    /// Whether the client already had the right to cache when it sent the request with this stamp.
    pub(crate) fn covers(&self, stamp: u64) -> bool {
        self.cache_since.is_some_and(|since| since < stamp)
    }

    /// Records a right to buffer whose term begins at `from`.
    pub(crate) fn grant_buffer(&mut self, right: Buffered, from: Duration) {
        self.buffer_until[right as usize] = from + right.term();
    }

    /// Extends a right to buffer by a term that begins at `from`. A revoked right stays revoked.
    pub(crate) fn extend_buffer(&mut self, right: Buffered, from: Duration) {
        let until = &mut self.buffer_until[right as usize];
        if !until.is_zero() {
            *until = (*until).max(from + right.term());
        }
    }

    /// Ends a right to buffer. The right to cache is unaffected.
    pub(crate) fn revoke_buffer(&mut self, right: Buffered) {
        self.buffer_until[right as usize] = Duration::ZERO;
    }

    /// Whether the client has this right to buffer.
    pub(crate) fn may_buffer(&self, right: Buffered, now: Duration) -> bool {
        now < self.buffer_until[right as usize]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_renewal_in_time_continues_a_delegation() {
        let at = Duration::from_millis;
        let mut lease = InodeLease::default();
        let periods = [(1, 0), (2, 900), (3, 1900)].map(|(stamp, ms)| {
            lease.begin_delegation(stamp, at(ms));
            lease.grant_buffer(Buffered::Attributes, at(ms));
            lease.delegation(at(ms)).unwrap().0
        });
        assert_eq!(periods, [1, 1, 3].map(DelegationId));
        assert_eq!(lease.delegation(at(2900)), None);
    }

    #[test]
    fn buffer_rights_expire_separately_and_stay_revoked() {
        let at = Duration::from_secs;
        let mut lease = InodeLease::default();
        lease.grant_to_creator(7, at(1));
        lease.grant_buffer(Buffered::Attributes, at(1));
        lease.extend_buffer(Buffered::Content, at(30));
        assert!(
            lease.may_buffer(Buffered::Attributes, at(1)) && !lease.may_buffer(Buffered::Attributes, at(2))
        );
        assert!(lease.may_buffer(Buffered::Content, at(89)) && !lease.may_buffer(Buffered::Content, at(90)));

        lease.revoke_buffer(Buffered::Content);
        lease.extend_buffer(Buffered::Content, at(31));
        assert!(!lease.may_buffer(Buffered::Content, at(31)));
        assert!(lease.covers(8) && !lease.covers(7));
    }
}
