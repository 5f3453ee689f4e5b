//! A list with one item per disk. It grows while other threads read it without a lock, and its items never move.

use std::ops::Index;
use std::sync::OnceLock;

/// The most disks of a server, counting those that were retired since it started.
pub(crate) const DISKS_MAX: usize = 256;

/// The items, by the number of their disk.
#[derive(Debug)]
pub(crate) struct PerDisk<T>(Box<[OnceLock<Box<T>>]>);

impl<T> PerDisk<T> {
    /// Appends an item. The caller has checked that there are fewer than [`DISKS_MAX`], and is the only one to append.
    pub(crate) fn push(&self, item: T) {
        assert!(self.0[self.len()].set(Box::new(item)).is_ok(), "one thread appends at a time");
    }

    pub(crate) fn get(&self, number: usize) -> Option<&T> {
        self.0.get(number)?.get().map(Box::as_ref)
    }

    pub(crate) fn len(&self) -> usize {
        self.iter().count()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> + Clone {
        (0..DISKS_MAX).map_while(|number| self.get(number))
    }
}

impl<T> Default for PerDisk<T> {
    fn default() -> Self {
        Self((0..DISKS_MAX).map(|_| OnceLock::new()).collect())
    }
}

impl<T> FromIterator<T> for PerDisk<T> {
    fn from_iter<I: IntoIterator<Item = T>>(items: I) -> Self {
        let list = Self::default();
        for item in items {
            list.push(item);
        }
        list
    }
}

impl<T> Index<usize> for PerDisk<T> {
    type Output = T;

    fn index(&self, number: usize) -> &T {
        self.get(number).unwrap_or_else(|| unreachable!("the store has given no disk the number {number}"))
    }
}
