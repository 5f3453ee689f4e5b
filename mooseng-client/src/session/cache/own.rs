//! Changes that a client makes by itself, in directories that the masters have left to it (RFC 0019): here they are carried out on what it knows.

use std::time::Duration;

use bytes::Bytes;
use mooseng_types::{Attr, FileKind, FileName, InodeId, NewObject, SetAttr, TimeNs};

use super::{Asked, DELEGATED_FOR, Fact, Known, Leads, Listed, Looked, MetaCache, Object, ToldAttr, Until};

/// A client whose clock is behind the masters' by more than this changes nothing by itself: they go by how long ago a directory was changed.
const BEHIND_MAX_NS: i64 = 60 * 1_000_000_000;
/// For how long a client changes the attributes of a file by itself after it has asked for that. The masters go by five times as long.
const ATTRIBUTES_FOR: Duration = Duration::from_secs(1);
/// Where others use the same files, or masters are of an earlier release, they are asked again after this time.
const ASK_AGAIN: Duration = Duration::from_secs(1);

/// What was removed or moved.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Done {
    /// The object.
    pub inode: InodeId,
    /// What a move has replaced.
    pub replaced: Option<InodeId>,
    /// When, for the masters as for programs here.
    pub made: TimeNs,
}

/// When a change is made.
#[derive(Clone, Copy, Debug)]
pub struct When {
    /// By the client's count and clock.
    pub asked: Asked,
    /// The time of day.
    pub wall: TimeNs,
}

impl When {
    /// The time that a change of these objects has: never one before their last change.
    fn made(&self, attrs: &[Attr]) -> TimeNs {
        attrs.iter().fold(self.wall, |made, attr| made.max(attr.ctime).max(attr.mtime))
    }
}

impl MetaCache {
    /// The attributes of a directory whose names this client may change by itself: nobody else is told of them without the masters asking it before.
    fn own(&self, directory: InodeId, when: When) -> Option<Attr> {
        let object = self.objects.get(&directory).filter(|object| when.asked.at < object.delegated_until)?;
        self.own_fact(object, when).filter(|attr| attr.kind == FileKind::Directory)
    }

    /// The same of a file whose attributes it may change by itself.
    fn own_file(&self, file: InodeId, when: When) -> Option<Attr> {
        let object = self.objects.get(&file).filter(|object| when.asked.at < object.attributes_until)?;
        self.own_fact(object, when).filter(|attr| attr.kind == FileKind::File)
    }

    fn own_fact(&self, object: &Object, when: When) -> Option<Attr> {
        let fact = object.attr.filter(|fact| fact.until == Until::LEASE && self.are_leased(when.asked.at))?;
        let is_behind = fact.value.ctime.raw().saturating_sub(when.wall.raw()) > BEHIND_MAX_NS;
        (fact.value.nlink > 0 && !is_behind).then_some(fact.value)
    }

    /// Whether the masters may leave the attributes of this file, or the names of this directory, to this client, as far as is known.
    pub(in crate::session) fn wants_to_own(&mut self, inode: InodeId, now: Duration) -> bool {
        let known = self.attr(inode, now).filter(|known| known.is_leased() && now >= self.ask_to_own_at);
        match known.map(|known| known.attr.kind) {
            Some(FileKind::File) => true,
            Some(FileKind::Directory) => !self.is_delegated(inode, now),
            _ => false,
        }
    }

    /// The masters have said whether they do.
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

    /// What a name in such a directory leads to, if that has no other name, and if it is as `is_directory` says.
    fn own_entry(&mut self, place: (InodeId, &FileName), is_directory: bool, now: Duration) -> Option<Attr> {
        let Looked::Found(known) = self.lookup(place.0, place.1.as_bytes(), now) else { return None };
        let Known { attr, .. } = known;
        let is_right = known.is_leased()
            && (attr.kind == FileKind::Directory) == is_directory
            && (is_directory || attr.nlink == 1);
        is_right.then_some(attr)
    }

    /// Notes what a change of its own has made of an object.
    fn put_changed(&mut self, attr: Attr, asked: Asked) {
        self.changes.note(attr.inode, asked.stamp, asked.at);
        if let Some(object) = self.objects.get_mut(&attr.inode) {
            object.attr = Some(Fact { value: attr, asked: asked.stamp + 1, until: Until::LEASE });
        }
    }

    /// The same for a directory with another name in it.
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

    /// Makes an object with this number, if the directory is left to this client and the name is free. The attributes are those that the masters will give
    /// it.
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

    /// A directory that this client has just made is known as a whole.
    pub fn made_empty(&mut self, directory: InodeId) {
        if let Some(object) = self.objects.get_mut(&directory).filter(|object| object.leased.is_some()) {
            object.directory.get_or_insert_default().listed = Listed::Whole;
        }
    }

    /// Removes the only name of a file, or an empty directory, if both directories are left to this client.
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

    /// Moves the only name of a file, also over that of another one, if both directories are left to this client.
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

    /// Changes attributes of a directory or file that is left to this client, and returns them, and whether somebody may do less with it from then on.
    pub fn set_attributes(&mut self, object: InodeId, change: &SetAttr, when: When) -> Option<(Attr, bool)> {
        let known = self.own(object, when).or_else(|| self.own_file(object, when))?;
        if change.size.is_some() {
            return None;
        }
        let attr = change.applied_to(known, when.made(&[known]));
        self.put_changed(attr, when.asked);
        Some((attr, change.takes_rights_away(&known)))
    }

    /// The masters have heard of a change in a directory, and have left that to this client for longer, or not.
    pub fn told(&mut self, directory: InodeId, is_left: bool, asked: Duration) {
        if let Some(object) = self.objects.get_mut(&directory).filter(|it| !it.delegated_until.is_zero()) {
            let until = object.delegated_until.max(asked + DELEGATED_FOR);
            object.delegated_until = if is_left { until } else { Duration::ZERO };
        }
    }
}
