//! The passes of a restore. They enter only the directories that may have changed, and ignore flags such as immutable.
//!
//! An object has another inode number in each snapshot, called `shown` here; its live number is the `original`. The
//! *safety snapshot* has the tree as it was before the restore, so that the restore can be undone.

use std::collections::BTreeMap;

use mooseng_types::quota::Account;
use mooseng_types::{FileKind, FileName, FsError, InodeFlags, InodeId, TimeNs};

use super::original::Original;
use super::walk::Entry;
use super::walk::{CHANGE_COST, Halt, Visited, Walk};
use crate::codec::v1::row::decode;
use crate::inode::Dentry;
use crate::key;
use crate::op::Place;
use crate::op::create::LINKS_MAX;
use crate::op::quota;
use crate::quota::Quota;
use crate::tables::Trees;
use crate::tree_job::{Frame, FrameKind, ObjectState, Task};

/// The before-images that are read at a time.
const IMAGES_MAX: usize = 128;

impl Trees<'_> {
    /// Whether a directory's quota, if any, has room once a live tree is replaced by one of a snapshot.
    pub(crate) fn has_room_for_restore(
        self,
        limited: InodeId,
        (live, shown): (InodeId, InodeId),
        now: TimeNs,
    ) -> bool {
        let account = Account::Directory(limited);
        let amount = |inode| {
            self.tables
                .accounts()
                .account_usage(Account::Directory(inode))
                .amount(self.tables.quotas.counts(account))
        };
        // A tree that is over its limit may keep its size.
        self.tables.accounts().quota(account, now).is_none_or(|status| {
            (status.used - amount(live) + amount(shown)).fits(status.limit.zip(status.used, u64::max))
        })
    }
}

impl Walk<'_> {
    /// Returns the number of the snapshot, and the original of an object in it.
    fn original(&self, shown: InodeId) -> Result<(u64, InodeId), FsError> {
        self.tables.rows.trees.original(shown).ok_or(FsError::Stale)
    }

    /// Returns a live directory's number in the snapshot, if it may have a name in the restored tree there. One that was
    /// moved in later can appear to.
    fn in_snapshot(&self, inode: InodeId) -> Option<InodeId> {
        let source = self.job.wanted.task.source()?;
        let (number, _) = self.original(source).ok()?;
        let shown = self.tables.rows.trees.snapshots.get(&number)?.shown(inode)?;
        self.tables.trees().is_within(source, shown, &mut self.in_snapshot.borrow_mut()).then_some(shown)
    }

    /// Returns an object's number in the safety snapshot, unless it is younger.
    fn in_safety(&self, inode: InodeId) -> Option<InodeId> {
        let Task::Restore { safety, .. } = self.job.wanted.task else { return None };
        self.tables
            .rows
            .trees
            .snapshots
            .get(&safety)?
            .shown(inode)
            .filter(|shown| self.tables.inode(*shown).is_some())
    }

    /// Whether the safety snapshot has an entry, which may then be removed. That it has the object proves nothing,
    /// because the object may have been moved into the tree since. For the same reason, no pass enters a directory that
    /// was moved in.
    pub(super) fn is_kept_safe(&self, place: Place<'_>, inode: InodeId) -> bool {
        let kept = self.in_safety(place.dir).and_then(|directory| self.tables.dentry(directory, place.name));
        // A directory gets the state `Name` only after it has passed this test, and may have been moved aside since.
        let is_noted_directory = || {
            self.tables.inode(inode).is_some_and(|row| row.is_dir())
                && matches!(self.object_state(inode), Some(ObjectState::Name(_)))
        };
        kept.is_some_and(|dentry| Some(dentry.inode) == self.in_safety(inode)) || is_noted_directory()
    }

    /// Whether a live object has a name in the restored tree.
    fn is_in_tree(&mut self, inode: InodeId) -> bool {
        let mut passed = BTreeMap::new();
        let is_within = self.tables.trees().is_within(self.job.wanted.directory, inode, &mut passed);
        self.spend(passed.len());
        is_within
    }

    /// Notes some of the changes, and returns whether that was all.
    pub(super) fn find_changes(&mut self) -> Result<bool, FsError> {
        let sides = (self.job.wanted.task.source().ok_or(FsError::Invalid)?, self.job.wanted.directory);
        let (found, next) =
            self.tables.trees().changes_between(sides, &self.job.cursor, IMAGES_MAX, |inode| {
                self.object_state(inode).is_some()
            })?;
        for inode in found {
            self.put_object_state(inode, &ObjectState::Changed);
        }
        self.spend(IMAGES_MAX * CHANGE_COST);
        self.job.cursor = next;
        Ok(self.job.cursor.is_empty())
    }

    /// Notes the name of a live directory that the snapshot has elsewhere. A frame's source is the directory that its target
    /// will become, or else the target.
    pub(super) fn locate(&mut self, frame: &Frame, entry: &Entry) -> Visited {
        if !entry.is_dir()
            || self.has_flag(entry.inode, InodeFlags::JUNCTION)
            || !self.is_kept_safe(Place { dir: frame.target, name: &entry.name }, entry.inode)
        {
            return Ok(None);
        }
        self.spend(CHANGE_COST);
        let enter = |source| Frame::new(FrameKind::Existing, source, entry.inode);
        let wanted = self
            .tables
            .dentry(frame.source, &entry.name)
            .filter(|dentry| frame.source != frame.target && dentry.kind == entry.kind);
        if let Some(shown) = self.in_snapshot(entry.inode) {
            if wanted.is_none_or(|dentry| dentry.inode != shown) {
                self.put_object_state(entry.inode, &ObjectState::Name(entry.name.clone()));
            }
            // Only a directory that `find_changes` has noted needs a visit.
            return Ok(self.object_state(shown).map(|_| enter(shown)));
        }
        // The snapshot lacks this directory. If it has another of the same name, whose original has left the tree, this
        // one will take that one's contents.
        let predecessor = match wanted {
            Some(dentry) if !self.is_in_tree(self.original(dentry.inode)?.1) => dentry.inode,
            _ => return Ok(Some(enter(entry.inode))),
        };
        // The leader has checked the other quotas, but could not pair these two.
        if !self.tables.trees().has_room_for_restore(
            entry.inode,
            (entry.inode, predecessor),
            self.tables.accounts().steady_now(),
        ) {
            return Err(FsError::QuotaExceeded.into());
        }
        Ok(Some(enter(predecessor)))
    }

    pub(super) fn restore_entry(&mut self, frame: &Frame, entry: &Entry) -> Visited {
        let place = Place { dir: frame.target, name: &entry.name };
        let present = self.tables.dentry(frame.target, &entry.name);
        self.spend(2);
        if entry.is_dir() {
            return self.restore_directory(place, entry.inode, present);
        }
        let usable = self.usable_for(entry.inode, present)?;
        let is_in_place = usable.is_some() && usable == present.map(|dentry| dentry.inode);
        if is_in_place {
            return Ok(None);
        }
        if !self.free_name(place, present)? {
            return Ok(None);
        }
        let Some(usable) = usable else {
            return self.copy_leaf(place, Original::read(self.tables, entry.inode)?);
        };
        self.trash_existing(place);
        self.add_link(place, usable);
        self.job.objects += 1;
        Ok(None)
    }

    /// Returns the live object that can stand for one of the snapshot: its copy, or its unchanged original in the tree.
    fn usable_for(&mut self, shown: InodeId, present: Option<Dentry>) -> Result<Option<InodeId>, FsError> {
        if self.object_state(shown).is_some() {
            return Ok(self.earlier_copy(shown));
        }
        let (number, original) = self.original(shown)?;
        let is_here = present.is_some_and(|dentry| dentry.inode == original);
        // An inode without an image has not changed since the snapshot.
        if is_here && self.tables.rows.head(&key::inode(original)).as_of(number).is_none() {
            return Ok(Some(original));
        }
        self.spend(CHANGE_COST);
        let may_link = self.tables.inode(original).is_some_and(|row| (1..LINKS_MAX).contains(&row.nlink));
        let is_in_tree = is_here || (may_link && self.is_in_tree(original));
        let is_usable = is_in_tree
            && Original::read(self.tables, original)?.is_like(&Original::read(self.tables, shown)?);
        Ok(is_usable.then_some(original))
    }

    /// Moves a directory away from a name, to be moved back elsewhere or pruned. Returns `false` if the name's object stays.
    pub(super) fn free_name(&mut self, place: Place<'_>, present: Option<Dentry>) -> Result<bool, FsError> {
        let Some(Dentry { inode, kind }) = present else { return Ok(true) };
        let aside =
            FileName::parse(format!(".mooseng-{:016x}-{}", self.job.wanted.token, inode.raw()).as_bytes())?;
        if self.has_flag(inode, InodeFlags::PINNED) || self.is_stage(place.name) {
            self.skip_entry(FsError::InUse);
            return Ok(false);
        }
        if !self.is_kept_safe(place, inode) || self.tables.dentry(place.dir, &aside).is_some() {
            self.skip_entry(FsError::Exists);
            return Ok(false);
        }
        if kind == FileKind::Directory {
            self.move_entry(place, Place { dir: place.dir, name: &aside });
            self.put_object_state(inode, &ObjectState::Name(aside));
        }
        Ok(true)
    }

    /// Returns the place of a renamed directory that can move into another.
    fn renamed(&mut self, directory: InodeId, into: InodeId) -> Option<(InodeId, FileName)> {
        let ObjectState::Name(name) = self.object_state(directory)? else { return None };
        let row = self.tables.inode(directory)?;
        let is_there = self.tables.dentry(row.parent, &name).is_some_and(|dentry| dentry.inode == directory);
        let can_move = !row.flags.has(InodeFlags::PINNED)
            && self.tables.accounts().ancestors(into).all(|at| at != directory);
        (is_there && can_move && self.is_in_tree(directory)).then_some((row.parent, name))
    }

    /// A directory that still exists gets its name back, because a copy would lack its exports and snapshots.
    fn restore_directory(&mut self, place: Place<'_>, shown: InodeId, present: Option<Dentry>) -> Visited {
        let (number, original) = self.original(shown)?;
        let enter = |target| Frame::new(FrameKind::Existing, shown, target);
        let directory =
            present.filter(|dentry| dentry.kind == FileKind::Directory).map(|dentry| dentry.inode);
        match directory {
            Some(present) if self.has_flag(present, InodeFlags::JUNCTION) => return Ok(None),
            Some(present) if !self.is_kept_safe(place, present) => {
                self.skip_entry(FsError::Exists);
                return Ok(None);
            }
            Some(present) if present == original => {
                return Ok(self.object_state(shown).map(|_| enter(present)));
            }
            _ => {}
        }
        let renamed = self.renamed(original, place.dir);
        let is_new = |inode: &InodeId| self.in_snapshot(*inode).is_none();
        // If the original cannot be moved back, a directory that has its name and that the snapshot lacks takes its
        // place.
        if let Some(successor) = directory.filter(|directory| renamed.is_none() && is_new(directory)) {
            self.restore_quota((number, original), successor);
            return Ok(Some(enter(successor)));
        }
        if !self.free_name(place, present)? {
            return Ok(None);
        }
        self.trash_existing(place);
        if let Some((dir, name)) = renamed {
            self.move_entry(Place { dir, name: &name }, place);
            self.job.objects += 1;
            return Ok(Some(enter(original)));
        }
        let copy = self.create(place.dir, &Original::read(self.tables, shown)?)?;
        self.add_first_name(place, copy);
        self.restore_quota((number, original), copy.inode);
        Ok(Some(enter(copy.inode)))
    }

    /// Gives a directory without a quota that of the one which it replaces.
    fn restore_quota(&mut self, (number, original): (u64, InodeId), directory: InodeId) {
        let key = key::usage::quota(self.tables.cell, Account::Directory(original));
        let account = Account::Directory(directory);
        if let Some(value) = self.tables.rows.get_in(number, &key)
            && !self.tables.quotas.limits.contains_key(&account)
        {
            quota::put(self.tables, account, Some(&decode::<Quota>(&key, &value)));
        }
    }

    /// Removes a live entry that the snapshot lacks. For a directory that both have, it returns a frame if their
    /// contents may differ.
    pub(super) fn prune_entry(&mut self, frame: &Frame, entry: &Entry) -> Visited {
        let wanted = (frame.kind == FrameKind::Existing)
            .then(|| self.tables.dentry(frame.source, &entry.name))
            .flatten();
        self.spend(2);
        let Some(wanted) = wanted else { return self.remove_entry(frame, entry) };
        if !entry.is_dir() || wanted.kind != entry.kind || self.has_flag(entry.inode, InodeFlags::JUNCTION) {
            return Ok(None);
        }
        let may_differ =
            self.original(wanted.inode)?.1 != entry.inode || self.object_state(wanted.inode).is_some();
        let place = Place { dir: frame.target, name: &entry.name };
        let was_moved_in =
            may_differ && self.in_safety(entry.inode).is_some() && !self.is_kept_safe(place, entry.inode);
        Ok((may_differ && !was_moved_in).then(|| Frame::new(FrameKind::Existing, wanted.inode, entry.inode)))
    }

    /// Gives a directory its attributes, once its entries no longer change.
    pub(super) fn restore_attributes(&mut self, frame: &Frame) -> Result<(), Halt> {
        let wanted = Original::read(self.tables, frame.source)?;
        if !wanted.is_like(&Original::read(self.tables, frame.target)?) {
            self.spend(CHANGE_COST);
            self.finish(wanted, frame.target)?;
        }
        Ok(())
    }
}
