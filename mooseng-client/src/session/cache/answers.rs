//! Queries served from the metadata cache.

use std::time::Duration;

use mooseng_types::InodeId;

use super::{Fact, Known, Listed, Looked, MetaCache, Until};
use crate::fs::DirPage;

impl MetaCache {
    /// Returns how much longer an entry is valid, if it is.
    pub(super) fn left<T>(&self, fact: &Fact<T>, now: Duration) -> Option<Duration> {
        let is_leased = fact.until == Until::LEASE;
        let until = if is_leased { self.until } else { fact.until.time() };
        let left = until.checked_sub(now).filter(|left| !left.is_zero())?;
        Some(if is_leased { Duration::MAX } else { left })
    }

    /// An object's attributes.
    pub fn attr(&mut self, inode: InodeId, now: Duration) -> Option<Known> {
        self.used = true;
        let fact = self.objects.get(&inode)?.attr?;
        Some(Known { attr: fact.value, asked: fact.asked, left: self.left(&fact, now)? })
    }

    /// Looks up a name.
    pub fn lookup(&mut self, directory: InodeId, name: &[u8], now: Duration) -> Looked {
        self.used = true;
        let known = self.objects.get(&directory).and_then(|object| object.directory.as_ref());
        let Some(known) = known else { return Looked::Unknown };
        let is_whole = known.listed == Listed::Whole;
        let Some(fact) = known.names.get(name).copied() else {
            return if is_whole && now < self.until { Looked::Absent } else { Looked::Unknown };
        };
        match (self.left(&fact, now), fact.value) {
            (None, _) => Looked::Unknown,
            (Some(_), None) => Looked::Absent,
            (Some(left), Some(inode)) => match self.attr(inode, now) {
                Some(known) => Looked::Found(Known { left: left.min(known.left), ..known }),
                None => Looked::Unknown,
            },
        }
    }

    /// Returns the entries of a directory after `cookie`, as the masters would list them now. With `plus` they have
    /// attributes, whose request stamps are returned too.
    pub fn list(
        &mut self,
        directory: InodeId,
        cookie: u64,
        entries_max: usize,
        plus: bool,
        now: Duration,
    ) -> Option<(DirPage, Vec<u64>)> {
        self.used = true;
        let object =
            self.objects.get(&directory).filter(|object| object.leased.is_some() && now < self.until)?;
        let mut page = object.directory.as_ref()?.in_order.as_ref()?.page(cookie, entries_max)?;
        let mut asked = Vec::new();
        for entry in page.entries.iter_mut().filter(|_| plus) {
            let known = self.attr(entry.inode, now).filter(Known::is_leased)?;
            asked.push(known.asked);
            entry.attr = Some(known.attr);
        }
        Some((page, asked))
    }

    /// Whether this client has a read lease on the object.
    pub fn has_lease(&self, inode: InodeId, now: Duration) -> bool {
        self.are_leased(now) && self.objects.get(&inode).is_some_and(|object| object.leased.is_some())
    }

    /// How many names a directory has, if that is known.
    pub fn names_in(&mut self, directory: InodeId, now: Duration) -> Option<u64> {
        Some(self.attr(directory, now)?.attr.size)
    }

    /// Whether this is still the cached state of the object.
    pub fn still_knows(&self, known: &Known) -> bool {
        let fact = self.objects.get(&known.attr.inode).and_then(|object| object.attr);
        fact.is_some_and(|fact| fact.asked == known.asked)
    }

    /// Whether the file is delegated, so that other clients wait until this client has written back its data.
    pub fn is_delegated(&mut self, inode: InodeId, now: Duration) -> bool {
        self.used = true;
        self.are_leased(now) && self.objects.get(&inode).is_some_and(|object| now < object.delegated_until)
    }
}
