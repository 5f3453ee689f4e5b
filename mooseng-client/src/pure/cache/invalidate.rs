//! Invalidations for other clients' changes: of whole objects, or of some names in a directory whose read lease
//! continues.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use mooseng_types::InodeId;
use mooseng_types::validate::Validate as _;

use super::{CacheEntry, Listed, MetaCache, Object, Until};
use crate::pure::lease::Buffered;

/// How long new files count as contended after the recall of one.
const CONTENDED_FOR: Duration = Duration::from_secs(10);

/// How many of the latest new files are remembered, so that their recall is recognised.
const KEPT_MAX: usize = 64;

/// Notices that other clients use this one's new files at once.
#[derive(Debug, Default)]
pub(super) struct Contention {
    /// Until this time, other clients are expected to go on using new files at once.
    until: Duration,
    /// The latest files that were written back without their delegations, and when. The masters may recall one after this
    /// client has dropped its right, as a rename makes it do.
    kept: VecDeque<(InodeId, Duration)>,
}

impl Contention {
    fn has_kept(&self, inode: InodeId, now: Duration) -> bool {
        self.kept.iter().rev().take_while(|(_, at)| now < *at + CONTENDED_FOR).any(|(kept, _)| *kept == inode)
    }

    fn keep(&mut self, inode: InodeId, now: Duration) {
        if self.kept.len() == KEPT_MAX {
            self.kept.pop_front();
        }
        self.kept.push_back((inode, now));
    }
}

/// An object that another client has changed.
#[derive(Clone, Copy, Debug)]
pub struct Invalidation<'a> {
    /// The object.
    pub inode: InodeId,
    /// Only these names and the attributes have changed. `None` ends the read lease.
    pub names: Option<&'a [Bytes]>,
}

impl MetaCache {
    /// Invalidates the entries that the change affects.
    pub fn apply_invalidation(
        &mut self,
        Invalidation { inode, names }: Invalidation<'_>,
        stamp: u64,
        now: Duration,
    ) {
        let is_new_file =
            |object: &Object| object.directory.is_none() && object.lease.may_buffer(Buffered::Content, now);
        if self.objects.get(&inode).is_some_and(is_new_file) || self.contention.has_kept(inode, now) {
            self.contention.until = now + CONTENDED_FOR;
        }
        self.drop_changed(inode, names, stamp, now);
        let is_invalid =
            |object: &Object| object.attr.is_none() && !object.lease.may_buffer(Buffered::Content, now);
        debug_assert!(self.objects.get(&inode).is_none_or(is_invalid), "{inode} outlasts its recall");
        self.debug_validate();
    }

    /// Ends a new file's delegation if it would probably be recalled. Returns whether it did.
    pub(crate) fn undelegate_if_contended(&mut self, inode: InodeId, now: Duration) -> bool {
        let is_contended = now < self.contention.until;
        if is_contended {
            self.undelegate(inode);
        } else {
            self.contention.keep(inode, now);
        }
        is_contended
    }

    fn drop_changed(&mut self, inode: InodeId, names: Option<&[Bytes]>, stamp: u64, now: Duration) {
        self.evict_if_full();
        // The whole object is dropped unless only some names have changed, and its read lease continues.
        let Some(names) = names else { return self.invalidate(inode, stamp, now) };
        let object = self.objects.get_mut(&inode).filter(|object| object.lease.may_cache());
        let Some(object) = object else { return self.invalidate(inode, stamp, now) };
        self.changes.note(inode, stamp, now);
        object.attr = None;
        object.acls = None;
        object.lease.revoke_buffer(Buffered::Content);
        let directory = object.directory.get_or_insert_default();
        directory.in_order = None;
        if directory.listed != Listed::Complete {
            directory.listed = Listed::Unknown;
        }
        // A fully cached directory reports a name without an entry as absent. So each changed name gets an entry that
        // is never valid, which makes it unknown.
        let unknown = CacheEntry { value: None, requested_at: stamp, until: Until::NEVER };
        let mut known: Vec<&[u8]> = Vec::new();
        for name in names.iter().map(|name| &name[..]) {
            let was_known = directory.names.insert(name.into(), unknown).is_some();
            if was_known {
                known.push(name);
            }
        }
        self.entry_count += names.len() - known.len();
        let last_reply_at = object.kernel_leased_at;
        let has_kernel_lease = !last_reply_at.is_zero();
        if has_kernel_lease {
            self.queue_kernel_invalidation(inode, known, last_reply_at);
        }
    }
}
