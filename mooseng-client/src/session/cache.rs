//! What this client has been told of names and attributes and may still go by, so that it need not ask. Pure.
//!
//! A fact counts in one of two ways: under a read lease, until the masters say that it is to be forgotten (RFC 0015); or by time, for as long as the
//! kernel may believe what it is told, counted from when it was asked for. None counts if this client has changed the object since it was asked for:
//! what a program does is seen at once by all programs of the mount.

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

/// Objects and names that are remembered. One more, and all are forgotten.
const FACTS_MAX: usize = 1 << 18;
/// Changes are remembered for at least so long: no answer that is slower counts under a read lease.
const CHANGES_FOR: Duration = Duration::from_secs(2);
/// After so long a file without content is no new one any more, and a directory that has not changed is the masters' again. Their next leader goes by the
/// age, with a wide margin.
const DELEGATED_FOR: Duration = Duration::from_secs(60);
/// Read leases are renewed when they end within this time, if somebody goes by them.
const RENEW: Duration = Duration::from_millis(1200);

/// Until when a fact counts, in microseconds: there are many.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Until(u64);

impl Until {
    /// As long as the read lease on the object does.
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
    /// When it was asked for, by the client's count.
    asked: u64,
    until: Until,
}

#[derive(Debug, Default)]
struct Object {
    /// This client has a read lease on it, and knows it since then, by its own count.
    leased: Option<u64>,
    /// It is a new file, or a directory that this client may change by itself, and until then the masters ask before they tell anybody else of it.
    delegated_until: Duration,
    /// This client may change the attributes of this file by itself until then. As above.
    attributes_until: Duration,
    /// When the kernel was last told something of it that it goes by until it is told to forget it; zero: never.
    subleased: Duration,
    /// The same of the attributes of a directory.
    attributes_subleased: Duration,
    attr: Option<Fact<Attr>>,
    directory: Option<Box<Directory>>,
}

/// What is known of the names in a directory.
#[derive(Debug, Default)]
struct Directory {
    names: HashMap<Box<[u8]>, Fact<Option<InodeId>>>,
    /// How far all of them are known under the read lease.
    listed: Listed,
    /// The same in order. Gone with the next change.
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

/// All that is known.
#[derive(Debug)]
pub struct MetaCache {
    /// By time.
    believed: Duration,
    objects: HashMap<InodeId, Object>,
    /// Objects and names.
    facts: usize,
    changes: Changes,
    /// Rises when all read leases are given up.
    epoch: u64,
    /// The masters have agreed to the epoch: what was asked for after this counts under it.
    since: Option<u64>,
    until: Duration,
    /// Somebody has asked for something since the last renewal.
    used: bool,
    /// The masters give read leases, as far as is known.
    are_given: bool,
    /// They are not asked before for the attributes of a file that this client wants to change by itself.
    ask_to_own_at: Duration,
    /// Objects of which the kernel goes by something.
    subleases: usize,
    /// The same of those that are not known here any more, until somebody makes it forget them.
    ended: Vec<Ended>,
    /// Objects and names among these.
    ended_facts: usize,
}

/// What is known from a change is as if it had been asked for right after it.
fn after(stamp: u64, now: Duration) -> Asked {
    Asked { stamp: stamp + 1, at: now }
}

impl MetaCache {
    /// That of a client that has just begun.
    pub const FIRST_EPOCH: u64 = 1;

    /// An empty one. Without a read lease, an answer may be believed for so long.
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

    /// Of which epoch the read leases are.
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Whether read leases count.
    #[must_use]
    pub fn are_leased(&self, now: Duration) -> bool {
        self.since.is_some() && now < self.until
    }

    /// The read leases are needed, though nobody asks for anything.
    pub fn need_leases(&mut self) {
        self.used = true;
    }

    /// Whether the masters should be told now that this client lives: programs are at work or go by what the kernel knows, and its read leases are about to end.
    pub fn wants_renewal(&self, now: Duration) -> bool {
        (self.used || self.subleases > 0) && self.are_given && self.until < now + RENEW
    }

    /// The masters have answered a resume of this epoch that was sent then: read leases count for so long after that. Returns whether the next
    /// epoch has begun, which they are to be told of.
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
            // They give none.
            None => {
                self.end();
                false
            }
        }
    }

    /// All read leases are given up.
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
            // The masters are to hear of it soon.
            self.used = true;
        }
    }

    /// The masters are about to be told that this client has nothing of the file.
    pub fn undelegate(&mut self, inode: InodeId) {
        if let Some(object) = self.objects.get_mut(&inode) {
            object.delegated_until = Duration::ZERO;
        }
    }

    /// The masters have taken in what this client has written into a file, which is like this now.
    pub fn saved(&mut self, attr: Attr, begun: Asked, stamp: u64, now: Duration) {
        // Others who change it have this client forget it.
        let leased = self.objects.get(&attr.inode).is_some_and(|object| object.leased.is_some());
        self.changed(attr.inode, Some(&ToldAttr { attr, leased, delegated: false }), begun, stamp, now);
    }

    /// Whether this client has changed the object since something was asked for, or was told to forget it, or cannot say.
    pub fn is_changed_since(&self, inode: InodeId, asked: Asked, now: Duration) -> bool {
        self.changes.is_since(inode, asked, now)
    }

    /// Whether a read lease counts that was given with the answer to this question.
    fn may_lease(&self, asked: Asked) -> bool {
        self.since.is_some_and(|since| since < asked.stamp)
    }

    /// The masters have told of an object, asked for then.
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

    /// The answer to a change that was noted with this stamp: it counts from then on.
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

    /// The masters have said what a name leads to. With `leased` they will say when that changes.
    pub fn learn_name(&mut self, name: Name, leased: bool, asked: Asked, stamp: u64, now: Duration) {
        self.make_room();
        let (directory, name, leads) = name;
        if !self.changes.is_since(directory, asked, now)
            && let Some(until) = self.until_of_names(directory, leased, asked, stamp, now)
        {
            self.put_name(directory, name, leads, (asked.stamp, until));
        }
    }

    /// The same for the names of a page, of a directory that this client has not changed meanwhile.
    fn learn_names(&mut self, directory: InodeId, page: &DirPage, asked: Asked, stamp: u64, now: Duration) {
        self.make_room();
        let Some(until) = self.until_of_names(directory, page.leased, asked, stamp, now) else { return };
        let object = self.object(directory);
        // A directory's size is how many names it has.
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

    /// Until when names of a directory count that were asked for then; `None` if they do not.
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

    /// That a name is not there is seldom true for long where nobody says that it has changed.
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
            // The kernel knows what it has moved there, and may have to forget it.
            Leads::Somewhere => {
                directory.listed = Listed::Unknown;
                (None, Until::NEVER)
            }
        };
        let fact = Fact { value, asked, until };
        self.facts += usize::from(directory.names.insert(name[..].into(), fact).is_none());
    }

    /// A page of a directory has come, which goes on after this cookie; the attributes have come with it.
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

    /// This client has changed an object; the answer has it as it is now, if it says so.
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
        // Two at once: which one came last is not known.
        if let Some(told) = told.filter(|_| !is_late) {
            self.put_own(told, begun, stamp, now);
        }
    }

    /// This client has changed these names; their directories are left so. What was made is told.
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
        // Others may have changed it before this client has heard that it made it.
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

    /// This client has removed a directory, which was like this. Nothing changes it any more.
    pub fn removed(&mut self, directory: Attr, stamp: u64) {
        self.make_room();
        let gone = Attr { nlink: 0, size: 0, ..directory };
        self.object(gone.inode).attr = Some(Fact { value: gone, asked: stamp, until: Until::LEASE });
    }

    /// A file is not known any more but by this cache, which does not hear of what is written here. It was like this.
    pub fn let_go(&mut self, inode: InodeId, attr: Option<Attr>, stamp: u64, now: Duration) {
        let known = self.objects.get(&inode).and_then(|object| object.attr);
        if known.map(|known| known.value) != attr {
            self.forget(inode, stamp, now);
        }
    }

    /// Nothing is known any more of an object that was changed.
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
