//! Decides which handles bypass the page cache to speed up a writer (`FOPEN_DIRECT_IO`). Pure.
//!
//! A write-only program would copy every byte into fresh pages that it never reads, which costs more than any other
//! step of a write. A writer therefore bypasses the cache unless another handle uses it. The kernel drops cached pages
//! before a direct write, so a reader that opens the file later could cache the old bytes again while the write is in
//! flight. From then on, the mount drops the pages after each direct write too, and before it reports the
//! length that such a write gives the file.

use std::collections::hash_map::Entry;
use std::ops::Range;
use std::time::Duration;

use ahash::HashMap;
use mooseng_types::InodeId;

/// The open files.
#[derive(Debug, Default)]
pub(crate) struct Bypass(HashMap<InodeId, Handles>);

#[derive(Debug, Default)]
struct Handles {
    /// The number of open handles.
    all: usize,
    /// Whether any handle has used the cache since the first was opened.
    has_cached: bool,
    /// The ranges of the direct writes in flight.
    writing: Vec<Range<u64>>,
    /// Until this time, a direct writer counts as extending the file.
    growing_until: Duration,
}

impl Bypass {
    /// Registers a new handle, and returns whether it bypasses the cache. Only a write-only handle wants to.
    pub(crate) fn open(&mut self, inode: InodeId, wants_bypass: bool) -> bool {
        let handles = self.0.entry(inode).or_default();
        handles.all += 1;
        handles.has_cached |= !wants_bypass;
        !handles.has_cached
    }

    /// Whether all handles of the file have bypassed the cache.
    pub(crate) fn is_bypassed(&self, inode: InodeId) -> bool {
        self.0.get(&inode).is_some_and(|handles| !handles.has_cached)
    }

    /// Registers a direct write in flight. `growing_until` is given if the write may extend the file.
    pub(crate) fn begin_write(&mut self, inode: InodeId, range: Range<u64>, growing_until: Option<Duration>) {
        if let Some(handles) = self.0.get_mut(&inode) {
            handles.writing.push(range);
            handles.growing_until = growing_until.unwrap_or(handles.growing_until);
        }
    }

    pub(crate) fn is_growing(&self, inode: InodeId, now: Duration) -> bool {
        self.0.get(&inode).is_some_and(|handles| now < handles.growing_until)
    }

    pub(crate) fn end_write(&mut self, inode: InodeId, range: &Range<u64>) {
        self.0.entry(inode).and_modify(|handles| handles.writing.retain(|other| other != range));
    }

    /// Returns the ranges of the direct writes in flight, up to `length`, if the kernel may have old pages of them.
    pub(crate) fn overtaken(&self, inode: InodeId, length: u64) -> Vec<Range<u64>> {
        let writing = match self.0.get(&inode) {
            Some(handles) if handles.has_cached => handles.writing.iter(),
            _ => return Vec::new(),
        };
        writing.map(|range| range.start..range.end.min(length)).filter(|range| !range.is_empty()).collect()
    }

    /// Unregisters a closed handle.
    pub(crate) fn close(&mut self, inode: InodeId) {
        let Entry::Occupied(mut entry) = self.0.entry(inode) else { return };
        entry.get_mut().all -= 1;
        if entry.get().all == 0 {
            entry.remove();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reader_uses_the_cache_and_ends_the_bypass_until_the_last_close() {
        let mut bypass = Bypass::default();
        let file = InodeId::ROOT;
        assert!(bypass.open(file, true) && bypass.open(file, true) && bypass.is_bypassed(file));
        assert!(!bypass.open(file, false) && !bypass.open(file, true));
        for _ in 0..4 {
            assert!(!bypass.is_bypassed(file));
            bypass.close(file);
        }
        assert!(bypass.0.is_empty());
    }
}
