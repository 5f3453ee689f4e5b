//! The state of one path, and its local changes. Each change takes a fresh dot.
//!
//! A *dot* is the unique id of one change. Concurrent changes in several members leave a path with several versions.
//! A directory, or else the version of the highest *rank*, has the path's own name. The others appear as *conflict
//! files*, with a tag in their names. A *register* is a set of attributes together with the change that set them.

use mooseng_types::{FileKind, TimeNs};

use super::attributes::{Register, Update};
use super::{Attributes, Change, Dot, VersionVector};
use crate::object_id::ObjectId;

/// The set-user-ID and set-group-ID bits.
const SET_ID_BITS: u16 = 0o6000;

/// One immutable state of an object at a path. Its dot identifies its content.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Version {
    /// The change that made it.
    pub dot: Dot,
    /// The highest keeps the name. Its dot is the tag of the conflict name. An edit of a conflict file inherits it.
    pub rank: Change,
    /// The change that put the object at this path. Edits inherit it.
    pub origin: Dot,
    /// The object's type.
    pub kind: FileKind,
    /// The object that held the content in the writer's cell. Other versions, at any path, may name the same one.
    pub object: ObjectId,
    /// The attributes when it was made; `None` for a directory.
    pub(crate) attributes: Option<Register>,
}

impl Version {
    /// Returns whether it is a directory.
    #[must_use]
    pub fn is_directory(&self) -> bool {
        self.kind == FileKind::Directory
    }

    /// Returns the sort key that puts the highest rank first.
    pub(crate) fn order(&self) -> std::cmp::Reverse<(Change, Dot)> {
        std::cmp::Reverse((self.rank, self.dot))
    }

    /// Whether an update of attributes applies to this version.
    fn takes(&self, update: &Update) -> bool {
        update.made_on == self.dot || update.origin == Some(self.origin)
    }
}

/// The concurrent versions of a path. The default stands for a path without an entry.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct Entry {
    /// Covers the changes of this path that the entry reflects. A covered version that is absent has been superseded.
    pub(crate) seen: VersionVector,
    /// By descending rank.
    pub(crate) versions: Vec<Version>,
    /// By ascending dot.
    pub(crate) updates: Vec<Update>,
    /// The attributes of all directories at this path. They outlast a removal, because a child may survive it.
    pub(crate) directory: Option<Register>,
}

impl Entry {
    /// Returns the vector of the changes that the entry reflects.
    #[must_use]
    pub fn seen(&self) -> &VersionVector {
        &self.seen
    }

    /// Returns the versions, by descending rank.
    #[must_use]
    pub fn versions(&self) -> &[Version] {
        &self.versions
    }

    /// Returns the version with a dot.
    #[must_use]
    pub fn version(&self, dot: Dot) -> Option<&Version> {
        self.versions.iter().find(|version| version.dot == dot)
    }

    /// Returns whether the entry has no version.
    #[must_use]
    pub fn is_tombstone(&self) -> bool {
        self.versions.is_empty()
    }

    /// Returns whether a version is a directory. Otherwise a directory at this path ends with its last child, so a local
    /// change in such a directory must [`add`](Self::add) it first.
    #[must_use]
    pub fn has_directory(&self) -> bool {
        self.versions.iter().any(Version::is_directory)
    }

    /// Returns the attributes of the directory at this path, even if it has been removed.
    #[must_use]
    pub fn directory_attributes(&self) -> Option<&Attributes> {
        self.directory.as_ref().map(|register| &register.value)
    }

    /// Returns the current attributes of one of the entry's versions.
    #[must_use]
    pub fn attributes(&self, version: &Version) -> Attributes {
        self.register(version).map(|register| register.value).unwrap_or_default()
    }

    /// Records a new object, or the target of a rename. It ranks above the other versions, which stay: the caller
    /// removes one that it replaces. A directory supersedes the other directories.
    pub fn add(&mut self, change: Change, kind: FileKind, object: ObjectId, attributes: Attributes) {
        let rank = change.above(self.versions.first().map(|version| version.rank));
        self.insert(change, rank, kind, object, attributes);
    }

    /// Records a write to an open file whose version has been superseded. Only its stamp ranks it.
    pub fn add_concurrent(&mut self, change: Change, object: ObjectId, attributes: Attributes) {
        self.insert(change, change, FileKind::File, object, attributes);
    }

    /// Records a change of the content of version `on`, which keeps its visible name. `has_children` tells whether a
    /// directory exists at this path through its children, and so has the path's own name. Returns `false`, and changes
    /// nothing, if there is no such version or it is a directory.
    pub fn edit(
        &mut self,
        on: Dot,
        change: Change,
        object: ObjectId,
        mtime: TimeNs,
        has_children: bool,
    ) -> bool {
        let Some(at) = self.versions.iter().position(|old| old.dot == on && !old.is_directory()) else {
            return false;
        };
        let old = &self.versions[at];
        // The version that has the path's own name must stay above the others. Any other is a conflict file, which
        // keeps the tag in its name, and must not rise in rank.
        let rank = if at == 0 && !has_children && !self.has_directory() {
            change.above(self.versions.get(1).map(|next| next.rank))
        } else if at > 0 && self.versions[0].rank.stamp == old.rank.stamp {
            // Between equal stamps the dot decides, and could rank the conflict file first. So its stamp is lowered.
            Change { stamp: TimeNs::from_raw(old.rank.stamp.raw().saturating_sub(1)), dot: self.tag(at) }
        } else {
            Change { stamp: old.rank.stamp, dot: self.tag(at) }
        };
        let attributes = self.register(old).map(|mut register| {
            register.value.mtime = mtime;
            register
        });
        self.versions[at] = Version { dot: change.dot, rank, object, attributes, ..*old };
        self.finish(change.dot);
        true
    }

    /// Records the removal of version `on`, or its rename to another path. Returns `false`, and changes nothing, if
    /// there is no such version. Directories are removed together.
    pub fn remove(&mut self, on: Dot, dot: Dot) -> bool {
        match self.version(on).map(Version::is_directory) {
            None => return false,
            Some(true) => self.remove_directory(dot),
            Some(false) => {
                self.versions.retain(|version| version.dot != on);
                self.finish(dot);
            }
        }
        true
    }

    /// Records the removal of the directory at this path.
    pub fn remove_directory(&mut self, dot: Dot) {
        self.versions.retain(|version| !version.is_directory());
        self.finish(dot);
    }

    /// Records new attributes of version `on`. They also apply to concurrent edits of it, and do not prevent a
    /// concurrent removal. Returns `false`, and changes nothing, if there is no such version.
    pub fn set_attributes(&mut self, on: Dot, change: Change, value: Attributes) -> bool {
        let Some(version) = self.version(on) else { return false };
        if version.is_directory() {
            self.set_directory_attributes(change, value);
            return true;
        }
        let set_by = change.above(self.register(version).map(|register| register.set_by));
        // The update applies to all versions of the same origin, unless the writer has seen several and chosen one.
        let is_alone = self.versions.iter().all(|other| other.dot == on || other.origin != version.origin);
        let origin = is_alone.then_some(version.origin);
        // The new update supersedes those that were made for this version alone, and those for the same origin.
        self.updates.retain(|old| match old.origin {
            None => old.made_on != on,
            Some(_) => old.origin != origin,
        });
        let at = self.updates.partition_point(|old| old.dot() < change.dot);
        self.updates.insert(at, Update { register: Register { set_by, value }, made_on: on, origin });
        self.finish(change.dot);
        true
    }

    /// Records new attributes of the directory at this path.
    pub fn set_directory_attributes(&mut self, change: Change, value: Attributes) {
        let set_by = change.above(self.directory.as_ref().map(|register| register.set_by));
        self.directory = Some(Register { set_by, value });
        self.seen.observe(change.dot);
    }

    fn insert(&mut self, change: Change, rank: Change, kind: FileKind, object: ObjectId, value: Attributes) {
        let attributes = if kind == FileKind::Directory {
            self.versions.retain(|version| !version.is_directory());
            self.set_directory_attributes(change, value);
            None
        } else {
            Some(Register { set_by: change, value })
        };
        self.versions.push(Version { dot: change.dot, rank, origin: change.dot, kind, object, attributes });
        self.finish(change.dot);
    }

    /// Completes a local change, which also supersedes the updates that apply to no version.
    fn finish(&mut self, dot: Dot) {
        self.seen.observe(dot);
        self.versions.sort_unstable_by_key(Version::order);
        self.updates.retain(|update| self.versions.iter().any(|version| version.takes(update)));
    }

    /// Returns the current attributes of a version: its own, or those of the latest update that applies to it.
    fn register(&self, version: &Version) -> Option<Register> {
        let Some(own) = &version.attributes else { return self.directory.clone() };
        let later = self.updates.iter().filter(|new| version.takes(new) && new.register.set_by > own.set_by);
        let Some(update) = later.max_by_key(|update| update.register.set_by) else {
            return Some(own.clone());
        };
        let mut register = update.register.clone();
        if update.made_on != version.dot {
            // The update was made on another version, so its author has not seen this content. It therefore neither
            // changes the mtime, nor sets a set-ID bit that this version lacks for the same owner and group.
            let new = &mut register.value;
            let old = &own.value;
            let kept = if (new.uid, new.gid) == (old.uid, old.gid) { old.mode } else { 0 };
            new.mode &= !SET_ID_BITS | kept;
            new.mtime = old.mtime;
        }
        Some(register)
    }
}
