//! Listings in progress when the kernel sends no `opendir`: it caches whole listings and requests only what it lacks.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use mooseng_types::InodeId;

use super::dir::OpenDir;
use crate::lock;

/// Maximum number of tracked listings. On overflow, all are refetched from where they stopped.
const LISTS_MAX: usize = 64;

/// A thread, and the directory that it lists.
type Place = (u32, InodeId);

#[derive(Debug, Default)]
pub(super) struct Lists(Mutex<HashMap<Place, Arc<Mutex<OpenDir>>>>);

impl Lists {
    pub(super) fn get(&self, thread: u32, directory: InodeId) -> Arc<Mutex<OpenDir>> {
        let mut lists = lock(&self.0);
        if lists.len() >= LISTS_MAX && !lists.contains_key(&(thread, directory)) {
            lists.clear();
        }
        Arc::clone(
            lists.entry((thread, directory)).or_insert_with(|| Arc::new(Mutex::new(OpenDir::new(directory)))),
        )
    }

    /// Removes a completed listing.
    pub(super) fn end(&self, thread: u32, directory: InodeId) {
        lock(&self.0).remove(&(thread, directory));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_thread_goes_on_in_its_own_list_and_no_more_are_remembered_than_there_is_room_for() {
        let lists = Lists::default();
        let first = lists.get(1, InodeId::ROOT);
        assert!(Arc::ptr_eq(&first, &lists.get(1, InodeId::ROOT)));
        assert!(!Arc::ptr_eq(&first, &lists.get(2, InodeId::ROOT)));
        lists.end(1, InodeId::ROOT);
        assert!(!Arc::ptr_eq(&first, &lists.get(1, InodeId::ROOT)));
        (0..3 * LISTS_MAX as u32).for_each(|thread| drop(lists.get(thread, InodeId::ROOT)));
        assert!(lock(&lists.0).len() <= LISTS_MAX);
    }
}
