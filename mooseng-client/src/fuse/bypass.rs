//! Decides which handles bypass the page cache to speed up a writer (`FOPEN_DIRECT_IO`). Pure.
//!
//! A write-only program would copy every byte into fresh pages that it never reads, which costs more than any other
//! step of a write. The kernel drops cached pages before a direct write, so a reader could cache the old bytes again
//! while the write is in flight. Therefore a writer bypasses the cache only if no handle uses the cache, and handles
//! opened alongside it bypass the cache too.

use std::collections::hash_map::Entry;

use ahash::HashMap;
use fuser::OpenAccMode;
use mooseng_types::InodeId;

/// The open files.
#[derive(Debug, Default)]
pub(super) struct Bypass(HashMap<InodeId, Handles>);

#[derive(Debug, Default)]
struct Handles {
    all: usize,
    /// Writers that bypass the cache. While there is one, all writers do.
    writers: usize,
}

impl Bypass {
    /// Registers a new handle. Returns whether it bypasses the cache.
    pub(super) fn open(&mut self, inode: InodeId, access: OpenAccMode) -> bool {
        let handles = self.0.entry(inode).or_default();
        let bypasses = handles.writers > 0 || handles.all == 0 && access == OpenAccMode::O_WRONLY;
        handles.all += 1;
        handles.writers += usize::from(bypasses && access != OpenAccMode::O_RDONLY);
        bypasses
    }

    /// Registers a handle of an earlier process. They must come in the order of their opens.
    pub(super) fn inherit(&mut self, inode: InodeId, access: OpenAccMode, bypasses: bool) {
        self.open(inode, access);
        if !bypasses {
            self.0.entry(inode).or_default().writers = 0;
        }
    }

    /// Whether writes to the file bypass the cache.
    pub(super) fn is_bypassed(&self, inode: InodeId) -> bool {
        self.0.get(&inode).is_some_and(|handles| handles.writers > 0)
    }

    /// Unregisters a closed handle.
    pub(super) fn close(&mut self, inode: InodeId, access: OpenAccMode) {
        let Entry::Occupied(mut entry) = self.0.entry(inode) else { return };
        let handles = entry.get_mut();
        handles.all -= 1;
        handles.writers = handles.writers.saturating_sub(usize::from(access != OpenAccMode::O_RDONLY));
        if handles.all == 0 {
            entry.remove();
        }
    }
}

#[cfg(test)]
mod tests {
    use fuser::OpenAccMode::{O_RDONLY, O_RDWR, O_WRONLY};
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn sole_writer_and_later_handles_bypass_cache(
            steps in prop::collection::vec((0..6_usize, any::<prop::sample::Index>()), 0..60),
        ) {
            let (mut bypass, mut open) = (Bypass::default(), Vec::new());
            let writes_past = |open: &[(OpenAccMode, bool)]| open.iter().any(|(access, past)| *past && *access != O_RDONLY);
            for (step, which) in steps {
                if let Some(&access) = [O_RDONLY, O_WRONLY, O_RDWR].get(step) {
                    let expected = writes_past(&open) || open.is_empty() && access == O_WRONLY;
                    prop_assert_eq!(bypass.open(InodeId::ROOT, access), expected);
                    open.push((access, expected));
                } else if !open.is_empty() {
                    bypass.close(InodeId::ROOT, open.swap_remove(which.index(open.len())).0);
                }
                prop_assert!(!writes_past(&open) || open.iter().all(|(_, past)| *past));
                prop_assert_eq!(bypass.is_bypassed(InodeId::ROOT), writes_past(&open));
                prop_assert_eq!(bypass.0.is_empty(), open.is_empty());
            }
        }
    }
}
