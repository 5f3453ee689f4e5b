//! Requests on open files: open, create, write, sync, release.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use fuser::{FileHandle, FopenFlags, INodeNo, OpenAccMode, OpenFlags, ReplyCreate, ReplyEmpty, WriteFlags};
use mooseng_env::disk::page_size;
use mooseng_protocol::rate_limit::Resource;
use mooseng_types::{Attributes, FsError, InodeFlags, InodeId};

use super::sparse::Caching;
use super::stale::RetryPath;
use crate::common::interrupt;
use crate::common::ledger::Handle;
use crate::common::types::NewNode;
use crate::fuse::FuseFs;
use crate::fuse::convert::file_name;
use crate::fuse::serving::caller::Ids;
use crate::fuse::serving::calls::Call;
use crate::fuse::serving::failed_writes::WatchedReply;
use crate::library::operations::inode::OpenFile;
use crate::library::posix::Scope;
use crate::library::posix::{Cause, OpenMode};
use crate::pure::file::{Pages, Syscall};
use crate::runtime::meta_cache::kernel_leases::KernelCache as _;
use crate::{Client, ClientError, Loss, Result};

/// A request to create and open a file.
#[derive(Debug)]
pub(crate) struct Create<'a> {
    pub(crate) parent: INodeNo,
    pub(crate) name: &'a [u8],
    pub(crate) node: NewNode,
    pub(crate) umask: u16,
    pub(crate) flags: OpenFlags,
    pub(crate) ids: Ids,
}

/// A write request without its data.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Write {
    pub(crate) handle: FileHandle,
    pub(crate) offset: u64,
    pub(crate) write_flags: WriteFlags,
    pub(crate) flags: OpenFlags,
    pub(crate) ids: Ids,
}

/// Where the data of a write request comes from, and where it goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WriteKind {
    /// The kernel writes dirty pages back. No `write` call waits for the result.
    WriteBack,
    /// A program writes at the end of the file, which only the cluster knows.
    Append,
    /// A program writes at the request's offset.
    AtOffset,
}

impl Write {
    fn kind(&self, kernel_caches_writes: bool) -> WriteKind {
        if self.write_flags.contains(WriteFlags::FUSE_WRITE_CACHE) {
            WriteKind::WriteBack
        } else if self.flags.0 & libc::O_APPEND != 0 && !kernel_caches_writes {
            WriteKind::Append
        } else {
            WriteKind::AtOffset
        }
    }

    fn range(&self, data: &[u8]) -> Range<u64> {
        self.offset..self.offset.saturating_add(data.len() as u64)
    }
}

impl FuseFs {
    /// Opens a file. The first attempt fails with `ESTALE` if the file has lost its last name, so that the kernel looks
    /// the name up again. The kernel's retry accepts such a file.
    fn open_current(&self, ino: INodeNo, only_reads: bool, thread: u32) -> Result<Arc<OpenFile>> {
        if let Some(path) = self.stale_retries.again(thread, self.id(ino), self.now()) {
            // The kernel does not retry again once it has found an object.
            self.stale_retries.end(thread);
            let opened = self.client.open(self.id(ino));
            // The lookup may have belonged to a later call than the retry, and then has not retained the file.
            return if path == RetryPath::Directly { opened } else { self.stale_if_gone(thread, opened) };
        }
        self.client.open_named(self.id(ino), only_reads).inspect_err(|error| {
            if error.is(FsError::Stale) {
                self.stale_retries.note(thread, self.now());
            }
        })
    }

    pub(crate) fn open_file(
        &self,
        ino: INodeNo,
        flags: OpenFlags,
        ids: Ids,
        request: u64,
    ) -> Result<(FileHandle, FopenFlags)> {
        if self.opens_former_inode(self.id(ino), request) {
            // The kernel looks the name up again.
            return Err(FsError::Stale.into());
        }
        self.kernel.update(self.id(ino), |state| state.note_request(ids.thread));
        let only_reads = flags.acc_mode() == OpenAccMode::O_RDONLY;
        let _change = if only_reads { None } else { Some(self.client.admission.writable()?) };
        self.recheck().access(ids, self.id(ino), OpenMode(flags.0).wanted())?;
        let open = || self.open_current(ino, only_reads, ids.thread);
        let file = self.posix.open(ids, self.id(ino), OpenMode(flags.0), open)?;
        let mut open_flags =
            self.cache_flags(self.id(ino), file.at_open().map(|(attr, _)| attr).as_ref(), flags);
        if let Some((attr, pages)) = file.at_open() {
            if self.features.writes_back && !only_reads && attr.blocks() == 0 {
                // The kernel would keep `st_blocks` at 0 while it has dirty pages.
                self.kernel.invalidate_own_change(attr.inode);
            }
            let is_cacheable = self.coherence().prepare_cache(
                &file,
                &attr,
                self.rollback_guard().pages_for_open(&attr, pages, flags),
            );
            if pages == Pages::Right {
                open_flags |= FopenFlags::FOPEN_KEEP_CACHE;
                // Reads of cached pages cause no request, so the open counts as a read. If that changes the access
                // time, the kernel's attributes are outdated.
                if only_reads && self.record_read(ino, flags) {
                    self.kernel.invalidate_own_change(attr.inode);
                }
            }
            if !is_cacheable && self.features.direct_maps {
                open_flags |= FopenFlags::FOPEN_DIRECT_IO;
            }
        }
        // A read-only handle has no data to flush, so the kernel may skip the `FLUSH` at its close. That request also
        // releases locks, so it is skipped only if the file is not in use for locks.
        if only_reads && !self.lock_users.needs_flush(file.inode()) {
            file.skips_flush.store(true, Ordering::Relaxed);
            file.inode.has_skipped_flush.store(true, Ordering::Relaxed);
            open_flags |= FopenFlags::FOPEN_NOFLUSH;
        }
        Ok(self.add_handle(file, flags, open_flags, request))
    }

    /// Handles a read through a handle with these flags. Returns whether the access time changed.
    pub(crate) fn record_read(&self, ino: INodeNo, flags: OpenFlags) -> bool {
        flags.0 & libc::O_NOATIME == 0 && self.client.access_times.record_read(self.id(ino))
    }

    /// Replies to an open with `O_TMPFILE`.
    pub(crate) fn reply_unnamed(
        &self,
        created: Result<(Attributes, Arc<OpenFile>)>,
        flags: OpenFlags,
        call: &Call<'_, ReplyCreate>,
    ) {
        let opened = created.map(|(attr, file)| {
            let (handle, how) =
                self.add_handle(file, flags, self.cache_flags(attr.inode, None, flags), call.id);
            (attr, handle, how)
        });
        let undelivered = call.deliver(opened, |reply, (attr, handle, how)| {
            let ttl = self.cache_policy().timeouts(&attr, None, Duration::MAX).attributes;
            reply.created(&ttl, &self.record_attr(&attr), self.generation(&attr), handle, how);
        });
        if let Some(Ok((attr, handle, _))) = undelivered {
            self.undo_open(attr.inode, handle, flags);
        }
    }

    /// Creates and opens a file, and replies.
    pub(crate) fn create(&self, call: &Call<'_, ReplyCreate>, request: Create<'_>) {
        let Create { parent, name, node, umask, flags, ids } = request;
        let directory = self.id(parent);
        let created = file_name(name).and_then(|name| {
            let (attr, file) = self.posix.create(ids, (directory, &name), node, umask, OpenMode(flags.0))?;
            let cache_flags = self.cache_flags(attr.inode, None, flags);
            let (handle, open_flags) = self.add_handle(file, flags, cache_flags, call.id);
            Ok((attr, handle, open_flags))
        });
        self.names_changed(parent);

        let undelivered = call.deliver(created, |reply, (attr, handle, open_flags)| {
            // This reply has a single timeout for both the name and the attributes.
            let timeouts = self.cache_policy().timeouts(&attr, Some((directory, name)), Duration::MAX);
            let timeout = timeouts.attributes.min(timeouts.name);
            let generation = self.generation(&attr);
            reply.created(&timeout, &self.record_attr(&attr), generation, handle, open_flags);
        });
        // The request was cancelled, so the kernel never learns of the handle and would never release it.
        if let Some(Ok((attr, handle, _))) = undelivered {
            self.undo_open(attr.inode, handle, flags);
        }
    }

    fn add_handle(
        &self,
        file: Arc<OpenFile>,
        flags: OpenFlags,
        how: FopenFlags,
        request: u64,
    ) -> (FileHandle, FopenFlags) {
        set_bypass(&file, how.contains(FopenFlags::FOPEN_DIRECT_IO), flags);
        let handle = self.succession.new_handle();
        let inode = file.inode();
        if flags.acc_mode() != OpenAccMode::O_RDONLY {
            self.rollback_guard().add_writer(handle, &file, flags);
        }
        self.kernel.state(inode).add_handle();
        self.files.insert(handle, file);
        self.followers.open(handle, flags, how);

        self.succession.record_handle(Handle {
            inode,
            number: handle.0,
            request,
            flags: flags.0,
            how: how.bits(),
            is_fenced: false,
            has_error: false,
            // After a failed direct write the kernel sends a truncation, its rollback. A process that reads this record
            // after a crash cannot tell whether a write has failed, so it must expect one.
            expects_rollback: true,
        });
        (handle, how)
    }

    /// Adds a handle that an earlier process has opened.
    pub(crate) fn inherit_handle(&self, handle: Handle) {
        let file = self.client.handles.inherit(handle.inode);
        let how = FopenFlags::from_bits_retain(handle.how);
        let skips_flush = how.contains(FopenFlags::FOPEN_NOFLUSH);
        let bypasses = how.contains(FopenFlags::FOPEN_DIRECT_IO);
        file.skips_flush.store(skips_flush, Ordering::Relaxed);
        file.inode.has_skipped_flush.fetch_or(skips_flush, Ordering::Relaxed);
        set_bypass(&file, bypasses, OpenFlags(handle.flags));
        file.is_lost.store(handle.is_fenced, Ordering::Relaxed);
        if handle.has_error {
            self.unreported.keep(Scope::Handle(handle.number), Loss::Restarted.into());
        }
        let access = OpenFlags(handle.flags).acc_mode();
        self.sparse_files().add_page_writer(
            handle.inode,
            access,
            if bypasses { Caching::Direct } else { Caching::Cached },
        );
        if !self.features.writes_back {
            self.bypass.lock().open(handle.inode, bypasses && access == OpenAccMode::O_WRONLY);
        }
        self.kernel.state(handle.inode).inherit_handle();
        self.files.insert(FileHandle(handle.number), file);
        self.followers.open(FileHandle(handle.number), OpenFlags(handle.flags), how);
        self.writers.inherit(FileHandle(handle.number), OpenFlags(handle.flags));
        if handle.expects_rollback {
            self.succession.failed_writes.note(FileHandle(handle.number));
        }
        self.succession.record_handle(Handle { expects_rollback: true, ..handle });
    }

    fn may_bypass(&self) -> bool {
        self.features.direct_maps && !self.features.writes_back && !self.client.config().cache_writes
    }

    /// Honours `O_SYNC` and `O_DSYNC` after a write. The kernel does so only for handles that use its page cache.
    fn sync_written(&self, file: &OpenFile, flags: OpenFlags) -> Result<()> {
        if flags.0 & libc::O_DSYNC == 0 || !file.bypasses_pages.load(Ordering::Relaxed) {
            return Ok(());
        }
        // `O_SYNC` includes the bit of `O_DSYNC`, so only all of its bits together ask for a full sync.
        let only_data = flags.0 & libc::O_SYNC != libc::O_SYNC;
        // The write has taken effect, so it must not fail as interrupted.
        interrupt::masked(|| self.sync_file(file, only_data))
    }

    /// Registers a new handle, and returns `FOPEN_DIRECT_IO` if it must bypass the page cache. An appending handle
    /// does, because only the masters know the end of the file. `existing` is `None` for a newly created file.
    fn cache_flags(&self, inode: InodeId, existing: Option<&Attributes>, flags: OpenFlags) -> FopenFlags {
        if self.features.writes_back {
            let may_refuse =
                flags.acc_mode() != OpenAccMode::O_RDONLY && may_refuse_writes(&self.client, inode, existing);
            let wanted = if may_refuse { Caching::Direct } else { Caching::Cached };
            // All writable handles of a file use the caching of the first. If they were mixed, a direct read would miss
            // another handle's dirty pages beyond its range, and report the end of the file.
            return match self.sparse_files().add_page_writer(inode, flags.acc_mode(), wanted) {
                Caching::Direct => FopenFlags::FOPEN_DIRECT_IO,
                Caching::Cached => FopenFlags::empty(),
            };
        }
        self.sparse_files().add_page_writer(inode, flags.acc_mode(), Caching::Cached);
        let bypasses =
            self.bypass.lock().open(inode, self.may_bypass() && flags.acc_mode() == OpenAccMode::O_WRONLY);
        let appends_directly = match flags.acc_mode() {
            OpenAccMode::O_RDONLY => false,
            OpenAccMode::O_WRONLY => true,
            // A cached append endangers only the records of other mounts, which an exclusive mount need not expect.
            // There an older kernel keeps the cache, because it cannot map a handle that bypasses it.
            OpenAccMode::O_RDWR => self.features.direct_maps || !self.client.config().exclusive,
        };
        if bypasses || (flags.0 & libc::O_APPEND != 0 && appends_directly) {
            FopenFlags::FOPEN_DIRECT_IO
        } else {
            FopenFlags::empty()
        }
    }

    /// Buffers a write, and replies.
    pub(crate) fn write(&self, call: &Call<'_, WatchedReply>, inode: InodeId, write: Write, data: &[u8]) {
        self.writers.note_write(write.handle, write.flags);
        let kind = write.kind(self.features.writes_back);
        if kind == WriteKind::WriteBack {
            self.kernel.state(inode).note_cached();
        } else if !write.write_flags.contains(WriteFlags::FUSE_WRITE_LOCKOWNER) {
            // Only a write that bypasses the page cache names a lock owner.
            self.kernel.state(inode).note_cached_write(write.range(data), page_size());
        }

        let written = self.files.get(write.handle).and_then(|file| self.write_to(&file, &write, kind, data));
        match &written {
            // No program gets this error now, so the next sync must report it.
            Err(error) if kind == WriteKind::WriteBack => {
                self.unreported.keep(Scope::Cell(self.client.cell()), error.clone())
            }
            // The kernel does not extend its file for a failed write, so its length may be lower than recorded.
            Err(_) => self.kernel.state(inode).length.doubt(),
            Ok(()) => {}
        }

        let length = u32::try_from(data.len()).unwrap_or(u32::MAX);
        let undelivered = call.deliver(written, |reply, ()| reply.written(length));
        // The program was interrupted although its append took effect. Its retry must not append the data again.
        if matches!(undelivered, Some(Ok(()))) && kind == WriteKind::Append && self.features.intr {
            self.unreported.keep_append(write.handle.0, data);
        }
    }

    fn write_to(&self, file: &OpenFile, write: &Write, kind: WriteKind, data: &[u8]) -> Result<()> {
        let inode = file.inode();
        let range = write.range(data);
        // The kernel has copied the data into its pages already, and keeps them after an error.
        let drop_pages = |_: &ClientError| self.client.stale_pages.note(inode);
        let _change = self.client.admission.writable().inspect_err(drop_pages)?;

        if kind == WriteKind::WriteBack {
            // A kernel that writes back sets the time afterwards, which commits.
            if !self.features.writes_back && self.client.handles.written_by_mapping(inode) {
                self.kernel.invalidate_own_change(inode);
            }
            return self.coherence().write_back_coherently(file, range, data);
        }

        let is_unprivileged =
            write.write_flags.contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID) || write.ids.is_mapped;
        let cause = is_unprivileged.then_some(Cause::UnprivilegedWrite);
        let offset = if kind == WriteKind::Append { None } else { Some(write.offset) };
        self.posix.admit_write(write.ids, file, offset, cause).inspect_err(drop_pages)?;

        if kind == WriteKind::Append {
            // This repeats an interrupted append that has taken effect.
            if self.unreported.take_append(write.handle.0, data) {
                self.kernel.invalidate_attributes(inode);
                return Ok(());
            }
            self.coherence().write_coherently(file, range, || self.append(file, write, data))?;
        } else {
            // The kernel may cache these bytes, so the masters must report when other clients overwrite them.
            if !self.bypass.lock().is_bypassed(inode) {
                self.client.attrs.revalidate(&file.inode);
            }
            interrupt::check()?;
            self.coherence().write_coherently(file, range, || self.client.write(file, write.offset, data))?;
        }
        self.sync_written(file, write.flags)
    }

    /// Implements `fsync(2)`, or with `only_data` `fdatasync(2)`.
    pub(crate) fn sync_file(&self, file: &OpenFile, only_data: bool) -> Result<()> {
        if file.is_lost.load(Ordering::Relaxed) {
            // This fails, and counts as the report of the loss.
            return file.report_error(&mut file.inode.lock(), Syscall::Sync);
        }
        file.check_fence()?;
        if only_data {
            self.client.fdatasync(file)?;
        } else {
            self.client.fsync(file)?;
        }
        self.sparse_files().refresh_blocks(file);
        Ok(())
    }

    /// Replies to a sync. An error that the caller does not get is kept for the next one.
    pub(crate) fn finish_sync(&self, call: &Call<'_, ReplyEmpty>, scope: Scope, synced: Result<()>) {
        let synced = synced.and_then(|()| self.unreported.take(scope));
        if let Some(Err(error)) = call.deliver(synced, |reply, ()| reply.ok()) {
            self.unreported.keep(scope, error);
        }
    }

    pub(crate) fn release(&self, handle: FileHandle, flags: OpenFlags) {
        self.succession.forget_handle(handle);
        self.followers.close(handle);
        self.writers.close(handle);
        if let Some(file) = self.files.remove(handle) {
            self.kernel.state(file.inode()).remove_handle();
            self.bypass.lock().close(file.inode());
            self.sparse_files().remove_page_writer(file.inode(), flags.acc_mode());
            self.unreported.release(handle.0);
            // A cancelled request also releases its handle.
            interrupt::masked(|| self.client.release(&file));
        }
    }

    /// Undoes an open whose reply did not reach the kernel. That reply may have been the one to invalidate old pages.
    pub(crate) fn undo_open(&self, inode: InodeId, handle: FileHandle, flags: OpenFlags) {
        self.client.stale_pages.note(inode);
        self.release(handle, flags);
    }
}

/// Records whether a handle bypasses the page cache. If it does although the program has not asked for `O_DIRECT`, the
/// client caches its reads instead.
fn set_bypass(file: &OpenFile, bypasses: bool, flags: OpenFlags) {
    file.bypasses_pages.store(bypasses, Ordering::Relaxed);
    file.lacks_cache.store(bypasses && flags.0 & libc::O_DIRECT == 0, Ordering::Relaxed);
}

/// Whether the mount may have to refuse or delay a write, which a kernel that caches writes would accept at once.
fn may_refuse_writes(client: &Client, inode: InodeId, existing: Option<&Attributes>) -> bool {
    let has_rate = client.masters.throttle().rate(Resource::Write).is_some();
    let are_masters_full = client.masters.refuses_growth.load(Ordering::Relaxed);
    let is_inline = existing.is_some_and(|attr| attr.size < mooseng_types::INLINE_MAX);
    let is_append_only = existing.is_some_and(|attr| attr.flags().has(InodeFlags::APPEND));
    has_rate || is_append_only || (are_masters_full && is_inline) || client.quotas.may_limit(inode)
}
