//! Checks accesses to inodes for conflicts with other sessions' buffer rights, and grants rights where there is none.
//!
//! A buffer right (a delegation) is *inherited* if an earlier leader granted it. This leader has no record of those, so
//! an access that may conflict with one waits until the sessions have given up their old leases, or those have expired.

use std::time::Duration;

use mooseng_meta::MetaState;
use mooseng_types::snapshot::{FIRST_COUNT, PAGE_BITS};
use mooseng_types::{
    Attributes, CellId, ChunkId, FileKind, FormatVersion, InodeFlags, InodeId, ServerId, SessionId, TimeNs,
};

use super::tail_wait::TailId;
use super::{CopyStatus, LeaseTable, Rights, TailStep, Waits};
use crate::group::Now;

/// The age after which an empty file is not new, and an unchanged directory is not delegated. A client uses either
/// delegation for only a minute; the rest is a margin for clock skew.
const NEW_FOR: Duration = Duration::from_mins(10);

/// From this many entries on, a reader leaves the holder of a directory's delegation its cache. The holder would need
/// longer to invalidate each name in its kernel than a later change needs to recall it.
const LARGE_DIRECTORY: u64 = 128;

/// Whether an earlier leader may have delegated the object, judging by its stored attributes.
pub(crate) fn may_be_delegated(attr: &Attributes, level: FormatVersion, now: Now) -> bool {
    let is_young = |since: TimeNs| {
        let age = now.wall.raw().saturating_sub(since.raw());
        i128::from(age) < NEW_FOR.as_nanos() as i128
    };
    match attr.kind {
        FileKind::File if level >= FormatVersion::DELEGATED_ATTRS => true,
        FileKind::File => {
            level >= FormatVersion::DELEGATIONS && attr.content_version == 0 && is_young(attr.btime)
        }
        FileKind::Directory if level >= FormatVersion::DELEGATED_DIRS => true,
        FileKind::Directory => level >= FormatVersion::DELEGATED_OPS && is_young(attr.ctime),
        _ => false,
    }
}

/// One request's access to the inodes of a cell.
pub(crate) struct Access<'a> {
    leases: &'a mut LeaseTable,
    state: &'a MetaState,
    /// The accessing session, if it may hold leases.
    by: Option<SessionId>,
    now: Now,
    waits: Waits,
}

impl<'a> Access<'a> {
    pub(crate) fn new(
        leases: &'a mut LeaseTable,
        state: &'a MetaState,
        by: Option<SessionId>,
        now: Now,
    ) -> Self {
        Self { leases, state, by, now, waits: Waits::default() }
    }

    /// Accesses the entries of a directory. Returns whether the session now has a read lease on it.
    pub(crate) fn entries(&mut self, directory: InodeId) -> bool {
        let state = self.state;
        let now = self.now;
        let may_be_inherited = self.leases.awaits_inherited(now.mono)
            && state
                .namespace()
                .attributes(directory)
                .is_ok_and(|attr| may_be_delegated(&attr, state.format_version(), now));
        let leased = self.check(directory, may_be_inherited, FileKind::Directory);
        if !leased && !self.must_wait() {
            self.leases.record_directory_access(directory, now.mono);
        }
        leased
    }

    /// Accesses an object's attributes or content; otherwise like [`Access::entries`].
    pub(crate) fn object(&mut self, attr: &Attributes) -> bool {
        let leased =
            self.check(attr.inode, may_be_delegated(attr, self.state.format_version(), self.now), attr.kind);
        if !leased && !self.must_wait() && attr.kind == FileKind::File {
            self.leases.record_file_access(attr.inode, self.now.mono);
        }
        leased
    }

    /// Like [`Access::object`], for a listing, which must not wait for chunkservers that are down. A file whose length
    /// cannot be recovered from them is therefore listed as it is stored, without a lease.
    pub(crate) fn listed(&mut self, attr: &Attributes) -> bool {
        !self.leases.tails.is_stalled(attr.inode) && self.object(attr)
    }

    /// Accesses an object's attributes and returns the session's rights on it. With `delegate`, the session asks to
    /// buffer a file's attributes or a directory's entries.
    pub(crate) fn attributes(&mut self, attr: &Attributes, delegate: bool) -> Rights {
        let leased = self.object(attr);
        let level = self.state.format_version();
        let wanted = match attr.kind {
            FileKind::File => Rights::BUFFER_ATTRIBUTES.when(level >= FormatVersion::DELEGATED_ATTRS),
            FileKind::Directory if !attr.flags().has(InodeFlags::PINNED) => {
                Rights::BUFFER_ENTRIES.when(level >= FormatVersion::DELEGATED_DIRS)
            }
            _ => Rights::NONE,
        };
        let is_delegable = || attr.nlink > 0 && !self.state.cells().is_read_only() && !attr.is_in_snapshot();
        let delegated = match self.by {
            Some(by) if delegate && leased && is_delegable() => {
                self.leases.delegate(by, attr.inode, wanted, self.now.mono)
            }
            _ => Rights::NONE,
        };
        Rights::CACHE.when(leased) | delegated
    }

    /// Recalls the conflicting rights of other sessions and, unless the request must wait, grants a read lease. Returns
    /// whether the session has that lease.
    fn check(&mut self, inode: InodeId, may_be_inherited: bool, kind: FileKind) -> bool {
        if kind == FileKind::Directory && self.state.format_version() >= FormatVersion::SITES {
            let state = self.state;
            let is_large =
                || state.namespace().attributes(inode).is_ok_and(|attr| attr.size >= LARGE_DIRECTORY);
            self.leases.downgrade_directory(inode, self.by, self.now.mono, is_large);
        }
        if self.state.format_version() >= FormatVersion::DELEGATIONS {
            self.leases.check_conflict(inode, may_be_inherited, self.by, self.now.mono, &mut self.waits);
        }
        self.leases.tails.check(self.state, inode, self.by, &mut self.waits);
        let grant = if kind == FileKind::File { LeaseTable::grant_file } else { LeaseTable::grant };
        match self.by {
            Some(by) if !self.must_wait() => grant(self.leases, by, inode, self.now.mono),
            _ => false,
        }
    }

    /// Whether other sessions may have buffered changes, so that the stored state must not be returned.
    pub(crate) fn must_wait(&self) -> bool {
        !self.waits.is_empty()
    }

    /// Ends the access. Returns the cell, and the acknowledgements that the request must wait for.
    pub(crate) fn finish(self) -> (CellId, Waits) {
        (self.state.cell(), self.waits)
    }
}

impl LeaseTable {
    /// Returns the leased objects of removed snapshots.
    pub(crate) fn in_removed_snapshots(&self, state: &MetaState) -> Vec<InodeId> {
        // The objects of snapshots are numbered from `FIRST_COUNT` on, in pages of `PAGE_BITS` bits. Only the first
        // leased inode of each page is checked, and it decides for the whole page.
        let next_page =
            |inode: InodeId| InodeId::from_raw((inode.raw() | ((1 << PAGE_BITS) - 1)).saturating_add(1));
        let first_from = |from: InodeId| self.holders.range(from..).next().map(|(inode, _)| *inode);
        let start = InodeId::of_cell(state.cell(), FIRST_COUNT).map(next_page).and_then(first_from);
        let pages = std::iter::successors(start, |at| first_from(next_page(*at)).filter(|next| next > at));
        let removed = pages.filter(|first| !state.trees().is_in_snapshot(*first));
        removed
            .flat_map(|first| self.holders.range(first..next_page(first)).map(|(inode, _)| *inode))
            .collect()
    }

    /// Checks a read or change of an inode; `by` is the session, if any. Recalls another session's buffer rights and adds
    /// the acknowledgement to `waits`. `may_be_inherited` means that an earlier leader may have delegated the inode.
    pub(crate) fn check_conflict(
        &mut self,
        inode: InodeId,
        may_be_inherited: bool,
        by: Option<SessionId>,
        now: Duration,
        waits: &mut Waits,
    ) {
        match self.delegations.get(inode, now) {
            Some((holder, _)) if Some(holder) == by => {}
            Some((holder, rights)) => self.recall_delegation(holder, rights, inode, now, waits),
            None if may_be_inherited && waits.inherited.is_none() => self.wait_for_inherited(waits, by, now),
            None => {}
        }
    }

    /// Whether a session other than `by` may have buffered changes of an inode.
    pub(crate) fn may_be_buffered(&self, inode: InodeId, by: SessionId, now: Duration) -> bool {
        match self.delegations.get(inode, now) {
            Some((holder, _)) => holder != by,
            None => self.has_inherited(by, now),
        }
    }

    /// Recalls the buffer rights on inodes that the leader itself will change. Returns whether it must wait. Meanwhile none
    /// of them is delegated again, so that busy clients cannot prolong the wait.
    pub(crate) fn recall_all(&mut self, inodes: &[InodeId], now: Duration) -> bool {
        let mut waits = Waits::default();
        let may_be_inherited = self.awaits_inherited(now);
        for &inode in inodes {
            self.check_conflict(inode, may_be_inherited, None, now, &mut waits);
        }
        if waits.is_empty() {
            return false;
        }

        for &inode in inodes {
            self.record_directory_access(inode, now);
            self.record_file_access(inode, now);
        }
        true
    }

    /// Advances the recoveries of open tails, and returns the steps that are due. `copies_of` names the copies that may
    /// have a length.
    pub(crate) fn poll_tails(
        &mut self,
        state: &MetaState,
        copies_of: impl Fn(ChunkId) -> Vec<(ServerId, CopyStatus)>,
        now: Duration,
    ) -> Vec<(TailId, TailStep)> {
        // The tails are moved out for the call, because its callback borrows the whole table.
        let mut tails = std::mem::take(&mut self.tails);
        let steps = tails.poll(state, copies_of, |inode| self.recall_all(&[inode], now), now);
        self.tails = tails;
        steps
    }

    /// Records that a directory is being returned to a client without a read lease, which pauses its delegation.
    pub(crate) fn record_directory_access(&mut self, directory: InodeId, now: Duration) {
        self.directory_backoff.extend(directory, now);
    }

    /// Records that a file is being returned to a client without a read lease, which pauses the delegation of its
    /// attributes.
    pub(crate) fn record_file_access(&mut self, file: InodeId, now: Duration) {
        self.file_backoff.extend(file, now);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use mooseng_meta::{
        ClusterCommand, Command, Entry, InheritCommand, MemoryStore, Reply, Role, RootPosition,
    };
    use mooseng_types::ClusterId;

    use super::*;

    fn state_of(cell: CellId) -> MetaState {
        let mut state = MetaState::open(Arc::new(MemoryStore::new()), cell).unwrap();
        apply(&mut state, ClusterCommand::RaiseLevel { level: FormatVersion::CELLS });
        state
    }

    fn apply(state: &mut MetaState, command: impl Into<Command>) {
        let entry = Entry { stamp: TimeNs::from_raw(1), request: None, command: command.into() };
        assert_eq!(state.apply_entry(state.applied_index() + 1, &entry), Reply::Done);
    }

    /// Returns the rights of a session that asks for the delegation of a new cell's root directory.
    fn rights_in(mirror_of: Option<Role>) -> Rights {
        let mut root = state_of(CellId::ROOT);
        let mut cell = state_of(CellId::from_raw(2));
        apply(&mut root, ClusterCommand::Bootstrap { cluster: ClusterId::from_bytes([7; 16]), copies: 2 });
        let rows = cell.cells().rows_to_inherit(&root);
        apply(&mut cell, InheritCommand::Rows { from: RootPosition { epoch: 1, index: 2 }, rows });
        let settings = root.settings().unwrap();
        let directory = root.cells().root_directory_from(InodeId::ROOT).unwrap();
        apply(
            &mut cell,
            InheritCommand::Bootstrap {
                settings,
                region: String::new(),
                slot: 1,
                directory,
                mirror_of,
                member: None,
            },
        );

        let mut leases = LeaseTable::default();
        let session = SessionId::from_raw(1);
        let now = Now { mono: Duration::from_millis(1), wall: TimeNs::from_raw(1) };
        assert_eq!([1, 2].map(|epoch| leases.resumed(session, epoch, now.mono)), [false, true]);
        let attr = cell.namespace().attributes(cell.cell().root()).unwrap();
        Access::new(&mut leases, &cell, Some(session), now).attributes(&attr, true)
    }

    #[test]
    fn mirror_grants_read_leases_but_no_delegations() {
        assert_eq!(rights_in(None), Rights::CACHE | Rights::BUFFER_ENTRIES);
        assert_eq!(rights_in(Some(Role { generation: 1, primary: CellId::from_raw(1) })), Rights::CACHE);
    }
}
