//! Applies delegated operations to the metadata cache (docs/design/leases.md).

use std::time::Duration;

use bytes::Bytes;
use mooseng_types::{Attr, FileKind, FileName, InodeId, NewObject, SetAttr, TimeNs};

use super::{Asked, DELEGATED_FOR, Fact, Known, Leads, Listed, Looked, MetaCache, Object, ToldAttr, Until};

/// A client whose clock is further behind the masters' makes no delegated operations, because the masters judge a
/// delegation by the age of the directory's last change.
const BEHIND_MAX_NS: i64 = 60 * 1_000_000_000;
/// How long a client uses an attribute delegation after requesting it. The masters honour it five times as long.
const ATTRIBUTES_FOR: Duration = Duration::from_secs(1);
/// Retry delay after a delegation is refused, because other clients use the same files or the masters are of an earlier
/// release.
const ASK_AGAIN: Duration = Duration::from_secs(1);

/// The result of a removal or rename.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Done {
    /// The object.
    pub inode: InodeId,
    /// The object that a rename replaced.
    pub replaced: Option<InodeId>,
    /// The timestamp of the change, the same for the masters and for local programs.
    pub made: TimeNs,
}

/// The time of a change.
#[derive(Clone, Copy, Debug)]
pub struct When {
    /// The client's stamp and clock.
    pub asked: Asked,
    /// The wall-clock time.
    pub wall: TimeNs,
}

impl When {
    /// Returns the timestamp for a change of these objects, never earlier than their last change.
    fn made(&self, attrs: &[Attr]) -> TimeNs {
        attrs.iter().fold(self.wall, |made, attr| made.max(attr.ctime).max(attr.mtime))
    }
}

impl MetaCache {
    /// Returns the attributes of a delegated directory. The masters recall it before serving its names to another
    /// client.
    fn own(&self, directory: InodeId, when: When) -> Option<Attr> {
        let object = self.objects.get(&directory).filter(|object| when.asked.at < object.delegated_until)?;
        self.own_fact(object, when).filter(|attr| attr.kind == FileKind::Directory)
    }

    /// Returns the attributes of a file with an attribute delegation.
    fn own_file(&self, file: InodeId, when: When) -> Option<Attr> {
        let object = self.objects.get(&file).filter(|object| when.asked.at < object.attributes_until)?;
        self.own_fact(object, when).filter(|attr| attr.kind == FileKind::File)
    }

    fn own_fact(&self, object: &Object, when: When) -> Option<Attr> {
        let fact = object.attr.filter(|fact| fact.until == Until::LEASE && self.are_leased(when.asked.at))?;
        let is_behind = fact.value.ctime.raw().saturating_sub(when.wall.raw()) > BEHIND_MAX_NS;
        (fact.value.nlink > 0 && !is_behind).then_some(fact.value)
    }

    /// Whether the masters may delegate this file's attributes or this directory's names, as far as is known.
    pub(in crate::session) fn wants_to_own(&mut self, inode: InodeId, now: Duration) -> bool {
        let known = self.attr(inode, now).filter(|known| known.is_leased() && now >= self.ask_to_own_at);
        match known.map(|known| known.attr.kind) {
            Some(FileKind::File) => true,
            Some(FileKind::Directory) => !self.is_delegated(inode, now),
            _ => false,
        }
    }

    /// Applies the reply to a delegation request.
    pub fn left_object(&mut self, told: &ToldAttr, asked: Asked, stamp: u64, now: Duration) {
        self.learn(told, asked, stamp, now);
        if !told.delegated {
            self.ask_to_own_at = now + ASK_AGAIN;
        } else if told.leased
            && self.may_lease(asked)
            && !self.changes.is_since(told.attr.inode, asked, now)
            && let Some(object) = self.objects.get_mut(&told.attr.inode)
        {
            match told.attr.kind {
                FileKind::Directory => object.delegated_until = asked.at + DELEGATED_FOR,
                _ => object.attributes_until = asked.at + ATTRIBUTES_FOR,
            }
        }
    }

    /// Returns the target of a name in a delegated directory, if it has no other name and matches `is_directory`.
    fn own_entry(&mut self, place: (InodeId, &FileName), is_directory: bool, now: Duration) -> Option<Attr> {
        let Looked::Found(known) = self.lookup(place.0, place.1.as_bytes(), now) else { return None };
        let Known { attr, .. } = known;
        let is_right = known.is_leased()
            && (attr.kind == FileKind::Directory) == is_directory
            && (is_directory || attr.nlink == 1);
        is_right.then_some(attr)
    }

    /// Caches an object's attributes after a delegated operation.
    fn put_changed(&mut self, attr: Attr, asked: Asked) {
        self.changes.note(attr.inode, asked.stamp, asked.at);
        if let Some(object) = self.objects.get_mut(&attr.inode) {
            object.attr = Some(Fact { value: attr, asked: asked.stamp + 1, until: Until::LEASE });
        }
    }

    /// Caches a directory's attributes and changed entry after a delegated operation.
    fn put_own_name(&mut self, directory: Attr, name: &FileName, leads: Leads, asked: Asked) {
        self.put_changed(directory, asked);
        let Some(object) = self.objects.get_mut(&directory.inode) else { return };
        let known = object.directory.get_or_insert_default();
        known.in_order = None;
        if known.listed == Listed::Whole && leads == Leads::Nowhere {
            self.facts -= usize::from(known.names.remove(name.as_bytes()).is_some());
        } else {
            let name = Bytes::copy_from_slice(name.as_bytes());
            self.put_name(directory.inode, name, leads, (asked.stamp + 1, Until::LEASE));
        }
    }

    /// Creates an object with this inode number, if the directory is delegated and the name is free. Returns the
    /// attributes that the masters will give it.
    pub fn make(
        &mut self,
        (parent, name): (InodeId, &FileName),
        new: &NewObject,
        inode: InodeId,
        when: When,
    ) -> Option<Attr> {
        let above = self.own(parent, when).filter(|above| above.nlink < u32::MAX)?;
        if self.lookup(parent, name.as_bytes(), when.asked.at) != Looked::Absent {
            return None;
        }
        let made = when.made(&[above]);
        let attr = new.attr(inode, (above.mode, above.gid), made);
        self.make_room();
        self.put_own_name(above.with_entry(new.kind, made), name, Leads::To(inode), when.asked);
        let object = self.object(inode);
        object.leased = Some(when.asked.stamp);
        object.delegated_until = when.asked.at + DELEGATED_FOR;
        self.put_changed(attr, when.asked);
        if new.kind == FileKind::Directory {
            self.made_empty(inode);
        }
        Some(attr)
    }

    /// Marks a newly created directory as fully cached.
    pub fn made_empty(&mut self, directory: InodeId) {
        if let Some(object) = self.objects.get_mut(&directory).filter(|object| object.leased.is_some()) {
            object.directory.get_or_insert_default().listed = Listed::Whole;
        }
    }

    /// Removes the only name of a file, or an empty directory, if the directories involved are delegated.
    pub fn remove_name(
        &mut self,
        place: (InodeId, &FileName),
        is_directory: bool,
        when: When,
    ) -> Option<Done> {
        let above = self.own(place.0, when)?;
        let gone = self.own_entry(place, is_directory, when.asked.at)?;
        if is_directory && self.own(gone.inode, when).is_none_or(|directory| directory.size > 0) {
            return None;
        }
        let made = when.made(&[above, gone]);
        self.put_own_name(above.without_entry(gone.kind, made), place.1, Leads::Nowhere, when.asked);
        self.put_changed(Attr { nlink: 0, ctime: made, ..gone }, when.asked);
        Some(Done { inode: gone.inode, replaced: None, made })
    }

    /// Renames a file with a single link, possibly over another, if both directories are delegated.
    pub fn move_name(
        &mut self,
        from: (InodeId, &FileName),
        to: (InodeId, &FileName),
        may_replace: bool,
        when: When,
    ) -> Option<Done> {
        let now = when.asked.at;
        let (old, new) = (self.own(from.0, when)?, self.own(to.0, when)?);
        let moved = self.own_entry(from, false, now)?;
        let replaced = match self.lookup(to.0, to.1.as_bytes(), now) {
            Looked::Absent => None,
            _ if may_replace => Some(self.own_entry(to, false, now)?),
            Looked::Found(_) | Looked::Unknown => return None,
        };
        if replaced.is_some_and(|replaced| replaced.inode == moved.inode) {
            return None;
        }
        let made = when.made(&[old, new, moved, replaced.unwrap_or(moved)]);
        self.put_own_name(old.without_entry(moved.kind, made), from.1, Leads::Nowhere, when.asked);
        let new = if from.0 == to.0 { self.own(to.0, when)? } else { new };
        let new = if replaced.is_some() { new.without_entry(moved.kind, made) } else { new };
        self.put_own_name(new.with_entry(moved.kind, made), to.1, Leads::To(moved.inode), when.asked);
        if let Some(replaced) = replaced {
            self.put_changed(Attr { nlink: 0, ctime: made, ..replaced }, when.asked);
        }
        self.put_changed(Attr { ctime: made, ..moved }, when.asked);
        Some(Done { inode: moved.inode, replaced: replaced.map(|replaced| replaced.inode), made })
    }

    /// Changes attributes of a delegated directory or file. Returns them, and whether the change revokes access rights.
    pub fn set_attributes(&mut self, object: InodeId, change: &SetAttr, when: When) -> Option<(Attr, bool)> {
        let known = self.own(object, when).or_else(|| self.own_file(object, when))?;
        if change.size.is_some() {
            return None;
        }
        let attr = change.applied_to(known, when.made(&[known]));
        self.put_changed(attr, when.asked);
        Some((attr, change.takes_rights_away(&known)))
    }

    /// Extends or ends a directory's delegation after the masters have applied an operation in it.
    pub fn told(&mut self, directory: InodeId, is_left: bool, asked: Duration) {
        if let Some(object) = self.objects.get_mut(&directory).filter(|it| !it.delegated_until.is_zero()) {
            let until = object.delegated_until.max(asked + DELEGATED_FOR);
            object.delegated_until = if is_left { until } else { Duration::ZERO };
        }
    }
}
