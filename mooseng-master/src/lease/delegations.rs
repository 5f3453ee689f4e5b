//! The buffer rights (delegations) that sessions hold, by inode.

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_types::{InodeId, SessionId};

use super::Rights;

/// The interval at which a full index is swept for expired delegations.
const SWEEP_EVERY: Duration = Duration::from_secs(1);

/// A session's right to buffer changes of an inode.
#[derive(Clone, Copy, Debug)]
pub(super) struct Delegation {
    pub(super) session: SessionId,
    pub(super) rights: Rights,
    /// The expiry time unless renewed; [`Duration::MAX`] if it lasts until it is released or recalled.
    pub(super) until: Duration,
}

/// The delegations. An inode has at most one of its content and one of its attributes: the two expire separately, and
/// each kind has its own limit.
#[derive(Debug, Default)]
pub(super) struct Delegations {
    content: Index,
    attributes: Index,
}

/// The delegations of one kind.
#[derive(Debug, Default)]
struct Index {
    by_inode: BTreeMap<InodeId, Delegation>,
    /// The earliest time of the next sweep for expired delegations.
    sweep_at: Duration,
}

impl Delegations {
    /// Returns the inodes with a delegation, including expired ones.
    pub(super) fn inodes(&self) -> impl Iterator<Item = InodeId> {
        self.content.by_inode.keys().chain(self.attributes.by_inode.keys()).copied()
    }

    /// Returns the session that may have buffered changes of an inode, and the unexpired buffer rights on the inode.
    pub(super) fn get(&self, inode: InodeId, now: Duration) -> Option<(SessionId, Rights)> {
        let indexes = [&self.content, &self.attributes].into_iter();
        let live = indexes
            .filter_map(|index| index.by_inode.get(&inode))
            .filter(|delegation| now < delegation.until);
        // Only one session may buffer changes of an inode, so the two kinds have the same holder.
        live.map(|delegation| (delegation.session, delegation.rights))
            .reduce(|(session, rights), (_, more)| (session, rights | more))
    }

    /// Returns the number of inodes on which each session has an unexpired delegation.
    pub(super) fn count_by_session(&self, now: Duration) -> BTreeMap<SessionId, u64> {
        let has_content =
            |inode| self.content.by_inode.get(inode).is_some_and(|delegation| now < delegation.until);
        let attributes_only = self.attributes.by_inode.iter().filter(|(inode, _)| !has_content(*inode));
        let mut counts = BTreeMap::new();
        for (_, delegation) in self
            .content
            .by_inode
            .iter()
            .chain(attributes_only)
            .filter(|(_, delegation)| now < delegation.until)
        {
            *counts.entry(delegation.session).or_default() += 1;
        }
        counts
    }

    /// Returns the number of delegations, including expired ones.
    pub(super) fn len(&self) -> usize {
        self.content.by_inode.len() + self.attributes.by_inode.len()
    }

    /// Records a delegation, unless there are already `limit` of its kind. Returns whether it was recorded.
    pub(super) fn insert(
        &mut self,
        inode: InodeId,
        delegation: Delegation,
        limit: usize,
        now: Duration,
    ) -> bool {
        let is_content = delegation.rights.intersects(Rights::BUFFER_CONTENT);
        let index = if is_content { &mut self.content } else { &mut self.attributes };
        if index.by_inode.len() >= limit && now >= index.sweep_at {
            index.by_inode.retain(|_, delegation| now < delegation.until);
            index.sweep_at = now + SWEEP_EVERY;
        }
        let fits = index.by_inode.len() < limit || index.by_inode.contains_key(&inode);
        if fits {
            index.by_inode.insert(inode, delegation);
        }
        fits
    }

    /// Records that the session reports buffered changes of these inodes. No limit applies, because the changes exist.
    pub(super) fn reclaim(&mut self, session: SessionId, inodes: impl Iterator<Item = InodeId>) {
        let delegation = Delegation { session, rights: Rights::BUFFER_CONTENT, until: Duration::MAX };
        self.content.by_inode.extend(inodes.map(|inode| (inode, delegation)));
    }

    /// Removes these rights of the session on an inode.
    pub(super) fn remove(&mut self, session: SessionId, inode: InodeId, rights: Rights) {
        for index in [&mut self.content, &mut self.attributes] {
            if index.by_inode.get(&inode).is_some_and(|delegation| {
                delegation.session == session && delegation.rights.intersects(rights)
            }) {
                index.by_inode.remove(&inode);
            }
        }
    }

    /// Removes all delegations of the session.
    pub(super) fn remove_session(&mut self, session: SessionId) {
        for index in [&mut self.content, &mut self.attributes] {
            index.by_inode.retain(|_, delegation| delegation.session != session);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn full_table_sweeps_expired_delegations_once_a_second() {
        let mut all = Delegations::default();
        let [a, b] = [1, 2].map(SessionId::from_raw);
        let put = |all: &mut Delegations, inode, session, from: u32| {
            let delegation =
                Delegation { session, rights: Rights::BUFFER_ENTRIES, until: (from + 2) * SECOND };
            all.insert(InodeId::from_raw(inode), delegation, 2, from * SECOND)
        };
        assert!(put(&mut all, 1, a, 0) && put(&mut all, 2, b, 0) && !put(&mut all, 3, a, 0));
        assert!(put(&mut all, 2, a, 1), "it replaces an entry");
        assert!(put(&mut all, 3, a, 2) && !put(&mut all, 4, b, 2));
        all.remove_session(a);
        assert!(all.get(InodeId::from_raw(3), 2 * SECOND).is_none() && put(&mut all, 4, b, 2));
    }

    #[test]
    fn content_and_attribute_rights_end_separately() {
        let mut all = Delegations::default();
        let session = SessionId::from_raw(1);
        let file = InodeId::from_raw(7);
        for (rights, until) in [(Rights::BUFFER_DATA, Duration::MAX), (Rights::BUFFER_ATTRIBUTES, SECOND)] {
            assert!(all.insert(file, Delegation { session, rights, until }, 1, Duration::ZERO));
        }
        let rights = |all: &Delegations, now| all.get(file, now).map(|(_, rights)| rights);
        assert_eq!(rights(&all, Duration::ZERO), Some(Rights::BUFFER_DATA | Rights::BUFFER_ATTRIBUTES));
        assert_eq!(rights(&all, SECOND), Some(Rights::BUFFER_DATA));
        all.remove(SessionId::from_raw(2), file, Rights::BUFFER);
        all.remove(session, file, Rights::BUFFER_CONTENT);
        assert_eq!(rights(&all, Duration::ZERO), Some(Rights::BUFFER_ATTRIBUTES));
    }
}
