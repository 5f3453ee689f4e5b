//! Entry and attribute replies to the kernel, and their cache timeouts.
//!
//! An *entry* reply tells the kernel which object a name refers to, with one timeout for the name and one for the
//! attributes. Where a result comes with a `Duration`, that limits the timeouts, and `Duration::MAX` sets no limit.

use std::cell::Cell;
use std::time::Duration;

use fuser::{Errno, FileHandle, Generation, INodeNo, ReplyAttr, ReplyEntry, ReplyStatx};
use mooseng_types::permission::SEARCH;
use mooseng_types::{Attributes, FileKind, FsError, InodeId, SetAttr};

use super::backup::Original;
use super::stale::RetryPath;
use super::timeouts::{KERNEL_LEASE_TTL, Timeouts};
use crate::Result;
use crate::common::interrupt;
use crate::fuse::FuseFs;
use crate::fuse::caches::Kernel;
use crate::fuse::caches::state::{AttrOutcome, ObjectState};
use crate::fuse::cells::pinned::reply_cell_root;
use crate::fuse::convert::{file_attr, file_name, statx_attr};
use crate::fuse::serving::caller::{self, Ids};
use crate::fuse::serving::calls::Call;
use crate::library::posix::blank_directory;
use crate::library::posix::time::system_time;

/// The minimum timeout of attributes that come with a name, whatever is configured: one kernel clock tick. A program
/// that has looked up a file gets these, instead of an error because another file has replaced it since.
const ENTRY_ATTR_TTL_MIN: Duration = Duration::from_nanos(1);
/// How long `umount(8)` waits for the attributes of the mount's root.
const UMOUNT_PATIENCE: Duration = Duration::from_millis(500);

impl FuseFs {
    /// Records and converts attributes sent to the kernel.
    pub(crate) fn record_attr(&self, attr: &Attributes) -> fuser::FileAttr {
        if attr.kind == FileKind::File {
            self.kernel.state(attr.inode).note_cached();
        }
        // Thread 0 stands for an unknown caller.
        self.record_reply(attr, AttrOutcome::MayDiscard, 0)
    }

    fn record_reply(&self, attr: &Attributes, reception: AttrOutcome, thread: u32) -> fuser::FileAttr {
        self.note_shrinking(attr);
        self.coherence().prepare_length(attr, reception);
        self.record_prepared_attr(attr, reception, thread)
    }

    /// Answers a thread's `SETATTR`.
    pub(crate) fn reply_changed_attr(
        &self,
        reply: ReplyAttr,
        thread: u32,
        mut attr: Attributes,
        change: &SetAttr,
    ) {
        self.kernel.state(attr.inode).begin_setattr_reply(thread, self.now());
        if change.size.is_some() {
            // The kernel's length is not raised before this reply. That would drop a page, and the kernel holds up
            // write-back during a truncation, so dropping a dirty page would never end.
            self.kernel.await_applied(attr.inode, ObjectState::truncation_waits_until);
            self.kernel.state(attr.inode).note_truncation(attr.size);
        } else {
            // Another request may have shown the kernel a greater length meanwhile.
            if let Some(latest) = self.client.inodes.loaded_attr(attr.inode) {
                attr.size = attr.size.max(latest.size);
            }
            self.coherence().prepare_length(&attr, AttrOutcome::Applies);
        }
        let converted = self.record_prepared_attr(&attr, AttrOutcome::Applies, thread);
        reply.attr(&self.cache_policy().timeouts(&attr, None, Duration::MAX).attributes, &converted);
    }

    fn record_prepared_attr(
        &self,
        attr: &Attributes,
        reception: AttrOutcome,
        thread: u32,
    ) -> fuser::FileAttr {
        let now = self.now();
        let until = now + self.kernel.timeout;
        self.kernel.update(attr.inode, |state| state.record_reply(attr, reception, thread, now, until));
        self.junctions.record_attr(attr);
        let atime = system_time(self.client.access_times.access_time(attr));
        fuser::FileAttr { blocks: self.sparse_files().blocks(attr), atime, ..file_attr(attr) }
    }

    pub(crate) fn now(&self) -> Duration {
        self.client.clock.monotonic()
    }

    /// Replies to a lookup.
    pub(crate) fn lookup(&self, parent: INodeNo, name: &[u8], ids: Ids, call: &Call<'_, ReplyEntry>) {
        if matches!(name, b"." | b"..") {
            return self.lookup_handle(parent, name == b"..", ids.thread, call);
        }
        if let Err(error) = self.posix.check_access(ids, self.id(parent), SEARCH) {
            return call.fail(error);
        }
        let thread = ids.thread;
        let is_retry = self.stale_retries.has(thread, self.now());
        // `Ok(None)` means that no follower answers, so the cache or the leader does below. A retry after `ESTALE`
        // needs the current object, and a follower may be behind.
        let from_follower = match is_retry || !self.client.masters.has_weak_level() {
            true => Ok(None),
            false => {
                file_name(name).and_then(|name| self.client.attrs.follower_lookup(self.id(parent), &name))
            }
        };
        if let Some(found) = from_follower.transpose() {
            if self.reply_if_junction(&found, call) {
                return;
            }
            return call.finish(found, |reply, (attr, ttl)| {
                let file_attr = self.record_attr(&attr);
                let generation = self.generation(&attr);
                let of_name =
                    if self.cache_policy().may_cache_names(self.id(parent)) { ttl } else { Duration::ZERO };
                let of_attributes = self.cache_policy().attribute_timeout(ttl.max(ENTRY_ATTR_TTL_MIN));
                reply.entry_with_ttls(&of_attributes, &of_name, &file_attr, generation);
            });
        }
        let found = file_name(name).and_then(|name| {
            if !is_retry {
                return self.client.dirs.lookup_current(self.id(parent), &name);
            }
            self.stale_retries.searches(thread, self.id(parent));
            // Prefetched entries may be stale too.
            let attr = match self.stale_retries.may_precede_use(thread) {
                true => self.client.handles.lookup_and_retain(self.id(parent), &name),
                false => self.client.dirs.lookup(self.id(parent), &name),
            }?;
            self.stale_retries.found(thread, attr, self.now());
            Ok((attr, Duration::ZERO))
        });
        if let Err(error) = &found {
            self.stale_retries.end(thread);
            if error.is(FsError::NotFound) && self.features.kernel_leases {
                return self.absent(parent, name, call);
            }
        }
        if !self.reply_if_junction(&found, call) {
            self.entry_until(parent, name, found, call);
        }
    }

    /// Replies to a lookup that has found a junction. Returns `false` for any other result.
    fn reply_if_junction(&self, found: &Result<(Attributes, Duration)>, call: &Call<'_, ReplyEntry>) -> bool {
        let root = found.as_ref().ok().and_then(|(attr, _)| self.junctions.cross(attr).transpose());
        let Some(root) = root else { return false };
        call.finish(root, |reply, attr| reply_cell_root(reply, &attr));
        true
    }

    /// Replies to a request for attributes.
    pub(crate) fn getattr(
        &self,
        inode: InodeId,
        ids: Ids,
        handle: Option<FileHandle>,
        call: &Call<'_, ReplyAttr>,
    ) {
        call.finish(self.stat_with_original(inode, ids.thread), |reply, (attr, ttl, original)| {
            // A permission check sends the same request as `stat`, without a handle. `NeedsLength` is only for a caller
            // that does not depend on new permissions: one with a handle, or an owner whose rights are unchanged.
            let reception = if handle.is_some() || keeps_rights(&self.kernel, &attr, ids.uid) {
                AttrOutcome::NeedsLength
            } else {
                AttrOutcome::MayDiscard
            };
            reply.attr(&ttl, &Original::apply(original, self.record_reply(&attr, reception, ids.thread)));
        });
    }

    /// Like `getattr`, with the birth time, which the kernel then keeps for as long as it knows the object.
    pub(crate) fn statx(&self, inode: InodeId, thread: u32, call: &Call<'_, ReplyStatx>) {
        call.finish(self.stat_with_original(inode, thread), |reply, (attr, ttl, original)| {
            let converted = self.record_reply(&attr, AttrOutcome::NeedsLength, thread);
            reply.statx(&ttl, &statx_attr(Original::apply(original, converted)));
        });
    }

    fn stat_with_original(
        &self,
        inode: InodeId,
        thread: u32,
    ) -> Result<(Attributes, Duration, Option<Original>)> {
        let (attr, ttl) = self.stat(inode, thread)?;
        // The root of a removed snapshot must stay usable, for the unmount.
        let original = if attr.nlink == 0 { None } else { self.originals().original(&attr)? };
        Ok((attr, self.cache_policy().attribute_timeout(ttl), original))
    }

    /// Returns an object's attributes and their timeout in the kernel.
    ///
    /// `umount(8)` examines the mount point first, and uses the mount table if that fails. In an outage it therefore
    /// gets an error. Old attributes would not do: the kernel would check other programs' permissions against them.
    fn stat(&self, inode: InodeId, thread: u32) -> Result<(Attributes, Duration)> {
        self.kernel.update(inode, |state| state.note_request(thread));
        if inode == self.root.0
            && self.client.inodes.cached_attr(inode).is_none()
            && caller::is_umount(thread)
        {
            let result = interrupt::within(UMOUNT_PATIENCE, || self.await_stat(inode, thread));
            // A request from within `umount(2)` itself is only a step on the path to a mount further down. It must not
            // fail, so it goes on to wait without a limit.
            if result.is_ok() || caller::is_outside_unmount(thread) {
                return result;
            }
        }
        self.await_stat(inode, thread)
    }

    fn await_stat(&self, inode: InodeId, thread: u32) -> Result<(Attributes, Duration)> {
        let (attr, ttl) = self.client.attrs.follower_getattr(inode).transpose().unwrap_or_else(|| {
            let (attr, ttl) = self.attributes(inode, thread)?;
            // The end of a kernel lease is an invalidation, which could make the kernel miss the lower length.
            let ttl = if self.note_shrinking(&attr) { Duration::ZERO } else { ttl };
            Ok((attr, self.cache_policy().timeouts(&attr, None, ttl).attributes))
        })?;
        self.junctions.notice(&attr);
        self.junctions.check_uncovered(&attr)?;
        Ok((attr, ttl))
    }

    /// Returns an object's attributes and their timeout. If another client may have replaced the name that the kernel
    /// used, `ESTALE` makes it look the name up again.
    fn attributes(&self, inode: InodeId, thread: u32) -> Result<(Attributes, Duration)> {
        let was_cached = Cell::new(false);
        let result = self.client.attrs.past_own_change(inode, || {
            let cached = self.client.inodes.cached_attr(inode);
            was_cached.set(cached.is_some());
            cached.map_or_else(|| self.client.attrs.fetch_attr(inode).map(|attr| (attr, Duration::MAX)), Ok)
        });
        if inode == self.root.0 && result.as_ref().is_err_and(|error| error.is(FsError::NotFound)) {
            // Another client has removed the mounted subdirectory. Syncing and unmounting still need to open it.
            return Ok((blank_directory(inode).with(|attr| attr.nlink = 0), Duration::ZERO));
        }
        let is_gone = match &result {
            Ok((attr, _)) if self.has_used_stale_name(attr) => true,
            Ok(_) if was_cached.get() => false,
            // A program may stat an open directory that was removed, and the client does not track such opens.
            Ok((attr, _)) => {
                attr.nlink == 0 && attr.kind != FileKind::Directory && self.client.inodes.get(inode).is_none()
            }
            Err(error) => error.is(FsError::NotFound),
        };
        if !is_gone {
            return result;
        }
        // The kernel retries only once after `ESTALE`, so a thread that is known to be retrying gets the object even
        // without links. `None` means that this is the first attempt.
        match self.stale_retries.again(thread, inode, self.now()) {
            Some(RetryPath::ByName(found)) => Ok((found, Duration::ZERO)),
            Some(RetryPath::Directly) => result,
            Some(RetryPath::Unknown) => self.stale_if_gone(thread, result),
            None => {
                self.stale_retries.note(thread, self.now());
                Err(FsError::Stale.into())
            }
        }
    }

    /// Whether the request must have come through a cached name of a file that has lost its last link. `stat` and
    /// `fstat` send the same request, but the kernel retries only the former after `ESTALE`. Only a closed file is
    /// certain to have no descriptor, and so to rule out `fstat`.
    fn has_used_stale_name(&self, attr: &Attributes) -> bool {
        self.cache_policy().may_have_stale_name(attr)
            && attr.kind == FileKind::File
            && !self.client.inodes.opens().is_open(attr.inode)
    }

    /// Returns the result of a request that a path may have led to. If its object is gone, another client may have
    /// replaced it since the lookup, and `ESTALE` makes the kernel look the name up again.
    pub(crate) fn stale_if_gone<T>(&self, thread: u32, result: Result<T>) -> Result<T> {
        if !result.as_ref().is_err_and(|error| error.is(FsError::NotFound)) {
            return result;
        }
        self.stale_retries.note(thread, self.now());
        Err(FsError::Stale.into())
    }

    /// Records a file's size. Returns whether the file is open and the kernel may have cached a greater length.
    fn note_shrinking(&self, attr: &Attributes) -> bool {
        if attr.kind != FileKind::File || self.features.writes_back {
            return false;
        }
        let mut state = self.kernel.state(attr.inode);
        state.length.note_size(attr.size);
        state.is_open() && state.length.is_too_long()
    }

    /// Handles a change of names in a directory, before the program gets the reply.
    pub(crate) fn names_changed(&self, directory: INodeNo) {
        if self.features.kernel_leases && self.client.meta_cache.may_miss_change(self.id(directory)) {
            self.kernel.invalidate_own_change(self.id(directory));
        }
    }

    /// Replies to a request that creates an entry.
    pub(crate) fn entry(
        &self,
        parent: INodeNo,
        name: &[u8],
        result: Result<Attributes>,
        call: &Call<'_, ReplyEntry>,
    ) {
        self.names_changed(parent);
        self.entry_until(parent, name, result.map(|attr| (attr, Duration::MAX)), call);
    }

    /// Replies that the name does not exist. The kernel caches this under a kernel lease.
    pub(crate) fn absent(&self, parent: INodeNo, name: &[u8], call: &Call<'_, ReplyEntry>) {
        let Some(reply) = call.take() else { return };
        call.note_error(Errno::ENOENT);
        if !self.cache_policy().may_cache_names(self.id(parent))
            || name == mooseng_types::snapshot::DIRECTORY.as_bytes()
            || !self.client.meta_cache.kernel_lease_negative(self.id(parent), name)
        {
            return reply.error(Errno::ENOENT);
        }
        // Inode number 0 denotes a negative entry.
        let nothing = file_attr(&blank_directory(InodeId::from_raw(0)));
        reply.entry_with_ttls(&Duration::ZERO, &KERNEL_LEASE_TTL, &nothing, Generation(0));
    }

    /// Replies with an entry, which without a lease may be cached for at most the given time.
    pub(crate) fn entry_until(
        &self,
        parent: INodeNo,
        name: &[u8],
        result: Result<(Attributes, Duration)>,
        call: &Call<'_, ReplyEntry>,
    ) {
        call.finish(result, |reply, (attr, ttl)| {
            let Timeouts { attributes: of_attributes, name: of_name } =
                self.cache_policy().timeouts(&attr, Some((self.id(parent), name)), ttl);
            let of_attributes = if self.may_cache_old_acl(&attr) { Duration::ZERO } else { of_attributes };
            let file_attr = self.record_attr(&attr);
            let generation = self.generation(&attr);
            // The minimum timeout is meant for this caller alone. If the kernel caches the name, the next program
            // would get these attributes without a request too, so there is no minimum then.
            let at_least = if of_name == KERNEL_LEASE_TTL { Duration::ZERO } else { ENTRY_ATTR_TTL_MIN };
            let of_attributes = self.cache_policy().attribute_timeout(of_attributes.max(at_least));
            reply.entry_with_ttls(&of_attributes, &of_name, &file_attr, generation);
        });
    }
}

/// Whether the kernel's outdated permissions of a file would do for this user, while its length would not. That is so
/// if the user is the owner before and after the change, the owner's rights are the same, and the kernel's length may
/// be too short.
fn keeps_rights(kernel: &Kernel, attr: &Attributes, uid: Option<u32>) -> bool {
    let state = kernel.state(attr.inode);
    let Some(former) = state.sent.former_access(attr) else { return false };
    let is_owner = uid == Some(former.uid) && uid == Some(attr.uid);
    // The mask selects the set-ID bits, the sticky bit and the permissions of the owner.
    is_owner && (former.mode ^ attr.mode) & 0o7700 == 0 && state.length.old_end(attr.size).is_some()
}
