//! The public operations of [`Client`]. Each translates its arguments and results, and calls one part.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use mooseng_protocol::rate_limit::Resource;
use mooseng_types::{Attr, Attributes, Export, FileName, InodeId, SetAttr};

use crate::Result;
use crate::common::types::{DirPage, FsStats, NewNode, RenameMode, XattrMode};
use crate::library::operations::Client;
use crate::library::operations::inode::OpenFile;
use crate::pure::chunk::PIECE_SIZE;

impl Client {
    /// Looks up `name` in `parent` at the masters, bypassing the cache.
    pub fn lookup(&self, parent: InodeId, name: &FileName) -> Result<Attr> {
        self.request(|| self.dirs.lookup(self.rooted(parent), name)).map(|attr| self.exported(attr))
    }

    /// Like `lookup`, for callers that cache the result. Also returns a limit on how long it may be cached, which
    /// applies besides the configured time. The result is as current as the client's consistency level requires.
    pub fn lookup_cached(&self, parent: InodeId, name: &FileName) -> Result<(Attr, Duration)> {
        let (attr, ttl) = self.request(|| self.dirs.lookup_cached(self.rooted(parent), name))?;
        Ok((self.exported(attr), ttl))
    }

    /// Up to `entries_max` entries of a directory after `cookie` (0: from the start); with attributes if `plus`.
    pub fn readdir(&self, inode: InodeId, cookie: u64, entries_max: u32, plus: bool) -> Result<DirPage> {
        let page = self.request(|| self.dirs.readdir(self.rooted(inode), cookie, entries_max, plus))?;
        Ok(page.map(|attr| self.exported(attr)))
    }

    /// Creates a directory, link, device, pipe, socket, or a regular file without opening it.
    pub fn make(&self, parent: InodeId, name: &FileName, node: &NewNode) -> Result<Attr> {
        self.request(|| self.names.make(self.rooted(parent), name, node, 0)).map(|attr| self.exported(attr))
    }

    /// Creates a hard link.
    pub fn link(self: &Arc<Self>, inode: InodeId, parent: InodeId, name: &FileName) -> Result<Attr> {
        self.request(|| self.names.link(inode, self.rooted(parent), name)).map(|attr| self.exported(attr))
    }

    /// Removes a name of anything but a directory.
    pub fn unlink(self: &Arc<Self>, parent: InodeId, name: &FileName) -> Result<()> {
        self.request(|| self.names.unlink(self.rooted(parent), name, None))
    }

    /// Removes an empty directory.
    pub fn rmdir(&self, parent: InodeId, name: &FileName) -> Result<()> {
        self.request(|| self.names.rmdir(self.rooted(parent), name, None))
    }

    /// Renames an entry.
    pub fn rename(
        self: &Arc<Self>,
        from: (InodeId, &FileName),
        to: (InodeId, &FileName),
        mode: RenameMode,
    ) -> Result<()> {
        let [from, to] = [from, to].map(|(directory, name)| (self.rooted(directory), name));
        self.request(|| self.names.rename(from, to, mode, None, None))
    }

    /// Implements `fsync(2)` on a directory: every change of names before the call is durable. Fails once if the
    /// masters rejected a delegated operation in this directory.
    pub fn sync_directory(&self, directory: InodeId) -> Result<()> {
        self.request(|| self.names.sync_directory(self.rooted(directory)))
    }

    /// Makes every change of names before the call durable. Fails once if the masters rejected a delegated operation.
    pub fn sync_names(&self) -> Result<()> {
        self.request(|| self.names.sync_names())
    }

    /// The target of a symbolic link.
    pub fn readlink(&self, inode: InodeId) -> Result<Bytes> {
        self.request(|| self.attrs.readlink(inode))
    }

    /// Returns an object's attributes, including this client's uncommitted writes.
    pub fn getattr(&self, inode: InodeId) -> Result<Attr> {
        self.request(|| self.attrs.fetch_attr(self.rooted(inode))).map(|attr| self.exported(attr))
    }

    /// Like `getattr`, for callers that cache the result. Also returns a limit on how long it may be cached, which
    /// applies besides the configured time. The result is as current as the client's consistency level requires.
    pub fn getattr_cached(&self, inode: InodeId) -> Result<(Attr, Duration)> {
        let (attr, ttl) = self.request(|| self.attrs.getattr_cached(self.rooted(inode)))?;
        Ok((self.exported(attr), ttl))
    }

    /// The value of an extended attribute.
    pub fn getxattr(&self, inode: InodeId, name: &[u8]) -> Result<Bytes> {
        self.request(|| self.attrs.getxattr(self.rooted(inode), name))
    }

    /// The names of all extended attributes.
    pub fn listxattr(&self, inode: InodeId) -> Result<Vec<Bytes>> {
        self.request(|| self.attrs.listxattr(self.rooted(inode)))
    }

    /// Changes attributes. A size change first flushes and commits written data and releases the leases.
    pub fn setattr(self: &Arc<Self>, inode: InodeId, change: SetAttr) -> Result<Attr> {
        self.request(|| self.attr_writer.setattr(self.rooted(inode), change)).map(|attr| self.exported(attr))
    }

    /// Sets an extended attribute.
    pub fn setxattr(&self, inode: InodeId, name: &[u8], value: &[u8], mode: XattrMode) -> Result<()> {
        self.request(|| self.attr_writer.setxattr(self.rooted(inode), name, value, mode))
    }

    /// Removes an extended attribute.
    pub fn removexattr(&self, inode: InodeId, name: &[u8]) -> Result<()> {
        self.request(|| self.attr_writer.removexattr(self.rooted(inode), name))
    }

    /// Creates and opens a regular file. An existing file is opened as it is, unless `exclusive`.
    pub fn create(
        self: &Arc<Self>,
        parent: InodeId,
        name: &FileName,
        node: &NewNode,
        exclusive: bool,
    ) -> Result<(Attr, Arc<OpenFile>)> {
        let (attr, file) =
            self.request(|| self.handles.create(self.rooted(parent), name, node, exclusive, 0))?;
        Ok((self.exported(attr), file))
    }

    /// Opens a file with close-to-open consistency.
    pub fn open(self: &Arc<Self>, inode: InodeId) -> Result<Arc<OpenFile>> {
        self.request(|| self.handles.open(inode))
    }

    /// Opens a file found through a cached name. Like [`Client::open`], but fails as stale if the file has no links,
    /// because another may have replaced it. A read-only open under a read lease needs no request.
    pub fn open_named(self: &Arc<Self>, inode: InodeId, only_reads: bool) -> Result<Arc<OpenFile>> {
        self.request(|| self.handles.open_named(inode, only_reads))
    }

    /// Closes an open file; further calls do nothing.
    /// Write errors are reported by [`Client::flush`] or [`Client::fsync`].
    pub fn release(self: &Arc<Self>, file: &OpenFile) {
        self.handles.release(file)
    }

    /// Returns the first offset from `offset` on that holds data, or `None` if there is none.
    pub fn seek_data(&self, file: &OpenFile, offset: u64) -> Result<Option<u64>> {
        self.request(|| self.reader.seek_data(file, offset))
    }

    /// Returns the first offset from `offset` on that is in a hole, which the end of the file is. Returns `None` if
    /// `offset` is at or beyond that end.
    pub fn seek_hole(&self, file: &OpenFile, offset: u64) -> Result<Option<u64>> {
        self.request(|| self.reader.seek_hole(file, offset))
    }

    /// Reads up to `length` bytes at `offset`; fewer only at the end of the file.
    pub fn read(self: &Arc<Self>, file: &OpenFile, offset: u64, length: u64) -> Result<Bytes> {
        self.call(|| {
            // A caller may ask for any length to read the rest of a file.
            let cost = length.min(PIECE_SIZE);
            self.pace(Resource::Read, cost)?;
            let data = self.reader.read(file, offset, length)?;
            self.settle_read(cost, data.len() as u64);
            Ok(data)
        })
    }

    /// Writes into the buffer, waiting while it is full. Reports errors of earlier writes.
    pub fn write(self: &Arc<Self>, file: &OpenFile, offset: u64, data: &[u8]) -> Result<()> {
        self.call(|| {
            self.pace(Resource::Write, data.len() as u64)?;
            self.writer.write(file, offset, data)
        })
    }

    /// Appends to the file (`O_APPEND`), atomically across mounts for up to 1 MiB. Returns the offset of the data.
    pub fn append(self: &Arc<Self>, file: &OpenFile, data: &[u8]) -> Result<u64> {
        self.append_part(file, data, None)
    }

    /// Like [`Client::append`]. With `rest_wait`, the appends of other clients wait for this client's next one, for
    /// at most that time.
    pub(crate) fn append_part(
        self: &Arc<Self>,
        file: &OpenFile,
        data: &[u8],
        rest_wait: Option<Duration>,
    ) -> Result<u64> {
        self.request(|| {
            self.pace(Resource::Write, data.len() as u64)?;
            self.writer.append(file, data, rest_wait)
        })
    }

    /// Implements `close(2)`: all written data is on the chunkservers and visible to all clients, though not
    /// necessarily on disk. A new small file's content may follow shortly; other clients that access the file wait for
    /// it.
    pub fn flush(self: &Arc<Self>, file: &OpenFile) -> Result<()> {
        self.call(|| self.writer.flush(file))
    }

    /// Implements `fsync(2)`: everything written before the call is durable as configured.
    pub fn fsync(self: &Arc<Self>, file: &OpenFile) -> Result<()> {
        self.request(|| self.writer.fsync(file))
    }

    /// Implements `fdatasync(2)`: like [`Client::fsync`], except that the modification time may become durable later.
    pub fn fdatasync(self: &Arc<Self>, file: &OpenFile) -> Result<()> {
        self.request(|| self.writer.fdatasync(file))
    }

    /// Makes the file at least `offset + length` long, as `posix_fallocate(3)` promises. From format version 16 on it
    /// [checks the free space](Self::check_space) first. It reserves none.
    pub fn fallocate(self: &Arc<Self>, file: &OpenFile, offset: u64, length: u64) -> Result<()> {
        self.request(|| self.ranges.fallocate(file, offset, length))
    }

    /// Fails with `ENOSPC` if the holes in a range, which may reach beyond the end of the file, exceed the free space
    /// of its storage class. Needs format version 16.
    pub fn check_space(&self, file: &OpenFile, offset: u64, length: u64) -> Result<()> {
        self.request(|| self.ranges.check_space(file, offset, length))
    }

    /// Makes a range read as zeros, durably, and frees its space. Unless `keep_size`, the file is extended to the end
    /// of the range. After an error each byte is old or zero. Needs format version 16.
    pub fn punch_hole(
        self: &Arc<Self>,
        file: &OpenFile,
        offset: u64,
        length: u64,
        keep_size: bool,
    ) -> Result<()> {
        self.request(|| self.ranges.punch_hole(file, offset, length, keep_size))
    }

    /// Copies `length` bytes between two files, each given with an offset, or between disjoint ranges of one. The result
    /// is dirty data of `target`, as after [`Client::write`].
    ///
    /// Returns the number of bytes copied, which is lower at the end of the source, under a rate limit, and if an error
    /// follows some progress. After an error, later parts of the range may have been copied too.
    pub fn copy_range(
        self: &Arc<Self>,
        (source, from): (&OpenFile, u64),
        (target, to): (&OpenFile, u64),
        length: u64,
    ) -> Result<u64> {
        self.request(|| {
            self.pace(Resource::Write, 0)?;
            self.ranges.copy_range((source, from), (target, to), length)
        })
    }

    /// Flushes and syncs all files and names. Every file is tried. Fails once if accepted data was lost without a
    /// program being notified.
    pub fn sync_all(self: &Arc<Self>) -> Result<()> {
        self.call(|| self.syncer.sync_all())
    }

    /// Returns the file system statistics.
    pub fn statfs(&self) -> Result<FsStats> {
        self.request(|| self.masters.namespace().stat_fs(None))
    }

    /// Returns the export to which the client's certificate confines it. Every method then takes [`InodeId::ROOT`] to
    /// mean the export's root, and the masters treat whatever is outside it as nonexistent.
    #[must_use]
    pub fn export(&self) -> Option<Arc<Export>> {
        self.admission.export()
    }

    /// Makes all methods return [extra attributes](mooseng_types::attr_extra): flags and allocated space. The field
    /// `generation` is then constant only after [`Attr::without_extra`].
    pub fn report_extra_attributes(&self) {
        self.reports_extra.store(true, Ordering::Relaxed);
    }

    /// Returns attributes as a public method returns them.
    fn exported(&self, attr: Attributes) -> Attr {
        Attr::from(if self.reports_extra.load(Ordering::Relaxed) { attr } else { attr.without_extra() })
    }

    fn rooted(&self, inode: InodeId) -> InodeId {
        self.admission.rooted(inode)
    }
}
