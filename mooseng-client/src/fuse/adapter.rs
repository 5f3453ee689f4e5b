//! The FUSE request handlers: each classifies the request, calls the client and replies.
//!
//! The file is long because the trait has one function per request type and its implementation cannot be split.

mod xattr;

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use fuser::{
    BsdFileFlags, Errno, FileHandle, Filesystem, FopenFlags, INodeNo, IoctlFlags, KernelConfig, LockOwner,
    OpenFlags, Owner, RenameFlags, ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory, ReplyDirectoryPlus,
    ReplyEmpty, ReplyEntry, ReplyIoctl, ReplyLock, ReplyOpen, ReplyStatfs, ReplyWrite, ReplyXattr, Request,
    RequestId, TimeOrNow, WriteFlags,
};
use mooseng_env::disk::page_size;
use mooseng_types::{FileKind, NAME_MAX, SetAttr};

use super::caller::Ids;
use super::calls::{self, Call, Kind};
use super::convert::{self, file_name, kind_of_mode, set_time};
use super::copy::CopyRange;
use super::dir::OpenDir;
use super::files::Write;
use super::flags::Ioctl;
use super::locks::{self, LockRequest};
use super::privileges::Cause;
use super::reply::Sent;
use super::unreported::Scope;
use super::{FuseFs, short_read};
use crate::Result;
use crate::types::{Caller, NewNode, RenameMode};

/// The block size that `statfs(2)` reports.
const STAT_BLOCK: u64 = 4096;

/// The file system as fuser calls it.
#[derive(Debug)]
pub(crate) struct Adapter(Arc<FuseFs>);

impl Adapter {
    pub(crate) fn new(fs: FuseFs) -> Self {
        Self(Arc::new(fs))
    }

    fn on(&self, req: &Request, kind: Kind, object: INodeNo) -> calls::Request {
        self.between(req, kind, [object; 2])
    }

    fn between(&self, req: &Request, kind: Kind, objects: [INodeNo; 2]) -> calls::Request {
        let objects = objects.map(|node| self.0.id(node));
        calls::Request { id: req.request_id().0, thread: req.pid(), kind, objects, is_direct: false }
    }

    /// Makes a directory entry for a new object that is not opened.
    fn make(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        node: NewNode,
        umask: u32,
        reply: ReplyEntry,
    ) {
        self.0.serve(
            self.on(req, Kind::Change, parent),
            reply,
            [name.as_bytes()],
            move |fs, call, [name]| {
                let created = file_name(name)
                    .and_then(|name| fs.client.make_masked(fs.id(parent), &name, &node, umask as u16));
                fs.entry(parent, name, created, call);
            },
        );
    }

    /// Rejects a request without calling the client.
    fn reject<R: super::Reply>(&self, reply: R, error: Errno) {
        let _guard = self.0.dispatcher.begin_request();
        reply.into_any().error(error);
    }
}

fn node(owner: Owner, kind: FileKind, mode: u32) -> NewNode {
    NewNode {
        kind,
        mode: (mode & 0o7777) as u16,
        rdev: 0,
        target: Vec::new(),
        caller: Caller { uid: owner.uid, gid: owner.gid },
    }
}

fn empty(result: Result<()>, call: &Call<'_, ReplyEmpty>) {
    call.finish(result, |reply, ()| reply.ok());
}

impl Filesystem for Adapter {
    fn init(&mut self, _req: &Request, config: &mut KernelConfig) -> io::Result<()> {
        let fs = Arc::get_mut(&mut self.0).ok_or_else(|| io::Error::other("a request preceded FUSE_INIT"))?;
        fs.negotiate(config);
        Ok(())
    }

    fn interrupt(&self, _req: &Request, request_id: RequestId) -> std::result::Result<(), Errno> {
        // After `EAGAIN` fuser repeats the interrupt for as long as the request is unanswered.
        let is_known = self.0.client.locks.interrupt(request_id.0) || self.0.calls.interrupt(request_id.0);
        if is_known { Ok(()) } else { Err(Errno::EAGAIN) }
    }

    fn lookup(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let thread = req.pid();
        self.0.serve(self.on(req, Kind::Query, parent), reply, [name.as_bytes()], move |fs, call, [name]| {
            fs.lookup(parent, name, thread, call);
        });
    }

    fn getattr(&self, req: &Request, ino: INodeNo, _fh: Option<FileHandle>, reply: ReplyAttr) {
        let thread = req.pid();
        self.0.serve(self.on(req, Kind::Query, ino), reply, [], move |fs, call, []| {
            fs.getattr(fs.id(ino), thread, call);
        });
    }

    fn statx(
        &self,
        req: &Request,
        ino: INodeNo,
        _fh: Option<FileHandle>,
        _flags: u32,
        _mask: fuser::StatxMask,
        reply: fuser::ReplyStatx,
    ) {
        if !self.0.client.has_birth_times {
            // The kernel then answers from its cached attributes, and never asks again.
            return self.reject(reply, Errno::ENOSYS);
        }
        let thread = req.pid();
        self.0.serve(self.on(req, Kind::Query, ino), reply, [], move |fs, call, []| {
            fs.statx(fs.id(ino), thread, call);
        });
    }

    fn setattr(
        &self,
        req: &Request,
        ino: INodeNo,
        mode: Option<u32>,
        uid: Option<u32>,
        gid: Option<u32>,
        size: Option<u64>,
        atime: Option<TimeOrNow>,
        mtime: Option<TimeOrNow>,
        _ctime: Option<SystemTime>,
        fh: Option<FileHandle>,
        _crtime: Option<SystemTime>,
        _chgtime: Option<SystemTime>,
        _bkuptime: Option<SystemTime>,
        _flags: Option<BsdFileFlags>,
        kill_suid_gid: bool,
        reply: ReplyAttr,
    ) {
        if let Some(Err(error)) = fh.filter(|_| size.is_some()).map(|fh| self.0.files.get(fh)) {
            return self.reject(reply, convert::errno(&error));
        }
        let mode = mode.map(|mode| (mode & 0o7777) as u16);
        let mut change =
            SetAttr { mode, uid, gid, size, atime: atime.map(set_time), mtime: mtime.map(set_time) };
        let cause = match change {
            SetAttr { mode: Some(_), .. } => None,
            _ if uid.is_some() || gid.is_some() => Some(Cause::Chown),
            _ if kill_suid_gid => Some(Cause::UnprivilegedWrite),
            _ => (change == SetAttr::default()).then_some(Cause::EmptyChange),
        };
        // A kernel that caches writes also writes back their time.
        let sets_only_mtime =
            mtime.is_some() && change == SetAttr { mtime: change.mtime, ..SetAttr::default() };
        let is_write_back = self.0.writes_back && sets_only_mtime;
        let kind = if is_write_back { Kind::WriteBack } else { Kind::Change };
        let ids = Ids::of(req);
        self.0.serve(self.on(req, kind, ino), reply, [], move |fs, call, []| {
            let reduced = fs
                .check_setattr(fs.id(ino), &mut change, is_write_back)
                .and_then(|()| cause.map_or(Ok(mode), |cause| fs.reduced_mode(fs.id(ino), cause, ids)));
            let result = reduced.and_then(|mode| {
                change.mode = mode;
                // An empty change still asks for the attributes.
                if change == SetAttr::default() {
                    fs.client.getattr(fs.id(ino))
                } else {
                    fs.client.setattr(fs.id(ino), change)
                }
            });
            call.finish(result, |reply, attr| {
                reply.attr(&fs.timeouts(&attr, None, Duration::MAX).0, &fs.record_attr(&attr));
            });
        });
    }

    fn readlink(&self, req: &Request, ino: INodeNo, reply: ReplyData) {
        self.0.serve(self.on(req, Kind::Query, ino), reply, [], move |fs, call, []| {
            fs.client.record_read(fs.id(ino));
            call.finish(fs.client.readlink(fs.id(ino)), |reply, target| reply.data(&target));
        });
    }

    fn mknod(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        rdev: u32,
        owner: Owner,
        reply: ReplyEntry,
    ) {
        match kind_of_mode(mode) {
            Ok(kind) => {
                self.make(req, parent, name, NewNode { rdev, ..node(owner, kind, mode) }, umask, reply)
            }
            Err(error) => self.reject(reply, convert::errno(&error)),
        }
    }

    fn mkdir(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        owner: Owner,
        reply: ReplyEntry,
    ) {
        self.make(req, parent, name, node(owner, FileKind::Directory, mode), umask, reply);
    }

    fn unlink(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.0.serve(
            self.on(req, Kind::Change, parent),
            reply,
            [name.as_bytes()],
            move |fs, call, [name]| {
                let removed = file_name(name).and_then(|name| fs.client.unlink(fs.id(parent), &name));
                fs.names_changed(parent);
                empty(removed, call);
            },
        );
    }

    fn rmdir(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.0.serve(
            self.on(req, Kind::Change, parent),
            reply,
            [name.as_bytes()],
            move |fs, call, [name]| {
                let removed = file_name(name).and_then(|name| fs.client.rmdir(fs.id(parent), &name));
                fs.names_changed(parent);
                empty(removed, call);
            },
        );
    }

    fn symlink(
        &self,
        req: &Request,
        parent: INodeNo,
        link_name: &OsStr,
        target: &Path,
        owner: Owner,
        reply: ReplyEntry,
    ) {
        let target = target.as_os_str().as_bytes().to_vec();
        self.make(
            req,
            parent,
            link_name,
            NewNode { target, ..node(owner, FileKind::Symlink, 0o777) },
            0,
            reply,
        );
    }

    fn rename(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        newparent: INodeNo,
        newname: &OsStr,
        flags: RenameFlags,
        owner: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let whiteout = owner.map(|owner| Caller { uid: owner.uid, gid: owner.gid });
        let mode = match flags - RenameFlags::RENAME_WHITEOUT {
            none if none.is_empty() => RenameMode::Replace,
            RenameFlags::RENAME_NOREPLACE => RenameMode::NoReplace,
            RenameFlags::RENAME_EXCHANGE => RenameMode::Exchange,
            _ => return self.reject(reply, Errno::EINVAL),
        };
        let request = self.between(req, Kind::Change, [parent, newparent]);
        self.0.serve(
            request,
            reply,
            [name.as_bytes(), newname.as_bytes()],
            move |fs, call, [name, newname]| {
                let result = file_name(name).and_then(|name| {
                    let to = (fs.id(newparent), &file_name(newname)?);
                    fs.client.rename_with((fs.id(parent), &name), to, mode, whiteout)
                });
                fs.names_changed(parent);
                fs.names_changed(newparent);
                if fs.kernel_leases && result.is_ok() {
                    let names = [(fs.id(newparent), newname), (fs.id(parent), name)];
                    let moved = if mode == RenameMode::Exchange { &names[..] } else { &names[..1] };
                    fs.client.meta_cache.kernel_lease_renamed(moved);
                }
                empty(result, call);
            },
        );
    }

    fn link(&self, req: &Request, ino: INodeNo, newparent: INodeNo, newname: &OsStr, reply: ReplyEntry) {
        let request = self.between(req, Kind::Change, [ino, newparent]);
        self.0.serve(request, reply, [newname.as_bytes()], move |fs, call, [newname]| {
            let result =
                file_name(newname).and_then(|name| fs.client.link(fs.id(ino), fs.id(newparent), &name));
            fs.entry(newparent, newname, result, call);
        });
    }

    fn open(&self, req: &Request, ino: INodeNo, flags: OpenFlags, _kill_suid_gid: bool, reply: ReplyOpen) {
        let thread = req.pid();
        self.0.serve(self.on(req, Kind::Query, ino), reply, [], move |fs, call, []| {
            let opened = fs.open_file(ino, flags, thread);
            if let Some(Ok((handle, _))) =
                call.deliver(opened, |reply, (handle, how)| reply.opened(handle, how))
            {
                fs.undo_open(fs.id(ino), handle, flags);
            }
        });
    }

    fn create(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        flags: i32,
        _kill_suid_gid: bool,
        owner: Owner,
        reply: ReplyCreate,
    ) {
        let thread = req.pid();
        self.0.serve(
            self.on(req, Kind::Change, parent),
            reply,
            [name.as_bytes()],
            move |fs, call, [name]| {
                let node = node(owner, FileKind::File, mode);
                let created = fs.create_file(parent, name, (&node, umask as u16), OpenFlags(flags), thread);
                fs.names_changed(parent);
                let late = call.deliver(created, |reply, (attr, handle, how)| {
                    // The kernel takes one timeout for both.
                    let (of_attributes, of_name) =
                        fs.timeouts(&attr, Some((fs.id(parent), name)), Duration::MAX);
                    let generation = convert::generation(&attr);
                    reply.created(
                        &of_attributes.min(of_name),
                        &fs.record_attr(&attr),
                        generation,
                        handle,
                        how,
                    );
                });
                if let Some(Ok((attr, handle, _))) = late {
                    fs.undo_open(attr.inode, handle, OpenFlags(flags));
                }
            },
        );
    }

    fn tmpfile(
        &self,
        req: &Request,
        parent: INodeNo,
        mode: u32,
        umask: u32,
        flags: i32,
        _kill_suid_gid: bool,
        owner: Owner,
        reply: ReplyCreate,
    ) {
        self.0.serve(self.on(req, Kind::Change, parent), reply, [], move |fs, call, []| {
            fs.create_unnamed(
                parent,
                (&node(owner, FileKind::File, mode), umask as u16),
                OpenFlags(flags),
                call,
            );
        });
    }

    fn read(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        size: u32,
        flags: OpenFlags,
        lock_owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        // Only reads that bypass the page cache name a lock owner.
        let kind = match lock_owner {
            Some(_) => Kind::Query,
            None if u64::from(size) <= page_size() => Kind::ReadPage,
            None => Kind::ReadPages(offset..offset.saturating_add(size.into())),
        };
        let is_direct = lock_owner.is_some() && flags.0 & libc::O_DIRECT != 0;
        self.0.serve(
            calls::Request { is_direct, ..self.on(req, kind, ino) },
            reply,
            [],
            move |fs, call, []| {
                let read = fs.files.get(fh).and_then(|file| fs.client.read(&file, offset, size.into()));
                if read.is_ok() {
                    fs.record_read(ino, flags);
                }
                // A kernel that caches writes knows the length better than we do.
                let may_be_stale = lock_owner.is_none() && !fs.writes_back;
                call.finish(read, |reply, data| {
                    if may_be_stale
                        && short_read::is_stale_read_ahead(size.into(), data.len() as u64, page_size())
                    {
                        reply.error(Errno::EIO);
                    } else {
                        reply.data(&data);
                    }
                });
            },
        );
    }

    fn write(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        data: &[u8],
        write_flags: WriteFlags,
        flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let kind =
            if write_flags.contains(WriteFlags::FUSE_WRITE_CACHE) { Kind::WriteBack } else { Kind::Change };
        let is_direct = kind == Kind::Change && flags.0 & libc::O_DIRECT != 0;
        let write = Write { handle: fh, offset, write_flags, flags, ids: Ids::of(req) };
        let request = calls::Request { is_direct, ..self.on(req, kind, ino) };
        self.0.serve(request, reply, [data], move |fs, call, [data]| fs.write(call, write, data));
    }

    fn flush(&self, req: &Request, ino: INodeNo, fh: FileHandle, owner: LockOwner, reply: ReplyEmpty) {
        let unlocking = self.0.lock_users.flush(self.0.id(ino), locks::owner(owner, false));
        self.0.serve(self.on(req, Kind::Flush, ino), reply, [], move |fs, call, []| {
            // The client itself repeats the error of a close at the handle's next close or sync.
            let flushed = fs
                .files
                .get_unchecked(fh)
                .and_then(|file| fs.client.flush(&file).map(|()| fs.refresh_blocks(&file)))
                .and(unlocking.wait());
            empty(flushed.and_then(|()| fs.unreported.peek(Scope::Handle(fh.0))), call);
        });
    }

    fn fsync(&self, req: &Request, ino: INodeNo, fh: FileHandle, _datasync: bool, reply: ReplyEmpty) {
        self.0.serve(self.on(req, Kind::Sync, ino), reply, [], move |fs, call, []| {
            let synced =
                fs.files.get(fh).and_then(|file| fs.client.fsync(&file).map(|()| fs.refresh_blocks(&file)));
            fs.finish_sync(call, Scope::Handle(fh.0), synced);
        });
    }

    fn release(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        _flush: bool,
        reply: ReplyEmpty,
    ) {
        self.0.lock_users.release(self.0.id(ino), fh);
        // No program waits for it, and an unanswered release takes a place in the kernel's background queue.
        reply.ok();
        self.0.serve(self.on(req, Kind::Release, ino), Sent, [], move |fs, _, []| fs.release(fh, flags));
    }

    fn getlk(
        &self,
        req: &Request,
        _ino: INodeNo,
        fh: FileHandle,
        owner: LockOwner,
        start: u64,
        end: u64,
        typ: i32,
        pid: u32,
        reply: ReplyLock,
    ) {
        self.0.test_lock(LockRequest::record(req, fh, owner, (start, end), typ, pid), reply);
    }

    fn setlk(
        &self,
        req: &Request,
        _ino: INodeNo,
        fh: FileHandle,
        owner: LockOwner,
        start: u64,
        end: u64,
        typ: i32,
        pid: u32,
        sleep: bool,
        reply: ReplyEmpty,
    ) {
        self.0.set_lock(LockRequest::record(req, fh, owner, (start, end), typ, pid), sleep, reply);
    }

    fn flock(
        &self,
        req: &Request,
        _ino: INodeNo,
        fh: FileHandle,
        owner: LockOwner,
        typ: i32,
        pid: u32,
        sleep: bool,
        reply: ReplyEmpty,
    ) {
        let whole = LockRequest::record(req, fh, owner, (0, u64::MAX), typ, pid);
        self.0.set_lock(LockRequest { owner: locks::owner(owner, true), ..whole }, sleep, reply);
    }

    fn fallocate(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        length: u64,
        mode: i32,
        reply: ReplyEmpty,
    ) {
        let ids = Ids::of(req);
        self.0.serve(self.on(req, Kind::Change, ino), reply, [], move |fs, call, []| {
            empty(fs.fallocate(fh, (offset, length), mode, ids), call);
        });
    }

    fn lseek(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: i64,
        whence: i32,
        reply: fuser::ReplyLseek,
    ) {
        self.0.serve(self.on(req, Kind::Query, ino), reply, [], move |fs, call, []| {
            call.finish(fs.lseek(fh, offset, whence), |reply, found| match found {
                Some(offset) => reply.offset(offset as i64),
                None => reply.error(Errno::ENXIO),
            });
        });
    }

    fn copy_file_range(
        &self,
        req: &Request,
        _ino_in: INodeNo,
        fh_in: FileHandle,
        offset_in: u64,
        ino_out: INodeNo,
        fh_out: FileHandle,
        offset_out: u64,
        length: u64,
        _flags: fuser::CopyFileRangeFlags,
        reply: ReplyWrite,
    ) {
        let copy =
            CopyRange { from: (fh_in, offset_in), to: (fh_out, offset_out), length, ids: Ids::of(req) };
        self.0.serve(self.on(req, Kind::Change, ino_out), reply, [], move |fs, call, []| {
            fs.copy_range(call, copy)
        });
    }

    fn opendir(&self, _req: &Request, ino: INodeNo, _flags: OpenFlags, reply: ReplyOpen) {
        let _guard = self.0.dispatcher.begin_request();
        if self.0.kernel_leases {
            // The kernel then opens directories by itself and caches their listings.
            return reply.error(Errno::ENOSYS);
        }
        let dir = OpenDir::new(self.0.id(ino));
        reply.opened(self.0.dirs.add(Arc::new(Mutex::new(dir))), FopenFlags::empty());
    }

    fn readdir(&self, req: &Request, ino: INodeNo, fh: FileHandle, offset: u64, reply: ReplyDirectory) {
        let thread = req.pid();
        self.0.serve(self.on(req, Kind::Query, ino), reply, [], move |fs, call, []| {
            let listed = fs.list((thread, ino, fh), offset, false, |entry| {
                let (kind, name) = (convert::file_type(entry.kind), OsStr::from_bytes(entry.name));
                call.fill(!entry.is_dot(), |reply| reply.add(entry.ino, entry.cookie, kind, name))
                    .unwrap_or(true)
            });
            call.finish(listed, |reply, ()| reply.ok());
        });
    }

    fn readdirplus(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        reply: ReplyDirectoryPlus,
    ) {
        let thread = req.pid();
        self.0.serve(self.on(req, Kind::Query, ino), reply, [], move |fs, call, []| {
            let listed = fs.list((thread, ino, fh), offset, true, |entry| {
                let Some(attr) = &entry.attr else { return false };
                let (name, generation) = (OsStr::from_bytes(entry.name), convert::generation(attr));
                let add = |reply: &mut ReplyDirectoryPlus| {
                    reply.add(entry.ino, entry.cookie, name, &entry.ttl, &fs.record_attr(attr), generation)
                };
                call.fill(!entry.is_dot(), add).unwrap_or(true)
            });
            call.finish(listed, |reply, ()| reply.ok());
        });
    }

    fn releasedir(
        &self,
        _req: &Request,
        _ino: INodeNo,
        fh: FileHandle,
        _flags: OpenFlags,
        reply: ReplyEmpty,
    ) {
        let _guard = self.0.dispatcher.begin_request();
        drop(self.0.dirs.remove(fh));
        reply.ok();
    }

    fn fsyncdir(&self, req: &Request, ino: INodeNo, _fh: FileHandle, _datasync: bool, reply: ReplyEmpty) {
        self.0.serve(self.on(req, Kind::Sync, ino), reply, [], move |fs, call, []| {
            fs.finish_sync(call, Scope::Directory(fs.id(ino)), fs.client.sync_directory(fs.id(ino)));
        });
    }

    fn statfs(&self, req: &Request, ino: INodeNo, reply: ReplyStatfs) {
        self.0.serve(self.on(req, Kind::Query, ino), reply, [], |fs, call, []| {
            call.finish(fs.client.statfs(), |reply, stats| {
                let free = stats.free_bytes / STAT_BLOCK;
                let block = STAT_BLOCK as u32;
                let total = stats.total_bytes / STAT_BLOCK;
                // The number of inodes is unlimited, but programs that check expect some to be free.
                let inodes_free = u64::from(u32::MAX);
                let inodes = stats.inodes.saturating_add(inodes_free);
                reply.statfs(total, free, free, inodes, inodes_free, block, NAME_MAX as u32, block);
            });
        });
    }

    fn setxattr(
        &self,
        req: &Request,
        ino: INodeNo,
        name: &OsStr,
        value: &[u8],
        flags: i32,
        _position: u32,
        reply: ReplyEmpty,
    ) {
        self.set_xattr(req, ino, name, value, flags, reply);
    }

    fn getxattr(&self, req: &Request, ino: INodeNo, name: &OsStr, size: u32, reply: ReplyXattr) {
        self.get_xattr(req, ino, name, size, reply);
    }

    fn listxattr(&self, req: &Request, ino: INodeNo, size: u32, reply: ReplyXattr) {
        self.list_xattr(req, ino, size, reply);
    }

    fn ioctl(
        &self,
        req: &Request,
        ino: INodeNo,
        _fh: FileHandle,
        _flags: IoctlFlags,
        cmd: u32,
        in_data: &[u8],
        out_size: u32,
        reply: ReplyIoctl,
    ) {
        let ioctl = match Ioctl::parse(cmd, in_data, out_size) {
            Ok(ioctl) => ioctl,
            Err(error) => return self.reject(reply, error),
        };
        let (kind, ids) =
            (if matches!(ioctl, Ioctl::Set(_)) { Kind::Change } else { Kind::Query }, Ids::of(req));
        self.0.serve(self.on(req, kind, ino), reply, [], move |fs, call, []| {
            call.finish(fs.ioctl(fs.id(ino), ioctl, ids), |reply, output| reply.ioctl(0, &output));
        });
    }

    fn removexattr(&self, req: &Request, ino: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.remove_xattr(req, ino, name, reply);
    }
}
