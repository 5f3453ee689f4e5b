//! Lists in the ledger what the kernel may cache, so that the next process of the mount can invalidate it. The ledger
//! is shared memory that outlives this process.
//!
//! An entry is an inode and a name in it. The empty name stands for the inode's attributes, and `.` for its listing.
//! Each kernel lease adds an entry, and none is removed: a needless invalidation is harmless. A list that has grown too
//! long is rebuilt from the cache.

use std::time::Duration;

use mooseng_types::InodeId;

use crate::common::ledger::{Ledger, Log, Topic};
use crate::pure::cache::MetaCache;

/// Entries that a list may have beyond twice the necessary ones.
const SLACK: usize = 8192;
/// How long a replaced list is kept, for replies in flight and for invalidations that are repeated.
const KEPT_FOR: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(super) struct KernelLog {
    current: Log,
    /// The list before it, and when that is dropped.
    previous: Option<(Log, Duration)>,
}

impl KernelLog {
    pub(super) fn new(ledger: &Ledger) -> Self {
        Self { current: ledger.log(Topic::KernelCache), previous: None }
    }

    pub(super) fn push(&mut self, inode: InodeId, name: &[u8]) {
        self.current.push(inode.raw(), name);
    }

    /// Rebuilds the list if it is too long. No invalidation may be in progress.
    pub(super) fn trim(&mut self, ledger: &Ledger, cache: &MetaCache, now: Duration) {
        self.previous.take_if(|(_, until)| *until <= now);
        if self.previous.is_none() && self.current.count() > 2 * cache.kernel_entries_max() + SLACK {
            let mut rebuilt = ledger.log(Topic::KernelCache);
            cache.visit_kernel_entries(|inode, name| rebuilt.push(inode.raw(), name));
            self.previous = Some((std::mem::replace(&mut self.current, rebuilt), now + KEPT_FOR));
        }
    }
}
