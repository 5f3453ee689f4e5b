//! Tracks threads that received `ESTALE`.
//!
//! The mount returns that error when the kernel may have reached a removed object through a cached name. The kernel
//! then looks the name up again and repeats the call once: the *retry*. The object that the retry reaches either
//! existed when the program asked, or is already open (`/proc/self/fd`). So it is accepted even if it has no links.

use std::collections::HashMap;
use std::time::Duration;

use mooseng_types::{Attributes, FileKind, InodeId};
use parking_lot::Mutex;

use crate::pure::eviction::EvictionFilter;

/// Maximum number of tracked threads. An evicted one may receive `ESTALE` again.
const THREADS_MAX: usize = 4096;
/// The retry follows at once. If it causes no request here, the record expires after this time.
const TRIES_FOR: Duration = Duration::from_secs(1);
/// A retry may look its file up several times while other threads do too. Later lookups belong to other calls.
const FILE_LOOKUPS_MAX: u8 = 8;
/// How many requests of a retry are exempt from rate limits. They suffice for a deep path.
const PASSES: u8 = 128;
/// How many of them remain once the retry has found a regular file.
const PASSES_AFTER_FILE: u8 = 2 * FILE_LOOKUPS_MAX;

#[derive(Debug, Clone, Copy)]
struct Retry {
    /// When the thread received `ESTALE`, or last found a file. The record expires `TRIES_FOR` later.
    at: Duration,
    /// The result of the last lookup. The kernel caches it only for the call that looked it up.
    found: Option<Attributes>,
    /// The lookups that have found anything but a directory, up to the maximum.
    file_lookups: u8,
    /// How many more requests of the retry are exempt from the rate limits.
    passes_left: u8,
    /// The directory of the last lookup.
    directory: Option<InodeId>,
}

/// How a retrying thread reached an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RetryPath {
    /// By a lookup just now, which returned these attributes.
    ByName(Attributes),
    /// Without a lookup.
    Directly,
    /// In either way: all callers outside the mount's pid namespace share the record of thread 0.
    Unknown,
}

#[derive(Debug, Default)]
pub(crate) struct StaleRetries(Mutex<HashMap<u32, Retry>>);

impl StaleRetries {
    /// Records that the thread receives `ESTALE`.
    pub(crate) fn note(&self, thread: u32, now: Duration) {
        let mut threads = self.0.lock();
        if threads.len() >= THREADS_MAX {
            threads.retain(|_, retry| now < retry.at + TRIES_FOR);
        }
        if threads.len() >= THREADS_MAX {
            let mut filter = EvictionFilter::default();
            threads.retain(|_, _| filter.keeps());
        }
        threads.insert(
            thread,
            Retry { at: now, found: None, file_lookups: 0, passes_left: PASSES, directory: None },
        );
    }

    /// Whether the thread received `ESTALE` and may be about to retry.
    pub(crate) fn has(&self, thread: u32, now: Duration) -> bool {
        let mut threads = self.0.lock();
        let is_over = threads.get(&thread).is_some_and(|retry| now >= retry.at + TRIES_FOR);
        if is_over {
            threads.remove(&thread);
        }
        threads.contains_key(&thread)
    }

    /// Whether the thread's next lookup may be the last step before the retry uses its object. That ends after
    /// `FILE_LOOKUPS_MAX` lookups of files, except for thread 0, which stands for all callers that are unknown.
    pub(crate) fn may_precede_use(&self, thread: u32) -> bool {
        self.0.lock().get(&thread).is_some_and(|retry| thread == 0 || retry.file_lookups < FILE_LOOKUPS_MAX)
    }

    /// Records the result of the retrying thread's lookup. The time to use a file starts again.
    pub(crate) fn found(&self, thread: u32, attr: Attributes, now: Duration) {
        if let Some(retry) = self.0.lock().get_mut(&thread) {
            retry.found = Some(attr);
            if attr.kind == FileKind::File {
                retry.passes_left = retry.passes_left.min(PASSES_AFTER_FILE);
            }
            if attr.kind != FileKind::Directory && retry.file_lookups < FILE_LOOKUPS_MAX {
                retry.at = now;
                retry.file_lookups += 1;
            }
        }
    }

    /// Spends one of the retry's exemptions from the rate limits, and returns whether it had one. A wait for a limit
    /// would outlast the record of the retry.
    pub(crate) fn take_pass(&self, thread: u32, now: Duration) -> bool {
        let mut threads = self.0.lock();
        let Some(retry) = threads.get_mut(&thread) else { return false };
        if now >= retry.at + TRIES_FOR || retry.passes_left == 0 {
            return false;
        }
        retry.passes_left -= 1;
        true
    }

    /// Records the directory in which the retrying thread looks a name up.
    pub(crate) fn searches(&self, thread: u32, directory: InodeId) {
        if let Some(retry) = self.0.lock().get_mut(&thread) {
            retry.directory = Some(directory);
        }
    }

    /// Whether a retry may be waiting in the kernel for a request on this object: for its lock, or for a lookup of the
    /// same name.
    pub(crate) fn may_wait_for(&self, object: InodeId, now: Duration) -> bool {
        let has_reached = |retry: &Retry| {
            retry.directory == Some(object) || retry.found.is_some_and(|found| found.inode == object)
        };
        self.0.lock().values().any(|retry| now < retry.at + TRIES_FOR && has_reached(retry))
    }

    /// Whether some thread's retry would accept this object without links.
    pub(crate) fn accepts(&self, inode: InodeId, now: Duration) -> bool {
        let mut threads = self.0.lock();
        threads.retain(|_, retry| now < retry.at + TRIES_FOR);
        threads.values().any(|retry| retry.found.is_some_and(|found| found.inode == inode))
    }

    /// Ends tracking, because the thread will not retry any more. The record of thread 0 stays until it expires, since
    /// all callers outside the mount's pid namespace share it.
    pub(crate) fn end(&self, thread: u32) {
        if thread != 0 {
            self.0.lock().remove(&thread);
        }
    }

    /// Returns how the thread reached this object, if it is retrying.
    pub(crate) fn again(&self, thread: u32, inode: InodeId, now: Duration) -> Option<RetryPath> {
        if !self.has(thread, now) {
            return None;
        }
        match self.0.lock().get(&thread)?.found {
            Some(found) if found.inode == inode => Some(RetryPath::ByName(found)),
            _ if thread == 0 => Some(RetryPath::Unknown),
            // The retry has found another object, so this request belongs to a different call.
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
        crate::library::posix::blank_directory(InodeId::from_raw(inode))
    }

    #[test]
    fn estale_retry_accepts_only_its_own_lookup() {
        let retry = StaleRetries::default();
        let inode = InodeId::from_raw(7);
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
        let retry = StaleRetries::default();
        let file = attr(7).with(|attr| attr.kind = FileKind::File);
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
    fn retry_passes_a_rate_limit_only_with_a_few_requests() {
        let retry = StaleRetries::default();
        let passes = || {
            let mut taken = 0;
            for _ in 0..1000 {
                if retry.take_pass(1, NOW) {
                    taken += 1;
                }
            }
            taken
        };
        assert_eq!(passes(), 0);
        retry.note(1, NOW);
        assert_eq!(passes(), usize::from(PASSES));
        retry.note(1, NOW);
        retry.found(1, attr(7).with(|attr| attr.kind = FileKind::File), NOW);
        assert_eq!(passes(), usize::from(PASSES_AFTER_FILE));
    }

    #[test]
    fn retry_may_wait_for_its_file_and_its_directory() {
        let retry = StaleRetries::default();
        retry.note(1, NOW);
        retry.searches(1, InodeId::from_raw(6));
        retry.found(1, attr(7), NOW);
        let blockers = |now| [6, 7, 8].map(|inode| retry.may_wait_for(InodeId::from_raw(inode), now));
        assert_eq!(blockers(NOW), [true, true, false]);
        assert_eq!(blockers(NOW + TRIES_FOR), [false; 3]);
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
        for thread in 0..3 * THREADS_MAX as u32 {
            retry.note(thread, NOW);
        }
        assert!(retry.0.lock().len() <= THREADS_MAX);
    }
}
