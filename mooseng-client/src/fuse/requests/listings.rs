//! Listings in progress when the kernel sends no `opendir`: it caches whole listings and requests only what it lacks.

use std::collections::HashMap;
use std::sync::Arc;

use mooseng_types::InodeId;
use parking_lot::Mutex;

use super::dir::OpenDir;
use crate::pure::eviction::EvictionFilter;

/// Maximum number of tracked listings. An evicted one is refetched from where it stopped.
const LISTINGS_MAX: usize = 64;

/// A thread, and the directory that it lists.
type Place = (u32, InodeId);

#[derive(Debug, Default)]
pub(crate) struct Listings(Mutex<HashMap<Place, Arc<Mutex<OpenDir>>>>);

impl Listings {
    pub(crate) fn get(&self, thread: u32, directory: InodeId) -> Arc<Mutex<OpenDir>> {
        let mut listings = self.0.lock();
        if listings.len() >= LISTINGS_MAX && !listings.contains_key(&(thread, directory)) {
            let mut filter = EvictionFilter::default();
            listings.retain(|_, _| filter.keeps());
        }
        Arc::clone(
            listings
                .entry((thread, directory))
                .or_insert_with(|| Arc::new(Mutex::new(OpenDir::new(directory)))),
        )
    }

    /// Removes a completed listing.
    pub(crate) fn end(&self, thread: u32, directory: InodeId) {
        self.0.lock().remove(&(thread, directory));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listings_are_per_thread_and_bounded() {
        let listings = Listings::default();
        let first = listings.get(1, InodeId::ROOT);
        assert!(Arc::ptr_eq(&first, &listings.get(1, InodeId::ROOT)));
        assert!(!Arc::ptr_eq(&first, &listings.get(2, InodeId::ROOT)));
        listings.end(1, InodeId::ROOT);
        assert!(!Arc::ptr_eq(&first, &listings.get(1, InodeId::ROOT)));
        for thread in 0..3 * LISTINGS_MAX as u32 {
            drop(listings.get(thread, InodeId::ROOT));
        }
        assert!(listings.0.lock().len() <= LISTINGS_MAX);
    }
}
