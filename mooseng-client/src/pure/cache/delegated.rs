//! Applies delegated operations to the metadata cache (docs/design/leases.md).
//!
//! Under a delegation the client makes a change in its cache first, with the result that the masters will compute.
//! A function here returns `None` if the cache cannot decide the change, which must then go to the masters.

use std::time::Duration;

use bytes::Bytes;
use mooseng_types::{Attributes, FileKind, FileName, InodeFlags, InodeId, NewObject, SetAttr, TimeNs};

use super::{
    AttrReply, CacheEntry, CachedAttr, Listed, LookupResult, MetaCache, RequestStamp, Target, Until,
};
use crate::pure::lease::Buffered;

/// A client whose clock is further behind the masters' makes no delegated operations, because the masters judge a
/// delegation by the age of the directory's last change.
const BEHIND_MAX_NS: i64 = 60 * 1_000_000_000;
/// Retry delay after a delegation is refused, because other clients use the same files or the masters are of an earlier
/// release.
const REQUEST_BACKOFF: Duration = Duration::from_secs(1);

/// The result of a removal or rename.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct AppliedOp {
    /// The object.
    pub inode: InodeId,
    /// The object that a rename replaced.
    pub replaced: Option<InodeId>,
    /// The timestamp of the change, the same for the masters and for local programs.
    pub made: TimeNs,
}

/// The time of a change.
#[derive(Clone, Copy, Debug)]
pub struct OpTime {
    /// The client's stamp and clock.
    pub asked: RequestStamp,
    /// The wall-clock time.
    pub wall: TimeNs,
}

impl OpTime {
    /// Returns the timestamp for a change of these objects, never earlier than their last change. That is their
    /// `ctime`: a program may have set `mtime` to any time in the future.
    fn timestamp(&self, attrs: &[Attributes]) -> TimeNs {
        attrs.iter().fold(self.wall, |timestamp, attr| timestamp.max(attr.ctime))
    }
}

/// Whether a directory is a junction or about to become one, and so accepts no entries. An empty pinned directory is
/// about to become one, because other pinned directories are never empty.
fn is_junction(attr: &Attributes) -> bool {
    attr.flags().has(InodeFlags::JUNCTION) || (attr.flags().has(InodeFlags::PINNED) && attr.size == 0)
}

impl MetaCache {
    /// Returns the attributes of a directory whose entries this client may buffer.
    fn delegated_dir(&self, directory: InodeId, when: OpTime) -> Option<Attributes> {
        self.delegated_attr(directory, Buffered::Content, when)
            .filter(|attr| attr.kind == FileKind::Directory)
    }

    /// Returns the attributes of a file whose attributes this client may buffer.
    fn delegated_file(&self, file: InodeId, when: OpTime) -> Option<Attributes> {
        self.delegated_attr(file, Buffered::Attributes, when).filter(|attr| attr.kind == FileKind::File)
    }

    fn delegated_attr(&self, inode: InodeId, right: Buffered, when: OpTime) -> Option<Attributes> {
        let object =
            self.objects.get(&inode).filter(|object| object.lease.may_buffer(right, when.asked.at))?;
        let cached =
            object.attr.filter(|cached| cached.until == Until::LEASE && self.are_leased(when.asked.at))?;
        let is_behind = cached.value.ctime.raw().saturating_sub(when.wall.raw()) > BEHIND_MAX_NS;
        // The masters decide what an immutable or append-only object permits.
        let is_restricted = cached.value.flags().has(InodeFlags::RESTRICTIONS) || is_junction(&cached.value);
        (cached.value.nlink > 0 && !is_behind && !is_restricted).then_some(cached.value)
    }

    /// Whether the masters may delegate this file's attributes or this directory's names, as far as is known.
    pub(crate) fn wants_delegation(&mut self, inode: InodeId, now: Duration) -> bool {
        let known = self
            .attributes(inode, now)
            .filter(|known| known.is_leased() && now >= self.next_delegation_request);
        match known.map(|known| known.attr.kind) {
            Some(FileKind::File) => true,
            Some(FileKind::Directory) => !self.is_delegated(inode, now),
            _ => false,
        }
    }

    /// Applies the reply to a delegation request.
    #[doc(hidden)]
    pub fn insert_delegation(
        &mut self,
        reply: &AttrReply<Attributes>,
        requested_at: RequestStamp,
        stamp: u64,
        now: Duration,
    ) {
        self.insert_attributes(reply, requested_at, stamp, now);
        if !reply.delegated {
            self.next_delegation_request = now + REQUEST_BACKOFF;
        } else if reply.leased
            && self.may_lease(requested_at)
            && !self.changes.is_since(reply.attr.inode, requested_at, now)
            && let Some(object) = self.objects.get_mut(&reply.attr.inode)
        {
            object.lease.begin_delegation(stamp, now);
            object.lease.grant_buffer(Buffered::on_request(reply.attr.kind), requested_at.at);
        }
    }

    /// Returns the target of a name in a delegated directory, if it has no other name and matches `is_directory`.
    fn removable_entry(
        &mut self,
        place: (InodeId, &FileName),
        is_directory: bool,
        now: Duration,
    ) -> Option<Attributes> {
        let LookupResult::Found(known) = self.resolve(place.0, place.1.as_bytes(), now) else { return None };
        let CachedAttr { attr, .. } = known;
        let is_removable = known.is_leased()
            && !attr.flags().has(InodeFlags::RESTRICTIONS | InodeFlags::PINNED | InodeFlags::SNAPSHOT)
            && (attr.kind == FileKind::Directory) == is_directory
            && (is_directory || attr.nlink == 1);
        is_removable.then_some(attr)
    }

    /// Caches an object's attributes after a delegated operation.
    fn put_changed(&mut self, attr: Attributes, requested_at: RequestStamp) {
        self.changes.note(attr.inode, requested_at.stamp, requested_at.at);
        if let Some(object) = self.objects.get_mut(&attr.inode) {
            object.attr =
                Some(CacheEntry { value: attr, requested_at: requested_at.stamp + 1, until: Until::LEASE });
        }
    }

    /// Caches a directory's attributes and changed entry after a delegated operation.
    fn put_local_name(
        &mut self,
        directory: Attributes,
        name: &FileName,
        target: Target,
        requested_at: RequestStamp,
    ) {
        self.put_changed(directory, requested_at);
        let Some(object) = self.objects.get_mut(&directory.inode) else { return };
        let known = object.directory.get_or_insert_default();
        known.in_order = None;
        // A fully cached directory needs no negative entry: a name that it lacks is absent.
        if known.listed == Listed::Complete && target == Target::Nowhere {
            self.entry_count -= usize::from(known.names.remove(name.as_bytes()).is_some());
        } else {
            let name = Bytes::copy_from_slice(name.as_bytes());
            self.put_name(directory.inode, name, target, requested_at.stamp + 1, Until::LEASE);
        }
    }

    /// Creates an object with this inode number, if the directory is delegated and the name is free. Returns the
    /// attributes that the masters will give it.
    /// A umask has removed the bits `umasked` from the mode; a default ACL takes its place.
    pub(crate) fn make_masked(
        &mut self,
        parent: InodeId,
        name: &FileName,
        new: &NewObject,
        umasked: u16,
        inode: InodeId,
        when: OpTime,
    ) -> Option<Attributes> {
        let parent_attr =
            self.delegated_dir(parent, when).filter(|parent_attr| parent_attr.nlink < u32::MAX)?;
        if self.resolve(parent, name.as_bytes(), when.asked.at) != LookupResult::Absent {
            return None;
        }
        let timestamp = when.timestamp(&[parent_attr]);
        let attr = new
            .attributes(inode, parent_attr.mode, parent_attr.gid, timestamp)
            .with_class(parent_attr.class()?);
        let (attr, acls) = self.inherited(&parent_attr, attr, umasked, when.asked.at)?;
        self.evict_if_full();
        self.put_local_name(parent_attr.with_entry(new.kind, timestamp), name, Target::To(inode), when.asked);
        let object = self.object(inode);
        object.lease.grant_to_creator(when.asked.stamp, when.asked.at);
        object.acls = acls;
        self.put_changed(attr, when.asked);
        if new.kind == FileKind::Directory {
            self.mark_empty(inode);
        }
        Some(attr)
    }

    /// Marks a newly created directory as fully cached.
    pub fn mark_empty(&mut self, directory: InodeId) {
        if let Some(object) = self.objects.get_mut(&directory).filter(|object| object.lease.may_cache()) {
            object.directory.get_or_insert_default().listed = Listed::Complete;
        }
    }

    /// Removes the only name of a file, or an empty directory, if the directories involved are delegated.
    pub fn remove_name(
        &mut self,
        place: (InodeId, &FileName),
        is_directory: bool,
        when: OpTime,
    ) -> Option<AppliedOp> {
        let parent_attr = self.delegated_dir(place.0, when)?;
        let gone = self.removable_entry(place, is_directory, when.asked.at)?;
        // A directory is known to be empty only while it is delegated too. Its size is the number of its names.
        if is_directory && self.delegated_dir(gone.inode, when).is_none_or(|directory| directory.size > 0) {
            return None;
        }
        let timestamp = when.timestamp(&[parent_attr, gone]);
        self.put_local_name(
            parent_attr.without_entry(gone.kind, timestamp),
            place.1,
            Target::Nowhere,
            when.asked,
        );
        self.put_changed(unlinked(gone, timestamp), when.asked);
        Some(AppliedOp { inode: gone.inode, replaced: None, made: timestamp })
    }

    /// Renames a file with a single link, possibly over another, if both directories are delegated.
    pub fn move_name(
        &mut self,
        from: (InodeId, &FileName),
        to: (InodeId, &FileName),
        may_replace: bool,
        when: OpTime,
    ) -> Option<AppliedOp> {
        let now = when.asked.at;
        // `old` and `new` are the attributes of the two directories.
        let old = self.delegated_dir(from.0, when)?;
        let new = self.delegated_dir(to.0, when)?;
        let moved = self.removable_entry(from, false, now)?;
        let replaced = match self.resolve(to.0, to.1.as_bytes(), now) {
            LookupResult::Absent => None,
            _ if may_replace => Some(self.removable_entry(to, false, now)?),
            LookupResult::Found(_) | LookupResult::Unknown => return None,
        };
        if replaced.is_some_and(|replaced| replaced.inode == moved.inode) {
            return None;
        }
        let timestamp = when.timestamp(&[old, new, moved, replaced.unwrap_or(moved)]);
        self.put_local_name(old.without_entry(moved.kind, timestamp), from.1, Target::Nowhere, when.asked);
        // Within one directory, the step above has just changed the attributes, so they are read again.
        let new = if from.0 == to.0 { self.delegated_dir(to.0, when)? } else { new };
        let new = if replaced.is_some() { new.without_entry(moved.kind, timestamp) } else { new };
        self.put_local_name(new.with_entry(moved.kind, timestamp), to.1, Target::To(moved.inode), when.asked);
        if let Some(replaced) = replaced {
            self.put_changed(unlinked(replaced, timestamp), when.asked);
        }
        self.put_changed(moved.with(|attr| attr.ctime = timestamp), when.asked);
        Some(AppliedOp {
            inode: moved.inode,
            replaced: replaced.map(|replaced| replaced.inode),
            made: timestamp,
        })
    }

    /// Changes attributes of a delegated directory or file. Returns them, and whether the change revokes access rights.
    pub(crate) fn change_attributes(
        &mut self,
        object: InodeId,
        change: &SetAttr,
        when: OpTime,
    ) -> Option<(Attributes, bool)> {
        let known = self.delegated_dir(object, when).or_else(|| self.delegated_file(object, when))?;
        if change.size.is_some() {
            return None;
        }
        let attr = known.with_change(change, when.timestamp(&[known]));
        self.put_changed(attr, when.asked);
        Some((attr, change.reduces_access(&known)))
    }

    /// Extends or ends a directory's delegation after the masters have applied an operation in it.
    pub fn update_delegation(&mut self, directory: InodeId, is_extended: bool, requested_at: Duration) {
        let Some(object) = self.objects.get_mut(&directory) else { return };
        if is_extended {
            object.lease.extend_buffer(Buffered::Content, requested_at);
        } else {
            object.lease.revoke_buffer(Buffered::Content);
        }
    }
}

/// Returns the attributes of an object that has lost its last name at `timestamp`.
fn unlinked(attr: Attributes, timestamp: TimeNs) -> Attributes {
    attr.with(|attr| {
        attr.nlink = 0;
        attr.ctime = timestamp;
    })
}
