//! The FUSE request handlers: each classifies the request, calls the client and replies.
//!
//! The file is long because the trait has one function per request type and its implementation cannot be split.

mod close;
mod make;
mod opendir;
mod read;
mod xattr;

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::sync::Arc;

use fuser::{
    AccessFlags, Errno, FallocateFlags, FileHandle, FileType, Filesystem, INodeNo, IoctlFlags, KernelConfig,
    LockOwner, LockType, Mode, OpenFlags, Owner, RenameFlags, ReplyAttr, ReplyCopyFileRange, ReplyCreate,
    ReplyData, ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyIoctl, ReplyLock, ReplyOpen,
    ReplyStatfs, ReplyWrite, ReplyXattr, Request, RequestId, SecurityContext, Whence, WriteFlags, XattrFlags,
};
use mooseng_types::permission::{READ, SEARCH, WRITE};
use mooseng_types::{CellId, FileKind, NAME_MAX, SetAttr};

use self::read::Read;
use super::copy::CopyRange;
use super::files::{Create, Write};
use super::flags::Ioctl;
use super::locks::{self, LockRequest};
use super::space::Space;
use crate::Result;
use crate::common::types::{Caller, NewNode, RenameMode};
use crate::fuse::cells::pinned;
use crate::fuse::convert::{self, file_kind, file_name, is_cell_root, set_time};
use crate::fuse::serving::caller;
use crate::fuse::serving::calls::{self, Call, Kind};
use crate::fuse::serving::pacing::Cost;
use crate::fuse::{FuseFs, Router};
use crate::library::posix::{OpenMode, Scope, check_same_cell};
use crate::runtime::recording::Operation::{self, OnNames, OnRange, Plain};

/// The file system as fuser calls it.
#[derive(Debug)]
pub(crate) struct Adapter(Arc<Router>);

impl Adapter {
    pub(crate) fn new(router: Arc<Router>) -> Self {
        Self(router)
    }

    fn cell(&self, node: INodeNo) -> CellId {
        self.0.current_root().inode(node).cell()
    }

    /// Returns the cell of an open file; `None` if it has been removed.
    fn cell_of_open(&self, file: INodeNo) -> Option<Arc<FuseFs>> {
        self.0.cells.get(self.cell(file))
    }

    /// Describes a request on one object.
    fn on(&self, req: &Request, operation: Operation, kind: Kind, object: INodeNo) -> calls::Request {
        self.between(req, operation, kind, [object; 2])
    }

    /// Describes a request on two objects, such as the directories of a rename.
    fn between(
        &self,
        req: &Request,
        operation: Operation,
        kind: Kind,
        objects: [INodeNo; 2],
    ) -> calls::Request {
        let objects = objects.map(|node| self.0.current_root().inode(node));
        let thread = caller::thread(req);
        let uid = req.uid();
        calls::Request { id: req.request_id().0, thread, uid, operation, kind, objects, is_direct: false }
    }

    /// Rejects a request without calling the client.
    fn reject<R: crate::fuse::Reply>(&self, reply: R, error: Errno) {
        let _guard = self.0.dispatcher.begin_request();
        reply.into_any().error(error);
    }
}

fn node(owner: Owner, kind: FileKind, mode: Mode) -> NewNode {
    NewNode {
        kind,
        mode: mode.bits(),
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
        self.0.negotiate(config);
        Ok(())
    }

    fn interrupt(&self, _req: &Request, request_id: RequestId) -> std::result::Result<(), Errno> {
        // After `EAGAIN` fuser repeats the interrupt for as long as the request is unanswered.
        if self.0.interrupt(request_id.0) { Ok(()) } else { Err(Errno::EAGAIN) }
    }

    fn forget(&self, _req: &Request, ino: INodeNo, _lookups: u64) {
        self.0.forget(self.0.current_root().inode(ino));
    }

    fn lookup(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let ids = self.0.ids(req);
        self.0.query(
            self.on(req, OnNames("lookup"), Kind::Query, parent),
            reply,
            [name.as_bytes()],
            move |fs, call, [name]| fs.lookup(parent, name, ids, call),
            move |router, map, directory, [name]| {
                let found = router.pinned_lookup(map, parent, directory, name)?;
                if ids.may_search(directory) { Some(found) } else { None }
            },
            Router::send_pinned_entry,
        );
    }

    fn getattr(&self, req: &Request, ino: INodeNo, fh: Option<FileHandle>, reply: ReplyAttr) {
        let ids = self.0.ids(req);
        self.0.query(
            self.on(req, Plain("getattr"), Kind::Query, ino),
            reply,
            [],
            move |fs, call, []| fs.getattr(fs.id(ino), ids, fh, call),
            pinned::attr,
            Router::send_pinned_attr,
        );
    }

    fn statx(
        &self,
        req: &Request,
        ino: INodeNo,
        _fh: Option<FileHandle>,
        _mask: fuser::StatxMask,
        reply: fuser::ReplyStatx,
    ) {
        if !self.0.namespace.options().birth_time {
            // The kernel then answers from its cached attributes, and never asks again.
            return self.reject(reply, Errno::ENOSYS);
        }
        let thread = caller::thread(req);
        self.0.query(
            self.on(req, Plain("statx"), Kind::Query, ino),
            reply,
            [],
            move |fs, call, []| fs.statx(fs.id(ino), thread, call),
            pinned::attr,
            Router::send_pinned_statx,
        );
    }

    fn setattr(
        &self,
        req: &Request,
        ino: INodeNo,
        changes: fuser::SetAttr,
        fh: Option<FileHandle>,
        kill_suid_gid: bool,
        reply: ReplyAttr,
    ) {
        let fuser::SetAttr { uid, gid, size, atime, mtime, .. } = changes;
        let mode = changes.mode.map(|mode| mode.bits());
        let change = SetAttr { mode, uid, gid, size, atime: atime.map(set_time), mtime: mtime.map(set_time) };
        let ids = self.0.ids(req);
        // A kernel that caches writes also writes back their time.
        let sets_only_mtime =
            mtime.is_some() && change == SetAttr { mtime: change.mtime, ..SetAttr::default() };
        let is_write_back = self.0.features().writes_back && sets_only_mtime;
        let kind = if is_write_back { Kind::WriteBack } else { Kind::Change };
        self.0.serve(self.on(req, Plain("setattr"), kind, ino), reply, [], move |fs, call, []| {
            let inode = fs.id(ino);
            let change = match fs.recheck().change(ids, inode, change, fh) {
                Ok(change) => change,
                Err(error) => return call.fail(error),
            };
            let apply =
                || fs.posix.set_attr(ids, inode, fs.as_asked(inode, change), fh.is_some(), kill_suid_gid);
            let result = match (fh, size) {
                _ if is_write_back => fs.write_back_time(inode, change),
                // The kernel rolls back a failed direct write by truncating to its own length, which may be out of
                // date, and the guard refuses that. Such a rollback has a handle and sets no mode.
                (Some(handle), Some(size)) if mode.is_none() => {
                    fs.rollback_guard().truncate(ids, handle, size, kill_suid_gid, apply)
                }
                _ => apply(),
            };
            let sets_permissions = mode.is_some() || uid.is_some() || gid.is_some();
            if sets_permissions && result.as_ref().is_ok_and(|attr| attr.kind == FileKind::Directory) {
                fs.cache_policy().revoke_names(fs.id(ino));
            }
            let result = if is_write_back { result } else { fs.stale_if_gone(ids.thread, result) };
            call.finish(result, |reply, attr| fs.reply_changed_attr(reply, ids.thread, attr, &change));
        });
    }

    fn readlink(&self, req: &Request, ino: INodeNo, reply: ReplyData) {
        let thread = caller::thread(req);
        self.0.serve(self.on(req, Plain("readlink"), Kind::Query, ino), reply, [], move |fs, call, []| {
            fs.client.access_times.record_read(fs.id(ino));
            let target = fs.stale_if_gone(thread, fs.client.readlink(fs.id(ino)));
            call.finish(target, |reply, target| reply.data(&target));
        });
    }

    fn mknod(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        kind: FileType,
        mode: Mode,
        umask: Mode,
        rdev: u32,
        owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        self.make(req, parent, name, NewNode { rdev, ..node(owner, file_kind(kind), mode) }, umask, reply);
    }

    fn mkdir(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        self.make(req, parent, name, node(owner, FileKind::Directory, mode), umask, reply);
    }

    fn unlink(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let ids = self.0.ids(req);
        self.0.serve(
            self.on(req, OnNames("unlink"), Kind::Change, parent),
            reply,
            [name.as_bytes()],
            move |fs, call, [name]| {
                let removed = file_name(name).and_then(|name| fs.posix.unlink(ids, (fs.id(parent), &name)));
                fs.names_changed(parent);
                empty(removed, call);
            },
        );
    }

    fn rmdir(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let ids = self.0.ids(req);
        self.0.serve(
            self.on(req, OnNames("rmdir"), Kind::Change, parent),
            reply,
            [name.as_bytes()],
            move |fs, call, [name]| {
                let removed = file_name(name).and_then(|name| fs.posix.rmdir(ids, (fs.id(parent), &name)));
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
        _labels: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let target = target.as_os_str().as_bytes().to_vec();
        self.make(
            req,
            parent,
            link_name,
            NewNode { target, ..node(owner, FileKind::Symlink, Mode::from_bits_truncate(0o777)) },
            Mode::empty(),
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
        let ids = self.0.ids(req);
        let whiteout = owner.map(|owner| Caller { uid: owner.uid, gid: owner.gid });
        let mode = match flags - RenameFlags::RENAME_WHITEOUT {
            none if none.is_empty() => RenameMode::Replace,
            RenameFlags::RENAME_NOREPLACE => RenameMode::NoReplace,
            RenameFlags::RENAME_EXCHANGE => RenameMode::Exchange,
            _ => return self.reject(reply, Errno::EINVAL),
        };
        if let Err(error) = check_same_cell(self.cell(parent), self.cell(newparent)) {
            return self.reject(reply, convert::errno(&error));
        }
        let request = self.between(req, OnNames("rename"), Kind::Change, [parent, newparent]);
        self.0.serve(
            request,
            reply,
            [name.as_bytes(), newname.as_bytes()],
            move |fs, call, [name, newname]| {
                let result = file_name(name).and_then(|name| {
                    let to = (fs.id(newparent), &file_name(newname)?);
                    fs.posix.rename(ids, (fs.id(parent), &name), to, mode, whiteout)
                });
                fs.names_changed(parent);
                fs.names_changed(newparent);
                if fs.features.kernel_leases && result.is_ok() {
                    // The kernel keeps a cached entry under its new name. An exchange gives two entries new names.
                    let names = [(fs.id(newparent), newname), (fs.id(parent), name)];
                    let moved = if mode == RenameMode::Exchange { &names[..] } else { &names[..1] };
                    fs.client.meta_cache.kernel_lease_renamed(moved);
                    if parent != newparent {
                        for (to, _) in moved {
                            fs.cache_policy().revoke_names(*to);
                        }
                    }
                }
                empty(result, call);
            },
        );
    }

    fn link(&self, req: &Request, ino: INodeNo, newparent: INodeNo, newname: &OsStr, reply: ReplyEntry) {
        if let Err(error) = check_same_cell(self.cell(ino), self.cell(newparent)) {
            return self.reject(reply, convert::errno(&error));
        }
        let request = self.between(req, OnNames("link"), Kind::Change, [ino, newparent]);
        let ids = self.0.ids(req);
        self.0.serve(request, reply, [newname.as_bytes()], move |fs, call, [newname]| {
            let result =
                file_name(newname).and_then(|name| fs.posix.link(ids, fs.id(ino), (fs.id(newparent), &name)));
            fs.entry(newparent, newname, result, call);
        });
    }

    fn open(&self, req: &Request, ino: INodeNo, flags: OpenFlags, _kill_suid_gid: bool, reply: ReplyOpen) {
        let ids = self.0.ids(req);
        self.0.serve(self.on(req, Plain("open"), Kind::Query, ino), reply, [], move |fs, call, []| {
            let opened = fs.open_file(ino, flags, ids, call.id);
            // `deliver` returns the result if the request was abandoned. The kernel then never releases the handle.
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
        mode: Mode,
        umask: Mode,
        flags: OpenFlags,
        _kill_suid_gid: bool,
        owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let ids = self.0.ids(req);
        self.0.serve(
            self.on(req, OnNames("create"), Kind::Change, parent),
            reply,
            [name.as_bytes()],
            move |fs, call, [name]| {
                let node = node(owner, FileKind::File, mode);
                fs.create(call, Create { parent, name, node, umask: umask.bits(), flags, ids });
            },
        );
    }

    fn tmpfile(
        &self,
        req: &Request,
        parent: INodeNo,
        mode: Mode,
        umask: Mode,
        flags: OpenFlags,
        _kill_suid_gid: bool,
        owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let ids = self.0.ids(req);
        self.0.serve(self.on(req, Plain("tmpfile"), Kind::Change, parent), reply, [], move |fs, call, []| {
            let node = node(owner, FileKind::File, mode);
            let created = fs.posix.create_unnamed(ids, fs.id(parent), node, umask.bits(), OpenMode(flags.0));
            fs.reply_unnamed(created, flags, call);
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
        self.read_range(req, ino, Read { handle: fh, offset, size, flags, lock_owner }, reply);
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
        let write = Write { handle: fh, offset, write_flags, flags, ids: self.0.ids(req) };
        let reply = self.0.succession.failed_writes.watch(reply, fh, write_flags);
        let request = calls::Request {
            is_direct,
            ..self.on(req, OnRange("write", offset, data.len() as u64), kind, ino)
        };
        let cost = self.0.cost_of_write(&request, flags, data.len() as u64);
        self.0.serve_costing(cost, request, reply, [data], move |fs, call, [data]| {
            fs.write(call, fs.id(ino), write, data);
        });
    }

    fn flush(&self, req: &Request, ino: INodeNo, fh: FileHandle, owner: LockOwner, reply: ReplyEmpty) {
        self.close_descriptor(req, ino, fh, owner, reply);
    }

    fn fsync(&self, req: &Request, ino: INodeNo, fh: FileHandle, datasync: bool, reply: ReplyEmpty) {
        self.0.serve(self.on(req, Plain("fsync"), Kind::Sync, ino), reply, [], move |fs, call, []| {
            let synced = fs.files.get_unchecked(fh).and_then(|file| fs.sync_file(&file, datasync));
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
        self.release_handle(req, ino, fh, flags, reply);
    }

    fn getlk(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        owner: LockOwner,
        start: u64,
        end: u64,
        typ: LockType,
        reply: ReplyLock,
    ) {
        let request = LockRequest::record(req, fh, owner, (start, end), typ, 0);
        self.0.with_locks(self.on(req, Plain("getlk"), Kind::Query, ino), reply, move |_, fs, reply| {
            fs.test_lock(request, reply)
        });
    }

    fn setlk(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        owner: LockOwner,
        start: u64,
        end: u64,
        typ: LockType,
        pid: u32,
        sleep: bool,
        reply: ReplyEmpty,
    ) {
        let request = LockRequest::record(req, fh, owner, (start, end), typ, pid);
        self.0.set_lock(self.on(req, Plain("setlk"), Kind::Query, ino), request, sleep, reply);
    }

    fn flock(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        owner: LockOwner,
        typ: LockType,
        pid: u32,
        sleep: bool,
        reply: ReplyEmpty,
    ) {
        let whole = LockRequest::record(req, fh, owner, (0, u64::MAX), typ, pid);
        let request = LockRequest { owner: locks::owner(owner, true), ..whole };
        self.0.set_lock(self.on(req, Plain("flock"), Kind::Query, ino), request, sleep, reply);
    }

    fn fallocate(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        length: u64,
        mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        let ids = self.0.ids(req);
        self.0.serve(
            self.on(req, OnRange("fallocate", offset, length), Kind::Change, ino),
            reply,
            [],
            move |fs, call, []| {
                empty(fs.sparse_files().fallocate(fh, offset, length, mode, ids), call);
            },
        );
    }

    fn lseek(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        whence: Whence,
        reply: fuser::ReplyLseek,
    ) {
        self.0.serve(self.on(req, Plain("lseek"), Kind::Query, ino), reply, [], move |fs, call, []| {
            call.finish(fs.sparse_files().lseek(fh, offset, whence), |reply, found| match found {
                Some(offset) => reply.offset(offset),
                None => reply.error(Errno::ENXIO),
            });
        });
    }

    fn copy_file_range(
        &self,
        req: &Request,
        ino_in: INodeNo,
        fh_in: FileHandle,
        offset_in: u64,
        ino_out: INodeNo,
        fh_out: FileHandle,
        offset_out: u64,
        length: u64,
        _flags: fuser::CopyFileRangeFlags,
        reply: ReplyCopyFileRange,
    ) {
        if let Err(error) = check_same_cell(self.cell(ino_in), self.cell(ino_out)) {
            // The kernel then copies the range itself.
            return self.reject(reply, convert::errno(&error));
        }
        let copy =
            CopyRange { from: (fh_in, offset_in), to: (fh_out, offset_out), length, ids: self.0.ids(req) };
        self.0.serve_costing(
            Cost::WriteAndRequests(0),
            self.on(req, OnRange("copy_file_range", offset_out, length), Kind::Change, ino_out),
            reply,
            [],
            move |fs, call, []| fs.copy_range(call, copy),
        );
    }

    /// The kernel sends this only if it checks no permissions itself.
    fn access(&self, req: &Request, ino: INodeNo, mask: AccessFlags, reply: ReplyEmpty) {
        let ids = self.0.ids(req);
        let wanted = mask.bits() as u16 & (READ | WRITE | SEARCH);
        self.0.serve(self.on(req, Plain("access"), Kind::Query, ino), reply, [], move |fs, call, []| {
            empty(fs.stale_if_gone(ids.thread, fs.posix.check_access(ids, fs.id(ino), wanted)), call);
        });
    }

    fn opendir(&self, req: &Request, ino: INodeNo, _flags: OpenFlags, reply: ReplyOpen) {
        self.open_directory(req, ino, reply);
    }

    fn readdir(&self, req: &Request, ino: INodeNo, fh: FileHandle, offset: u64, reply: ReplyDirectory) {
        let ids = self.0.ids(req);
        self.0.serve(self.on(req, Plain("readdir"), Kind::Query, ino), reply, [], move |fs, call, []| {
            // The closure returns `true` to end the listing: when the buffer is full, or the request is abandoned.
            let listed = fs.list((ids, ino, fh), offset, false, |entry| {
                let kind = convert::file_type(entry.kind);
                let name = OsStr::from_bytes(entry.name);
                call.fill(!entry.is_dot(), |reply| reply.add(entry.ino, entry.offset, kind, name))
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
        let ids = self.0.ids(req);
        self.0.serve(self.on(req, Plain("readdirplus"), Kind::Query, ino), reply, [], move |fs, call, []| {
            let listed = fs.list((ids, ino, fh), offset, true, |entry| {
                let name = OsStr::from_bytes(entry.name);
                let Some(attr) = &entry.attr else {
                    let kind = convert::file_type(entry.kind);
                    let add = |reply: &mut ReplyDirectoryPlus| {
                        reply.add_without_attr(entry.ino, entry.offset, kind, name)
                    };
                    return call.fill(!entry.is_dot(), add).unwrap_or(true);
                };
                let generation = fs.generation(attr);
                // The attributes of a cell's root in a listing do not come from that cell, so they are not recorded.
                let attr =
                    if is_cell_root(attr.inode) { convert::file_attr(attr) } else { fs.record_attr(attr) };
                let add = |reply: &mut ReplyDirectoryPlus| {
                    reply.add(
                        entry.offset,
                        name,
                        &fs.cache_policy().attribute_timeout(entry.ttl),
                        &attr,
                        generation,
                    )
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
        self.0.serve(self.on(req, Plain("fsyncdir"), Kind::Sync, ino), reply, [], move |fs, call, []| {
            fs.finish_sync(call, Scope::Directory(fs.id(ino)), fs.client.sync_directory(fs.id(ino)));
        });
    }

    fn statfs(&self, req: &Request, ino: INodeNo, reply: ReplyStatfs) {
        self.0.serve(self.on(req, Plain("statfs"), Kind::Query, ino), reply, [], move |fs, call, []| {
            call.finish(fs.client.quotas.stat_fs(fs.id(ino)), |reply, (stats, inodes_free)| {
                let Space { block_size, blocks, blocks_free, inodes, inodes_free } =
                    Space::of(&stats, inodes_free);
                reply.statfs(
                    blocks,
                    blocks_free,
                    blocks_free,
                    inodes,
                    inodes_free,
                    block_size,
                    NAME_MAX as u32,
                    block_size,
                );
            });
        });
    }

    fn syncfs(&self, req: &Request, ino: INodeNo, reply: ReplyEmpty) {
        self.0.dispatch(self.on(req, Plain("syncfs"), Kind::Sync, ino), reply, [], |router, _, call, []| {
            empty(router.sync_file_system(), call);
        });
    }

    fn setxattr(
        &self,
        req: &Request,
        ino: INodeNo,
        name: &OsStr,
        value: &[u8],
        flags: XattrFlags,
        _position: u32,
        _kill_sgid: bool,
        reply: ReplyEmpty,
    ) {
        self.set_xattr(req, ino, name, value, flags.bits(), reply);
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
        let kind = if matches!(ioctl, Ioctl::Set(_)) { Kind::Change } else { Kind::Query };
        let ids = self.0.ids(req);
        self.0.serve(self.on(req, Plain("ioctl"), kind, ino), reply, [], move |fs, call, []| {
            call.finish(fs.ioctl(fs.id(ino), ioctl, ids), |reply, output| reply.ioctl(0, &output));
        });
    }

    fn removexattr(&self, req: &Request, ino: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.remove_xattr(req, ino, name, reply);
    }
}
