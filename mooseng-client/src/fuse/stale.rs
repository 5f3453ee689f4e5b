//! Tracks threads that received `ESTALE`. The kernel may have used a cached dentry; it looks the name up again and
//! retries once. The object it then has existed when the program asked, or is already open (`/proc/self/fd`), so it is
//! accepted even if it has no links.

use std::collections::HashMap;
use std::time::Duration;

use mooseng_types::{Attributes, FileKind, InodeId};
use parking_lot::Mutex;

/// Maximum number of tracked threads. On overflow all are dropped, and may receive `ESTALE` again.
const THREADS_MAX: usize = 4096;
/// The retry follows at once. If it causes no request here, the record expires after this time.
const TRIES_FOR: Duration = Duration::from_secs(1);
/// A retry may look its file up several times while other threads do too. Later lookups belong to other calls.
const FILE_LOOKUPS_MAX: u8 = 8;

#[derive(Debug, Clone, Copy)]
struct Retry {
    at: Duration,
    /// The result of the last lookup. The kernel caches it only for the call that looked it up.
    found: Option<Attributes>,
    /// The lookups that have found anything but a directory, up to the maximum.
    file_lookups: u8,
}

/// How a retrying thread reached an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RetryPath {
    /// By a lookup just now, which returned these attributes.
    ByName(Attributes),
    /// Without a lookup.
    Directly,
    /// In either way: all callers outside the mount's pid namespace share the record of thread 0.
    Unknown,
}

#[derive(Debug, Default)]
pub(super) struct StaleRetries(Mutex<HashMap<u32, Retry>>);

impl StaleRetries {
    /// Records that the thread receives `ESTALE`.
    pub(super) fn note(&self, thread: u32, now: Duration) {
        let mut threads = self.0.lock();
        if threads.len() >= THREADS_MAX {
            threads.clear();
        }
        threads.insert(thread, Retry { at: now, found: None, file_lookups: 0 });
    }

    /// Whether the thread received `ESTALE` and may be about to retry.
    pub(super) fn has(&self, thread: u32, now: Duration) -> bool {
        let mut threads = self.0.lock();
        let is_over = threads.get(&thread).is_some_and(|retry| now >= retry.at + TRIES_FOR);
        if is_over {
            threads.remove(&thread);
        }
        threads.contains_key(&thread)
    }

    /// Whether the thread's next lookup may be the last step before the retry uses its object.
    pub(super) fn may_precede_use(&self, thread: u32) -> bool {
        self.0.lock().get(&thread).is_some_and(|retry| thread == 0 || retry.file_lookups < FILE_LOOKUPS_MAX)
    }

    /// Records the result of the retrying thread's lookup. The time to use a file starts again.
    pub(super) fn found(&self, thread: u32, attr: Attributes, now: Duration) {
        if let Some(retry) = self.0.lock().get_mut(&thread) {
            retry.found = Some(attr);
            if attr.kind != FileKind::Directory && retry.file_lookups < FILE_LOOKUPS_MAX {
                (retry.at, retry.file_lookups) = (now, retry.file_lookups + 1);
            }
        }
    }

    /// Whether some thread's retry would accept this object without links.
    pub(super) fn accepts(&self, inode: InodeId, now: Duration) -> bool {
        let mut threads = self.0.lock();
        threads.retain(|_, retry| now < retry.at + TRIES_FOR);
        threads.values().any(|retry| retry.found.is_some_and(|found| found.inode == inode))
    }

    /// Ends tracking: the thread found no such name, so it will not retry.
    pub(super) fn end(&self, thread: u32) {
        if thread != 0 {
            self.0.lock().remove(&thread);
        }
    }

    /// Returns how the thread reached this object, if it is retrying.
    pub(super) fn again(&self, thread: u32, inode: InodeId, now: Duration) -> Option<RetryPath> {
        if !self.has(thread, now) {
            return None;
        }
        match self.0.lock().get(&thread)?.found {
            Some(found) if found.inode == inode => Some(RetryPath::ByName(found)),
            _ if thread == 0 => Some(RetryPath::Unknown),
            Some(_) => None,
            None => Some(RetryPath::Directly),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Duration = Duration::from_secs(100);

    fn attr(inode: u64) -> Attributes {
        crate::posix::blank_directory(InodeId::from_raw(inode))
    }

    #[test]
    fn estale_retry_accepts_only_its_own_lookup() {
        let (retry, inode) = (StaleRetries::default(), InodeId::from_raw(7));
        assert_eq!(retry.again(1, inode, NOW), None);
        retry.note(1, NOW);
        assert_eq!(retry.again(2, inode, NOW), None, "another thread");
        assert_eq!(retry.again(1, inode, NOW), Some(RetryPath::Directly));
        retry.found(1, attr(8), NOW);
        assert_eq!(retry.again(1, inode, NOW), None, "the name has another target now");
        retry.found(1, attr(7), NOW);
        assert_eq!([retry.again(1, inode, NOW); 2], [Some(RetryPath::ByName(attr(7))); 2], "stat, then open");
        assert_eq!(retry.again(1, inode, NOW + TRIES_FOR), None, "that is another call");
        retry.note(1, NOW);
        retry.end(1);
        assert!(!retry.has(1, NOW));
    }

    #[test]
    fn only_the_first_lookups_of_files_prolong_a_retry() {
        let (retry, file) = (StaleRetries::default(), attr(7).with(|it| it.kind = FileKind::File));
        retry.note(1, NOW);
        let at = |lookups: u8| NOW + TRIES_FOR / 2 * lookups.into();
        for lookups in 1..=FILE_LOOKUPS_MAX {
            assert!(retry.has(1, at(lookups)) && retry.may_precede_use(1));
            retry.found(1, attr(6), at(lookups));
            retry.found(1, file, at(lookups));
        }
        assert!(!retry.may_precede_use(1));
        retry.found(1, file, at(FILE_LOOKUPS_MAX + 1));
        assert!(retry.has(1, at(FILE_LOOKUPS_MAX + 1)) && !retry.has(1, at(FILE_LOOKUPS_MAX + 2)));
    }

    #[test]
    fn callers_with_pid_0_do_not_end_each_others_retry() {
        let retry = StaleRetries::default();
        retry.note(0, NOW);
        retry.found(0, attr(8), NOW);
        retry.end(0);
        assert_eq!(retry.again(0, InodeId::from_raw(7), NOW), Some(RetryPath::Unknown));
    }

    #[test]
    fn found_object_is_accepted_until_the_retry_expires() {
        let retry = StaleRetries::default();
        retry.note(1, NOW);
        retry.found(1, attr(7), NOW);
        assert_eq!([7, 8].map(|inode| retry.accepts(InodeId::from_raw(inode), NOW)), [true, false]);
        assert!(!retry.accepts(InodeId::from_raw(7), NOW + TRIES_FOR));
    }

    #[test]
    fn tracked_threads_are_bounded() {
        let retry = StaleRetries::default();
        (0..3 * THREADS_MAX as u32).for_each(|thread| retry.note(thread, NOW));
        assert!(retry.0.lock().len() <= THREADS_MAX);
    }
}
