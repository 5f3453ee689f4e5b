//! Open files: create, open, write, flush, sync, release. Reads are in `read.rs`.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use mooseng_types::{Attr, FILE_SIZE_MAX, FileKind, FileName, FsError, InodeFlags, InodeId};

use super::Client;
use super::inode::{Inode, OpenFile};
use crate::file::write::buffer::PIECE_SIZE;
use crate::file::{Append, AwaitChange, Syscall};
use crate::types::NewNode;
use crate::writeback::deferred_attrs::DeferredAttrs;
use crate::{ClientError, Result};

/// Attempts at create and lookup while other clients keep creating and removing the name.
const CREATE_TRIES: u32 = 8;

impl Client {
    /// Creates and opens a regular file. An existing file is opened as it is, unless `exclusive`.
    pub fn create(
        self: &Arc<Self>,
        parent: InodeId,
        name: &FileName,
        node: &NewNode,
        exclusive: bool,
    ) -> Result<(Attr, Arc<OpenFile>)> {
        self.create_masked(parent, name, node, exclusive, 0)
    }

    /// Like `create`, and applies `umask` unless the directory has a default ACL.
    pub(crate) fn create_masked(
        self: &Arc<Self>,
        parent: InodeId,
        name: &FileName,
        node: &NewNode,
        exclusive: bool,
        umask: u16,
    ) -> Result<(Attr, Arc<OpenFile>)> {
        let parent = self.rooted(parent);
        let _change = self.writable()?;
        let (node, umasked) = self.new_node(node, umask);
        let mut tries = 0;
        loop {
            let number = self.opens().begin_create();
            let requested_at = self.next_stamp();
            let created = self
                .make_delegated((parent, name), (&node, umasked), Some(number))
                .transpose()
                .unwrap_or_else(|| {
                    self.change_name(parent, name, || {
                        self.masters.create(parent, name, &node, Some(number), umasked)
                    })
                });
            self.opens().end_create(number, created.as_ref().ok().map(|attr| attr.inode));
            match created {
                Ok(attr) => return Ok((self.exported(attr), self.opened_by_create(attr, requested_at))),
                Err(error) if !error.is(FsError::Exists) || exclusive => return Err(error),
                Err(_) => {}
            }
            let found = self.lookup(parent, name).and_then(|attr| Ok((attr, self.open(attr.inode)?)));
            tries += 1;
            match found {
                // The file was removed after the create found it, so create again.
                Err(error) if error.is(FsError::NotFound) && tries < CREATE_TRIES => {}
                other => return other,
            }
        }
    }

    pub(super) fn opened_by_create(&self, attr: Attr, requested_at: u64) -> Arc<OpenFile> {
        let inode = self.load_inode(attr.inode);
        let mut core = inode.enter(self);
        core.file.apply_attr(attr, requested_at, self.next_stamp());
        core.file.opened(None);
        core.attrs = DeferredAttrs::created();
        if self.masters.supports_deferred_changes() {
            core.file.guard();
        }
        core.last_used = self.clock.monotonic();
        let cursor = core.file.error_cursor();
        drop(core);
        OpenFile::new(inode, cursor, None)
    }

    /// Opens a file with close-to-open consistency.
    pub fn open(self: &Arc<Self>, inode: InodeId) -> Result<Arc<OpenFile>> {
        self.open_with(inode, 0)
    }

    /// Opens a file found through a cached name. Like [`Client::open`], but fails as stale if the file has no links,
    /// because another may have replaced it. A read-only open under a read lease needs no request.
    pub fn open_named(self: &Arc<Self>, inode: InodeId, only_reads: bool) -> Result<Arc<OpenFile>> {
        if only_reads && let Some(opened) = self.open_cached(inode) {
            return opened;
        }
        let is_gone = |error: &ClientError| error.is(FsError::NotFound);
        self.open_with(inode, 1).map_err(|error| if is_gone(&error) { FsError::Stale.into() } else { error })
    }

    /// Opens a file from the cache; returns `None` if the masters must be asked.
    fn open_cached(self: &Arc<Self>, inode: InodeId) -> Option<Result<Arc<OpenFile>>> {
        // Register the open before checking the read lease, so that a later recall finds the file open.
        if !self.opens().begin_local(inode) {
            return None;
        }
        let known = self.meta_cache.enter().attr(inode, self.meta_cache.now());
        let known = known
            .filter(|known| known.is_leased() && known.attr.kind == FileKind::File && known.attr.nlink > 0);
        let held = known.is_some().then(|| self.load_inode(inode));
        self.opens().end_local(inode, known.is_some());
        let (known, held) = known.zip(held)?;
        held.enter(self).file.apply_attr(known.attr, known.asked, self.next_stamp());
        Some(self.opened(held, known.attr))
    }

    fn open_with(self: &Arc<Self>, inode: InodeId, links_min: u32) -> Result<Arc<OpenFile>> {
        let number = self.opens().begin(inode);
        let requested_at = self.next_stamp();
        let opened = self.masters.open(inode, number);
        let held = self.load_inode(inode);
        self.opens().end(inode, opened.is_ok());
        let opened = opened?;
        let attr = opened.attr;
        // Use the masters' reply: what other threads have cached meanwhile may be older.
        if attr.nlink < links_min && !attr.flags().has(InodeFlags::LINKABLE) {
            self.opens().closed(inode);
            return Err(FsError::Stale.into());
        }
        held.enter(self).file.apply_opened(opened, requested_at, self.next_stamp());
        self.opened(held, attr)
    }

    /// Creates a new handle for a file with these attributes.
    fn opened(self: &Arc<Self>, held: Arc<Inode>, attr: Attr) -> Result<Arc<OpenFile>> {
        let await_change = AwaitChange::new(&held.enter(self).file, self.clock.monotonic());
        if let Err(error) = self.run(&held, await_change) {
            self.opens().closed(held.id);
            return Err(error);
        }
        held.may_be_capable.fetch_or(!attr.bare, Ordering::AcqRel);
        let mut core = held.enter(self);
        // Opening a changed file drops its pages at once.
        core.file.take_foreign_change();
        let pages = core.file.opened(self.remembered(held.id));
        let visible = core.visible().unwrap_or(attr);
        core.last_used = self.clock.monotonic();
        let cursor = core.file.error_cursor();
        drop(core);
        Ok(OpenFile::new(held, cursor, Some((visible, pages))))
    }

    /// Closes an open file. Write errors are reported by [`Client::flush`] or [`Client::fsync`].
    pub fn release(self: &Arc<Self>, file: &OpenFile) {
        self.release_handle(&file.inode);
    }

    /// Writes into the buffer, waiting while it is full. Reports errors of earlier writes.
    pub fn write(self: &Arc<Self>, file: &OpenFile, offset: u64, data: &[u8]) -> Result<()> {
        self.check_growth(file, Some(offset), data.len() as u64)?;
        self.write_accepted(file, offset, data)
    }

    /// While the masters are full, refuses a write that extends the file or fills a hole. `None` is the file's end.
    pub(super) fn check_growth(&self, file: &OpenFile, offset: Option<u64>, length: u64) -> Result<()> {
        if length == 0 || !self.masters.refuses_growth.load(Ordering::Relaxed) {
            return Ok(());
        }
        match offset {
            Some(offset) if self.seek_hole(file, offset)? >= Some(offset.saturating_add(length)) => Ok(()),
            _ => Err(FsError::NoSpace.into()),
        }
    }

    /// Like [`Client::write`], also while the masters are full: for data that a refusal would lose.
    pub(crate) fn write_accepted(self: &Arc<Self>, file: &OpenFile, offset: u64, data: &[u8]) -> Result<()> {
        let _change = self.writable()?;
        let end = offset.checked_add(data.len() as u64).filter(|end| *end <= FILE_SIZE_MAX);
        if end.is_none() {
            return Err(FsError::FileTooLarge.into());
        }
        let mut at = offset;
        for slice in data.chunks(PIECE_SIZE as usize) {
            self.write_piece(file, at, slice)?;
            at += slice.len() as u64;
        }
        Ok(())
    }

    fn write_piece(self: &Arc<Self>, file: &OpenFile, offset: u64, slice: &[u8]) -> Result<()> {
        let inode = &file.inode;
        let permit = self.reserve_buffer(inode, slice.len())?;
        let mut core = inode.enter(self);
        file.report_error(&mut core, Syscall::Write)?;
        file.writes();
        core.add_permit(permit);
        core.attrs.written();
        let full = core.file.write(offset, slice, self.clock.wall());
        let now = self.clock.monotonic();
        core.file.mark_dirty(offset, slice.len() as u64, now);
        core.last_used = now;
        drop(core);
        if full {
            self.flush_in_background(inode);
        }
        Ok(())
    }

    /// Appends to the file (`O_APPEND`), atomically across mounts for up to 1 MiB. Returns the offset of the data.
    pub fn append(self: &Arc<Self>, file: &OpenFile, data: &[u8]) -> Result<u64> {
        let _change = self.writable()?;
        self.check_growth(file, None, data.len() as u64)?;
        let inode = &file.inode;
        let mut begins = None;
        for slice in data.chunks(PIECE_SIZE as usize) {
            let permit = self.reserve_buffer(inode, slice.len())?;
            let append = {
                let mut core = inode.enter(self);
                file.report_error(&mut core, Syscall::Write)?;
                file.writes();
                core.last_used = self.clock.monotonic();
                core.attrs.written();
                let data = Bytes::copy_from_slice(slice);
                Append::new(&core.file, data, self.clock.wall(), self.clock.monotonic())
            };
            let appended = self.run(inode, append)?;
            inode.enter(self).add_permit(permit);
            begins.get_or_insert(appended.offset);
            if appended.full {
                self.flush_in_background(inode);
            }
        }
        Ok(begins.unwrap_or(0))
    }

    /// Implements `close(2)`: all written data is on the chunkservers and visible to all clients, though not
    /// necessarily on disk. A new small file's content may follow shortly; other clients that access the file wait for
    /// it.
    pub fn flush(self: &Arc<Self>, file: &OpenFile) -> Result<()> {
        let wrote = file.take_wrote();
        let must_sync = wrote && self.write_back.is_behind();
        if !must_sync && self.defer_write_back(&file.inode) {
            return self.flush_result(file, wrote, Ok(()), Syscall::Close);
        }
        if self.may_close_before_commit(&file.inode) {
            return self.flush_result(file, wrote, Ok(()), Syscall::Close);
        }
        let owes = {
            let mut core = file.inode.enter(self);
            core.attrs.publish();
            core.file.owes_flush(wrote) || !core.attrs.is_sent()
        };
        let outcome = if owes { self.flush_and_commit(&file.inode, must_sync) } else { Ok(()) };
        self.flush_result(file, wrote, outcome, Syscall::Close)
    }

    /// Implements `fsync(2)`: everything written before the call is durable as configured.
    pub fn fsync(self: &Arc<Self>, file: &OpenFile) -> Result<()> {
        self.sync_with(file, || self.flush_and_commit(&file.inode, true))
    }

    /// Implements `fdatasync(2)`: like [`Client::fsync`], except that the modification time may become durable later.
    pub fn fdatasync(self: &Arc<Self>, file: &OpenFile) -> Result<()> {
        self.sync_with(file, || self.sync_data(&file.inode))
    }

    fn sync_with(&self, file: &OpenFile, sync: impl FnOnce() -> Result<()>) -> Result<()> {
        let wrote = file.take_wrote();
        // Also make the file's name and its ancestors durable.
        let outcome = self.masters.flush_ops().and_then(|()| sync());
        let outcome = outcome.and_then(|()| self.masters.op_queue().check_rejections(Some(file.inode())));
        self.flush_result(file, wrote, outcome, Syscall::Sync)
    }

    /// Returns the result of a flush or sync. After a failure, the next one covers the same writes.
    fn flush_result(
        &self,
        file: &OpenFile,
        wrote: bool,
        outcome: Result<()>,
        syscall: Syscall,
    ) -> Result<()> {
        if wrote && outcome.is_err() {
            file.writes();
        }
        if matches!(outcome, Err(ClientError::Interrupted)) {
            // The program may never see this result, so an error has to wait for the next call.
            return outcome;
        }
        file.report_error(&mut file.inode.enter(self), syscall).and(outcome)
    }
}
