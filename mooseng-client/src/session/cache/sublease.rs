//! Kernel leases: the kernel caches an entry for as long as this client has the read lease, and is invalidated when
//! that ends.
//!
//! Removing an entry from the cache for any reason ends its kernel leases, so the kernel never caches for long what the
//! client does not.

use std::time::Duration;

use mooseng_types::{Attr, FileKind, InodeId, TimeNs};

use super::{Asked, FACTS_MAX, Fact, Looked, MetaCache, Object, Until};

/// The time from a reply until the kernel has applied it, on a very busy machine.
pub const IN_FLIGHT: Duration = Duration::from_secs(1);
/// A directory whose names have not changed for this long is quiet.
const QUIET_NS: i64 = 60 * 1_000_000_000;

/// What the kernel may cache until it is invalidated.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Sublease {
    /// The attributes.
    pub attributes: bool,
    /// The attributes, briefly: local programs are changing the object, and other clients' changes invalidate it.
    pub attributes_briefly: bool,
    /// The name that led to them.
    pub name: bool,
}

/// An object to invalidate in the kernel.
#[derive(Debug)]
pub struct Ended {
    /// The object.
    pub inode: InodeId,
    /// Whether its attributes are already invalidated.
    pub has_no_attributes: bool,
    object: Object,
}

impl Ended {
    /// Returns when the kernel last got a reply about it.
    #[must_use]
    pub fn last_told(&self) -> Duration {
        self.object.subleased
    }

    /// Whether names in it may have been listed.
    #[must_use]
    pub fn is_directory(&self) -> bool {
        self.object.directory.is_some()
            || self.object.attr.is_some_and(|fact| fact.value.kind == FileKind::Directory)
    }

    /// Returns its cached names.
    pub fn names(&self) -> impl Iterator<Item = &[u8]> {
        self.object.directory.iter().flat_map(|directory| directory.names.keys().map(|name| &**name))
    }
}

impl MetaCache {
    /// Grants kernel leases for these attributes and the name that leads to them, as far as they match what is cached
    /// under a read lease.
    pub fn sublease(&mut self, attr: &Attr, name: Option<(InodeId, &[u8])>, now: Duration) -> Sublease {
        if !self.are_leased(now) || self.ended_facts >= FACTS_MAX {
            return Sublease::default();
        }
        let is_directory = attr.kind == FileKind::Directory;
        // A directory whose names are changing will soon have different attributes.
        let attributes = !(is_directory && self.changes.has(attr.inode))
            && self.put_sublease(attr.inode, now, |object| {
                object.attr.is_some_and(|fact| fact.until == Until::LEASE && fact.value == *attr)
            });
        if is_directory
            && attributes
            && let Some(object) = self.objects.get_mut(&attr.inode)
        {
            object.attributes_subleased = now;
        }
        let attributes_briefly = !attributes
            && self.put_sublease(attr.inode, now, |object| {
                let is_no_newer =
                    |known: Attr| known.ctime <= attr.ctime && known.content_version <= attr.content_version;
                object.attr.is_some_and(|fact| fact.until == Until::LEASE && is_no_newer(fact.value))
            });
        let name = name.is_some_and(|(directory, name)| {
            self.put_sublease(directory, now, |object| {
                let fact = object.directory.as_ref().and_then(|directory| directory.names.get(name));
                fact.is_some_and(|fact| fact.until == Until::LEASE && fact.value == Some(attr.inode))
            })
        });
        Sublease { attributes, attributes_briefly, name }
    }

    fn put_sublease(&mut self, inode: InodeId, now: Duration, is_known: impl Fn(&Object) -> bool) -> bool {
        let Some(object) = self.objects.get_mut(&inode).filter(|object| is_known(object)) else {
            return false;
        };
        self.subleases += usize::from(object.subleased.is_zero());
        object.subleased = now.max(Duration::from_nanos(1));
        true
    }

    /// Returns whether the kernel may cache a negative entry.
    ///
    /// It may only in a directory that is quiet at the wall-clock time `wall`. While local programs change a directory,
    /// the kernel cannot invalidate a name in it (docs/design/leases.md), and would hide a file that another client has
    /// created.
    pub fn sublease_absence(&mut self, directory: InodeId, name: &[u8], now: Duration, wall: TimeNs) -> bool {
        let is_quiet = |object: &Object| {
            object.attr.is_some_and(|fact| wall.raw().saturating_sub(fact.value.mtime.raw()) >= QUIET_NS)
        };
        if !self.are_leased(now)
            || self.ended_facts >= FACTS_MAX
            || self.facts >= FACTS_MAX
            || self.lookup(directory, name, now) != Looked::Absent
            || !self.put_sublease(directory, now, is_quiet)
        {
            return false;
        }
        // A fully cached directory has no negative entry for this name yet.
        if let Some(known) = self.objects.get_mut(&directory).and_then(|object| object.directory.as_mut()) {
            let fact = Fact { value: None, asked: 0, until: Until::LEASE };
            self.facts += usize::from(!known.names.contains_key(name));
            known.names.entry(name.into()).or_insert(fact);
        }
        true
    }

    /// Called after a local change of names in a directory. Returns whether the kernel may be about to cache older
    /// attributes as current.
    pub fn may_miss_change(&mut self, directory: InodeId, now: Duration) -> bool {
        let object = self.objects.get_mut(&directory);
        let told = object.map(|object| std::mem::take(&mut object.attributes_subleased)).unwrap_or_default();
        !told.is_zero() && now < told + IN_FLIGHT
    }

    /// Grants a kernel lease on a listing requested at `asked`. It ends at once if there is no read lease or the names
    /// are stale.
    pub fn sublease_list(&mut self, directory: InodeId, asked: Asked, now: Duration) {
        let is_leased = self.are_leased(now) && !self.changes.is_since(directory, asked, now);
        if !self.put_sublease(directory, now, |object| is_leased && object.leased.is_some()) {
            self.end_at_once(directory, None, now);
        } else if let Some(object) = self.objects.get_mut(&directory) {
            object.directory.get_or_insert_default();
        }
    }

    /// Carries a kernel lease over to a name that the kernel has renamed into this directory. It ends at once if there
    /// is no read lease.
    pub fn sublease_moved(&mut self, directory: InodeId, name: &[u8], now: Duration) {
        let is_leased = self.are_leased(now);
        let is_held = self.put_sublease(directory, now, |object| {
            let names = object.directory.as_ref().map(|directory| &directory.names);
            is_leased && object.leased.is_some() && names.is_some_and(|names| names.contains_key(name))
        });
        if !is_held {
            self.end_at_once(directory, Some(name), now);
        }
    }

    /// Queues the kernel invalidation of a directory's attributes and listing, and of these names in it.
    pub(super) fn end_at_once<'a>(
        &mut self,
        directory: InodeId,
        names: impl IntoIterator<Item = &'a [u8]>,
        last_told: Duration,
    ) {
        let mut object = Object { subleased: last_told, ..Object::default() };
        let fact = Fact { value: None, asked: 0, until: Until::NEVER };
        object
            .directory
            .get_or_insert_default()
            .names
            .extend(names.into_iter().map(|name| (name.into(), fact)));
        self.ended_facts += 1 + object.names();
        self.ended.push(Ended { inode: directory, has_no_attributes: false, object });
    }

    pub(super) fn end_sublease(&mut self, inode: InodeId, object: Object) {
        if !object.subleased.is_zero() {
            self.subleases -= 1;
            self.ended_facts += 1 + object.names();
            self.ended.push(Ended { inode, has_no_attributes: false, object });
        }
    }

    /// Whether there is something for [`MetaCache::take_ended`].
    #[must_use]
    pub fn has_ended(&self) -> bool {
        !self.ended.is_empty()
    }

    /// Takes the objects to invalidate in the kernel.
    pub fn take_ended(&mut self) -> Vec<Ended> {
        self.ended_facts = 0;
        std::mem::take(&mut self.ended)
    }

    /// Returns when the kernel leases expire, if there are any.
    #[must_use]
    pub fn subleased_until(&self) -> Option<Duration> {
        (self.subleases > 0).then_some(self.until)
    }

    /// Ends all kernel leases if the read leases have expired: the masters have been unreachable for so long that they
    /// no longer wait for this client.
    pub fn lapse(&mut self, now: Duration) {
        if self.subleases > 0 && !self.are_leased(now) {
            self.begin_anew();
            self.used = true;
        }
    }
}
