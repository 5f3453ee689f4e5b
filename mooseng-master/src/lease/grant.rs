//! Grants the rights of a lease: the conditions and the term of each.

use std::time::Duration;

use mooseng_types::{InodeId, SessionId};

use super::delegations::Delegation;
use super::table::LEASES_MAX;
use super::{LeaseTable, Rights};

/// The maximum number of delegated objects, and separately of attribute delegations. Directories may use half; the
/// files created in them need the rest.
const DELEGATIONS_MAX: usize = 1 << 16;
/// The duration of a directory delegation. A client uses it for at most a minute after the last grant; the rest is a
/// margin for clock differences.
const ENTRIES_TERM: Duration = Duration::from_secs(90);
/// The duration of an attribute delegation. A client uses it for a second after requesting it, and writes the changes
/// back well within this time.
const ATTRIBUTES_TERM: Duration = Duration::from_secs(5);

/// The creation of an object by a session.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Creation {
    pub(crate) session: SessionId,
    pub(crate) parent: InodeId,
    /// The open number, if the object is a file that the session keeps open.
    pub(crate) open: Option<u64>,
    /// Whether the session asks to buffer the file's content.
    pub(crate) wants_content: bool,
    /// Whether the session has already created the object locally and relies on that.
    pub(crate) is_late: bool,
    /// Whether the session asks for delegations on the parent directory and on the new object.
    pub(crate) wants_entries: bool,
    /// Whether the session asks for the new file's lock delegation.
    pub(crate) wants_locks: bool,
}

/// A change of directory entries.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EntryChange {
    /// The affected directories. Both may be the same.
    pub(crate) directories: [InodeId; 2],
    /// The session that asks for delegations on these directories.
    pub(crate) delegate_to: Option<SessionId>,
}

/// The rights granted to the creator of an object.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct CreatorRights {
    /// The rights on the new object.
    pub(crate) object: Rights,
    /// The buffer right on its parent directory, if any.
    pub(crate) parent: Rights,
}

impl LeaseTable {
    /// Grants a read lease on an object whose current state is being sent to the session. Returns whether it was
    /// granted.
    pub(crate) fn grant(&mut self, session: SessionId, inode: InodeId, now: Duration) -> bool {
        self.grant_unless(self.cache_backoff.has(inode, now), session, inode, now)
    }

    /// Grants a read lease on a regular file, however often it changes, because a kernel reads cached pages of an open
    /// file without any request.
    pub(crate) fn grant_file(&mut self, session: SessionId, inode: InodeId, now: Duration) -> bool {
        self.grant_unless(false, session, inode, now)
    }

    /// Returns whether the session holds a read lease afterwards. With `is_paused`, it keeps a valid one but gets no
    /// new one.
    fn grant_unless(&mut self, is_paused: bool, session: SessionId, inode: InodeId, now: Duration) -> bool {
        let client = self.clients.get_mut(&session).filter(|client| client.is_live(now));
        let Some(client) = client.filter(|client| client.leases <= LEASES_MAX) else { return false };
        let holders = self.holders.get_mut(&inode);
        let own = holders.and_then(|holders| holders.iter_mut().find(|(holder, _)| *holder == session));
        if own.as_ref().is_some_and(|(_, epoch)| *epoch == client.epoch) {
            return true;
        }
        if is_paused {
            return false;
        }
        // An entry from an earlier epoch is stale, and is reused for the new lease.
        match own {
            Some((_, epoch)) => *epoch = client.epoch,
            None => self.holders.entry(inode).or_default().push((session, client.epoch)),
        }
        client.leases += 1;
        true
    }

    /// Adds one buffer right to the session's lease on an inode. Returns the right, or none if another session may cache
    /// the inode or there are too many delegations.
    ///
    /// The data right is for the creator of a new file. The others apply to existing inodes, so they are also refused
    /// after a recent access by another client, and while sessions may hold leases from an earlier leader.
    pub(crate) fn delegate(
        &mut self,
        session: SessionId,
        inode: InodeId,
        right: Rights,
        now: Duration,
    ) -> Rights {
        let is_contended = || self.has_inherited(session, now) || self.directory_backoff.has(inode, now);
        let (is_refused, until, limit) = match right {
            Rights::BUFFER_DATA => (false, Duration::MAX, DELEGATIONS_MAX),
            Rights::BUFFER_ENTRIES => (is_contended(), now + ENTRIES_TERM, DELEGATIONS_MAX / 2),
            Rights::BUFFER_ATTRIBUTES => {
                (is_contended() || self.file_backoff.has(inode, now), now + ATTRIBUTES_TERM, DELEGATIONS_MAX)
            }
            _ => return Rights::NONE,
        };
        let delegation = Delegation { session, rights: right, until };
        if is_refused || !self.is_alone(session, inode, now) {
            return Rights::NONE;
        }
        let is_recorded = self.delegations.insert(inode, delegation, limit, now);
        right.when(is_recorded)
    }

    /// Whether this session has a valid read lease on the object, and no other may have it cached.
    fn is_alone(&self, session: SessionId, inode: InodeId, now: Duration) -> bool {
        let is_valid = |(holder, epoch): &(SessionId, u64)| {
            self.clients.get(holder).is_some_and(|client| client.epoch == *epoch && client.is_live(now))
        };
        // A session that has yet to acknowledge an invalidation may still use its cache. Of the listed holders, this
        // session's entry must be valid, and every other one stale.
        self.unacknowledged(inode, now).next().is_none()
            && self.holders.get(&inode).is_some_and(|holders| {
                holders
                    .iter()
                    .all(|holder| if holder.0 == session { is_valid(holder) } else { !is_valid(holder) })
            })
    }

    /// Restores the delegations of the inodes for which the session reports buffered changes under a new epoch.
    pub(crate) fn reclaim(&mut self, session: SessionId, inodes: impl Iterator<Item = InodeId>) {
        self.delegations.reclaim(session, inodes);
    }

    /// Ends these buffer rights of the session on an inode.
    pub(crate) fn release(&mut self, session: SessionId, inode: InodeId, rights: Rights) {
        self.delegations.remove(session, inode, rights);
    }
}
