//! The metadata cache: names and attributes that the client can serve without a request. Pure.
//!
//! An entry is valid either under a read lease, until the masters invalidate it (docs/design/leases.md), or for the
//! kernel's cache timeout, counted from the request. No entry is valid if this client has changed the object since the
//! request, so all programs on the mount see a local change at once.

use std::time::Duration;

use ahash::HashMap;
use bytes::Bytes;
use mooseng_types::{Attr, InodeId};

pub use self::foreign::ForeignChange;
pub use self::own::{Done, When};
pub use self::sublease::{Ended, IN_FLIGHT, Sublease};
use super::changes::{Asked, Changes};
use super::listing::Listing;
use super::told::{Known, Leads, Left, Looked, Name, ToldAttr};
use crate::fs::DirPage;

/// Maximum number of cached objects and names. On overflow the whole cache is dropped.
const FACTS_MAX: usize = 1 << 18;
/// Changes are tracked for at least this long; a slower reply is not cached under a read lease.
const CHANGES_FOR: Duration = Duration::from_secs(2);
/// After this time the delegation of a new file without content, or of an unchanged directory, expires. A new leader
/// infers delegations from age, with a wide margin.
const DELEGATED_FOR: Duration = Duration::from_secs(60);
/// Read leases that are in use are renewed when they end within this time.
const RENEW: Duration = Duration::from_millis(1200);

/// The expiry of an entry, in microseconds to save memory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Until(u64);

impl Until {
    /// Valid as long as the read lease on the object.
    const LEASE: Self = Self(u64::MAX);
    const NEVER: Self = Self(0);

    fn at(time: Duration) -> Self {
        Self(u64::try_from(time.as_micros()).unwrap_or(u64::MAX - 1))
    }

    fn time(self) -> Duration {
        Duration::from_micros(self.0)
    }
}

#[derive(Clone, Copy, Debug)]
struct Fact<T> {
    value: T,
    /// The client's stamp of the request.
    asked: u64,
    until: Until,
}

#[derive(Debug, Default)]
struct Object {
    /// The stamp since which this client knows that it has a read lease on the object.
    leased: Option<u64>,
    /// Until when this new file or directory is delegated, so that the masters recall it before serving another client.
    delegated_until: Duration,
    /// Until when the attributes of this file are delegated in the same way.
    attributes_until: Duration,
    /// When the kernel last got a kernel lease on it; zero if never.
    subleased: Duration,
    /// The same for the attributes of a directory.
    attributes_subleased: Duration,
    attr: Option<Fact<Attr>>,
    directory: Option<Box<Directory>>,
}

/// The cached entries of a directory.
#[derive(Debug, Default)]
struct Directory {
    names: HashMap<Box<[u8]>, Fact<Option<InodeId>>>,
    /// How much of the listing is cached under the read lease.
    listed: Listed,
    /// The listing in order; dropped at the next change.
    in_order: Option<Listing>,
}

impl Object {
    fn names(&self) -> usize {
        self.directory.as_ref().map_or(0, |directory| directory.names.len())
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Listed {
    #[default]
    Unknown,
    /// Up to this cookie.
    To(u64),
    Whole,
}

/// The metadata cache.
#[derive(Debug)]
pub struct MetaCache {
    /// The timeout of entries without a read lease.
    believed: Duration,
    objects: HashMap<InodeId, Object>,
    /// The number of cached objects and names.
    facts: usize,
    changes: Changes,
    /// Incremented when all read leases are given up.
    epoch: u64,
    /// The stamp at which the masters accepted the epoch; later requests are covered by it.
    since: Option<u64>,
    until: Duration,
    /// Whether the cache was used since the last renewal.
    used: bool,
    /// Whether the masters grant read leases, as far as is known.
    are_given: bool,
    /// No attribute delegation is requested before this time.
    ask_to_own_at: Duration,
    /// The number of objects with a kernel lease.
    subleases: usize,
    /// Objects whose kernel lease has ended, awaiting invalidation in the kernel.
    ended: Vec<Ended>,
    /// The number of objects and names in `ended`.
    ended_facts: usize,
}

/// Stamps the result of a change as if it had been requested right after it.
fn after(stamp: u64, now: Duration) -> Asked {
    Asked { stamp: stamp + 1, at: now }
}

impl MetaCache {
    /// The epoch of a new client.
    pub const FIRST_EPOCH: u64 = 1;

    /// Creates an empty cache. Without a read lease, a reply is valid for `believed`.
    pub fn new(believed: Duration) -> Self {
        Self {
            believed,
            objects: HashMap::default(),
            facts: 0,
            changes: Changes::new(believed.max(CHANGES_FOR)),
            epoch: Self::FIRST_EPOCH,
            since: None,
            until: Duration::ZERO,
            used: false,
            are_given: true,
            ask_to_own_at: Duration::ZERO,
            subleases: 0,
            ended: Vec::new(),
            ended_facts: 0,
        }
    }

    /// Returns the epoch of the read leases.
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Whether the read leases are valid.
    #[must_use]
    pub fn are_leased(&self, now: Duration) -> bool {
        self.since.is_some() && now < self.until
    }

    /// Marks the read leases as needed even though the cache is idle.
    pub fn need_leases(&mut self) {
        self.used = true;
    }

    /// Whether a keep-alive is due: the client's or the kernel's cache is in use, and the read leases are about to end.
    pub fn wants_renewal(&self, now: Duration) -> bool {
        (self.used || self.subleases > 0) && self.are_given && self.until < now + RENEW
    }

    /// Applies the reply to a resume of this epoch: read leases are valid for `term` after `sent`. Returns whether a
    /// new epoch has begun, which must be reported to the masters.
    pub fn renewed(&mut self, epoch: u64, sent: Duration, term: Option<Duration>, stamp: u64) -> bool {
        if epoch != self.epoch {
            return false;
        }
        self.used = false;
        self.are_given = term.is_some();
        match term {
            Some(term) if !term.is_zero() => {
                self.since.get_or_insert(stamp);
                self.until = self.until.max(sent + term);
                false
            }
            Some(_) => {
                self.begin_anew();
                true
            }
            // The masters grant no read leases.
            None => {
                self.end();
                false
            }
        }
    }

    /// Gives up all read leases and starts a new epoch.
    pub fn begin_anew(&mut self) {
        self.end();
        self.epoch += 1;
    }

    fn end(&mut self) {
        (self.since, self.until) = (None, Duration::ZERO);
        let objects = std::mem::take(&mut self.objects);
        self.facts = 0;
        if self.subleases > 0 {
            objects.into_iter().for_each(|(inode, object)| self.end_sublease(inode, object));
        }
    }

    fn make_room(&mut self) {
        if self.facts >= FACTS_MAX {
            self.begin_anew();
            // Report the new epoch to the masters soon.
            self.used = true;
        }
    }

    /// Ends a file's delegation before the client reports that it has no pending data for it.
    pub fn undelegate(&mut self, inode: InodeId) {
        if let Some(object) = self.objects.get_mut(&inode) {
            object.delegated_until = Duration::ZERO;
        }
    }

    /// Caches a file's attributes after the masters have stored this client's writes.
    pub fn saved(&mut self, attr: Attr, begun: Asked, stamp: u64, now: Duration) {
        // A change by another client would have invalidated the lease.
        let leased = self.objects.get(&attr.inode).is_some_and(|object| object.leased.is_some());
        self.changed(attr.inode, Some(&ToldAttr { attr, leased, delegated: false }), begun, stamp, now);
    }

    /// Whether the object may have been changed locally or invalidated since the request.
    pub fn is_changed_since(&self, inode: InodeId, asked: Asked, now: Duration) -> bool {
        self.changes.is_since(inode, asked, now)
    }

    /// Whether a read lease granted in reply to this request is valid.
    fn may_lease(&self, asked: Asked) -> bool {
        self.since.is_some_and(|since| since < asked.stamp)
    }

    /// Caches an object's attributes from a reply to a request made at `asked`.
    pub fn learn(&mut self, told: &ToldAttr, asked: Asked, stamp: u64, now: Duration) {
        self.make_room();
        if !self.changes.is_since(told.attr.inode, asked, now) {
            self.put(told, asked, stamp, now);
        }
    }

    fn put(&mut self, told: &ToldAttr, asked: Asked, stamp: u64, now: Duration) {
        let leased = told.leased && self.may_lease(asked);
        let until = if leased { Until::LEASE } else { Until::at(asked.at + self.believed) };
        if until.time() <= now {
            return;
        }
        let object = self.object(told.attr.inode);
        if leased {
            object.leased.get_or_insert(stamp);
        }
        if object.attr.is_none_or(|known| known.asked < asked.stamp) {
            object.attr = Some(Fact { value: told.attr, asked: asked.stamp, until });
        }
    }

    /// Caches the reply to a local change recorded with this stamp; it is valid from then on.
    fn put_own(&mut self, told: &ToldAttr, begun: Asked, stamp: u64, now: Duration) {
        let leased = told.leased && self.may_lease(begun);
        self.put(&ToldAttr { leased, ..*told }, after(stamp, now), stamp, now);
        if leased && told.delegated {
            self.object(told.attr.inode).delegated_until = now + DELEGATED_FOR;
        }
    }

    fn object(&mut self, inode: InodeId) -> &mut Object {
        self.facts += usize::from(!self.objects.contains_key(&inode));
        self.objects.entry(inode).or_default()
    }

    /// Caches a lookup result. With `leased`, the masters will report changes to it.
    pub fn learn_name(&mut self, name: Name, leased: bool, asked: Asked, stamp: u64, now: Duration) {
        self.make_room();
        let (directory, name, leads) = name;
        if !self.changes.is_since(directory, asked, now)
            && let Some(until) = self.until_of_names(directory, leased, asked, stamp, now)
        {
            self.put_name(directory, name, leads, (asked.stamp, until));
        }
    }

    /// Caches the names of a page, for a directory that this client has not changed meanwhile.
    fn learn_names(&mut self, directory: InodeId, page: &DirPage, asked: Asked, stamp: u64, now: Duration) {
        self.make_room();
        let Some(until) = self.until_of_names(directory, page.leased, asked, stamp, now) else { return };
        let object = self.object(directory);
        // A directory's size is its number of names.
        let most = object.attr.map_or(0, |fact| fact.value.size.min(FACTS_MAX as u64) as usize);
        let names = &mut object.directory.get_or_insert_default().names;
        let known = names.len();
        names.reserve(page.entries.len().max(most.saturating_sub(known)));
        for entry in &page.entries {
            let fact = Fact { value: Some(entry.inode), asked: asked.stamp, until };
            names.insert(entry.name[..].into(), fact);
        }
        self.facts += names.len() - known;
    }

    /// Returns the expiry of a directory's names requested at `asked`; `None` if they are not valid.
    fn until_of_names(
        &mut self,
        directory: InodeId,
        leased: bool,
        asked: Asked,
        stamp: u64,
        now: Duration,
    ) -> Option<Until> {
        let leased = leased && self.may_lease(asked);
        let object = self.object(directory);
        if leased {
            object.leased.get_or_insert(stamp);
        }
        let is_covered = leased || object.leased.is_some_and(|since| since < asked.stamp);
        let until = if is_covered { Until::LEASE } else { Until::at(asked.at + self.believed) };
        (until.time() > now).then_some(until)
    }

    /// Caches a dentry. Negative ones are cached only under a read lease, because they rarely stay true for long.
    fn put_name(&mut self, directory: InodeId, name: Bytes, leads: Leads, (asked, until): (u64, Until)) {
        let Some(object) = self.objects.get_mut(&directory) else { return };
        let directory = object.directory.get_or_insert_default();
        let (value, until) = match leads {
            Leads::To(inode) => (Some(inode), until),
            Leads::Nowhere if until == Until::LEASE => (None, until),
            Leads::Nowhere => {
                self.facts -= usize::from(directory.names.remove(&name[..]).is_some());
                directory.listed = Listed::Unknown;
                return;
            }
            // The kernel has cached what it moved there, which may need invalidating.
            Leads::Somewhere => {
                directory.listed = Listed::Unknown;
                (None, Until::NEVER)
            }
        };
        let fact = Fact { value, asked, until };
        self.facts += usize::from(directory.names.insert(name[..].into(), fact).is_none());
    }

    /// Caches the page of a directory that follows `cookie`, with its attributes.
    pub fn listed(
        &mut self,
        directory: InodeId,
        cookie: u64,
        page: &DirPage,
        asked: Asked,
        stamp: u64,
        now: Duration,
    ) {
        if self.changes.is_since(directory, asked, now) {
            return;
        }
        for entry in &page.entries {
            if let Some(attr) = entry.attr {
                self.learn(&ToldAttr { attr, leased: entry.leased, delegated: false }, asked, stamp, now);
            }
        }
        self.learn_names(directory, page, asked, stamp, now);
        if !page.leased || !self.may_lease(asked) {
            return;
        }
        let object = self.object(directory);
        object.leased.get_or_insert(stamp);
        let directory = object.directory.get_or_insert_default();
        let goes_on = cookie == 0 || directory.listed == Listed::To(cookie);
        let next = page.entries.last().map(|last| last.cookie);
        directory.in_order = match directory.in_order.take() {
            _ if cookie == 0 => Listing::begin(page),
            begun => begun.and_then(|begun| begun.go_on(cookie, page)),
        };
        if directory.listed != Listed::Whole && goes_on {
            directory.listed = match next {
                _ if page.end => Listed::Whole,
                Some(next) => Listed::To(next),
                None => Listed::Unknown,
            };
        }
    }

    /// Records a local change of an object, and caches the new attributes if the reply has them.
    pub fn changed(
        &mut self,
        inode: InodeId,
        told: Option<&ToldAttr>,
        begun: Asked,
        stamp: u64,
        now: Duration,
    ) {
        self.make_room();
        let is_late = self.changes.is_since(inode, begun, now);
        self.changes.note(inode, stamp, now);
        if let Some(object) = self.objects.get_mut(&inode) {
            object.attr = None;
        }
        // The order of two concurrent changes is unknown.
        if let Some(told) = told.filter(|_| !is_late) {
            self.put_own(told, begun, stamp, now);
        }
    }

    /// Records a local change of these names, with the directories' post-operation attributes and any created object.
    pub fn names_changed(
        &mut self,
        names: Vec<Name>,
        left: &Left,
        made: Option<&ToldAttr>,
        begun: Asked,
        stamp: u64,
        now: Duration,
    ) {
        self.make_room();
        // Another client may have changed the new object before the reply arrived.
        let made = made.filter(|told| !self.changes.is_since(told.attr.inode, begun, now));
        for inode in &left.others {
            self.forget(*inode, stamp, now);
        }
        let is_covered = self.may_lease(begun);
        for attr in &left.attrs {
            let is_late = self.changes.is_since(attr.inode, begun, now);
            self.changes.note(attr.inode, stamp, now);
            if is_late {
                self.remove(attr.inode);
                continue;
            }
            let (asked, until) = (after(stamp, now), Until::at(now + self.believed));
            let object = self.object(attr.inode);
            if let Some(directory) = &mut object.directory {
                directory.in_order = None;
            }
            let until = if object.leased.is_some() { Until::LEASE } else { until };
            if left.delegated && is_covered {
                object.delegated_until = now + DELEGATED_FOR;
            }
            object.attr = Some(Fact { value: *attr, asked: asked.stamp, until });
            for (_, name, leads) in names.iter().filter(|(directory, ..)| *directory == attr.inode) {
                self.put_name(attr.inode, name.clone(), *leads, (asked.stamp, until));
            }
        }
        if let Some(told) = made {
            self.put_own(told, begun, stamp, now);
        }
    }

    /// Caches the final attributes of a directory that this client has removed.
    pub fn removed(&mut self, directory: Attr, stamp: u64) {
        self.make_room();
        let gone = Attr { nlink: 0, size: 0, ..directory };
        self.object(gone.inode).attr = Some(Fact { value: gone, asked: stamp, until: Until::LEASE });
    }

    /// Handles the eviction of a file with these last attributes. This cache does not see local writes, so a differing
    /// entry is invalidated.
    pub fn let_go(&mut self, inode: InodeId, attr: Option<Attr>, stamp: u64, now: Duration) {
        let known = self.objects.get(&inode).and_then(|object| object.attr);
        if known.map(|known| known.value) != attr {
            self.forget(inode, stamp, now);
        }
    }

    /// Invalidates a changed object.
    pub fn forget(&mut self, inode: InodeId, stamp: u64, now: Duration) {
        self.changes.note(inode, stamp, now);
        self.remove(inode);
    }

    fn remove(&mut self, inode: InodeId) {
        if let Some(object) = self.objects.remove(&inode) {
            self.facts -= 1 + object.names();
            self.end_sublease(inode, object);
        }
    }
}

mod answers;
mod foreign;
mod own;
mod sublease;
#[cfg(test)]
mod tests;
