//! The kernel's requests, one call each: decode, call the client, reply.
//!
//! Long because the trait has one function for each kind of request and cannot be implemented in parts.

mod bypass;
mod convert;
mod dir;
mod handles;
mod kernel;
mod lists;
mod notice;
mod polling;
mod short_read;
mod stale;
mod told;
mod turns;

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use fuser::{
    BsdFileFlags, Errno, FileHandle, Filesystem, FopenFlags, Generation, INodeNo, InitFlags, KernelConfig,
    LockOwner, OpenAccMode, OpenFlags, Owner, RenameFlags, ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory,
    ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyOpen, ReplyStatfs, ReplyWrite, ReplyXattr, Request,
    TimeOrNow, Version, WriteFlags,
};
use mooseng_env::disk::page_size;
use mooseng_types::{Attr, FileKind, FileName, FsError, InodeId, NAME_MAX, SetAttr};

use crate::client::Client;
use crate::edge::inode::OpenFile;
use crate::edge::subleases::KernelCache as _;
use crate::file::Pages;
use crate::fs::{Caller, NewNode, RenameMode, XattrMode};
use crate::{Result, lock};
use bypass::Bypass;
use convert::{errno, id, kind_of_mode, set_time, unlabelled};
use dir::OpenDir;
use handles::Handles;
use kernel::Kernel;
use lists::Lists;
use polling::Polling;
use stale::ToldStale;
pub(crate) use turns::Turns;

/// The largest write and read of one request.
const REQUEST_MAX: u32 = 1 << 20;
/// Requests of the kernel's own (reading ahead, writing back) that may wait.
const BACKGROUND_MAX: u16 = 64;
/// What `statfs(2)` counts in.
const STAT_BLOCK: u64 = 4096;
/// What is wanted of the kernel, each where it has it.
const CAPABILITIES: [InitFlags; 8] = [
    InitFlags::FUSE_ASYNC_READ,
    InitFlags::FUSE_PARALLEL_DIROPS,
    InitFlags::FUSE_DO_READDIRPLUS,
    InitFlags::FUSE_READDIRPLUS_AUTO,
    InitFlags::FUSE_ASYNC_DIO,
    // Handles that go past the kernel's pages may be mapped all the same.
    InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP,
    InitFlags::FUSE_CACHE_SYMLINKS,
    // Then it asks less often for `security.capability`, and we take set-user-id and set-group-id away.
    InitFlags::FUSE_HANDLE_KILLPRIV_V2,
];

/// The file system as fuser calls it.
#[derive(Debug)]
pub(crate) struct FuseFs {
    client: Arc<Client>,
    files: Handles<OpenFile>,
    dirs: Handles<Mutex<OpenDir>>,
    lists: Lists,
    bypass: Mutex<Bypass>,
    attr_timeout: Duration,
    entry_timeout: Duration,
    kernel: Arc<Kernel>,
    told_stale: ToldStale,
    turns: Arc<Turns>,
    /// What is read past the kernel's pages can be mapped all the same.
    direct_maps: bool,
    /// We take set-user-id and set-group-id away from what is changed; the kernel does not.
    drops_privileges: bool,
    /// The kernel may go by read leases, and is told to forget what is over.
    subleases: bool,
    /// The kernel gathers writes, and only it knows where a file ends: no handle goes past its pages.
    writes_back: bool,
}

impl FuseFs {
    pub(crate) fn new(client: Arc<Client>) -> Self {
        let attr_timeout = Duration::from_millis(client.config().attr_timeout_ms);
        let entry_timeout = Duration::from_millis(client.config().entry_timeout_ms);
        let kernel = Arc::new(Kernel::new(attr_timeout.max(told::BRIEFLY), Arc::clone(&client.clock)));
        let (files, dirs, lists) = (Handles::new(), Handles::new(), Lists::default());
        let polling = Polling::new(Duration::from_micros(client.config().poll_us.into()));
        let (told_stale, turns) = (ToldStale::default(), Turns::new(polling));
        let (direct_maps, drops_privileges, subleases) = (false, false, false);
        Self {
            client,
            files,
            dirs,
            lists,
            bypass: Mutex::default(),
            attr_timeout,
            entry_timeout,
            kernel,
            told_stale,
            turns,
            direct_maps,
            drops_privileges,
            subleases,
            writes_back: false,
        }
    }

    /// What makes the kernel forget, for whoever has mounted this.
    pub(crate) fn kernel(&self) -> Arc<Kernel> {
        Arc::clone(&self.kernel)
    }

    /// Who reads the kernel's requests, for whoever has mounted this.
    pub(crate) fn turns(&self) -> Arc<Turns> {
        Arc::clone(&self.turns)
    }

    fn make(&self, parent: INodeNo, name: &OsStr, node: &NewNode) -> Result<Attr> {
        self.client.make(id(parent), &file_name(name)?, node)
    }

    fn open_current(&self, ino: INodeNo, only_reads: bool, thread: u32) -> Result<Arc<OpenFile>> {
        if self.told_stale.again(thread, id(ino), self.now()).is_some() {
            // Once it has found something, it tries no more.
            self.told_stale.end(thread);
            return self.client.open(id(ino));
        }
        self.client.open_named(id(ino), only_reads).inspect_err(|error| {
            if error.is(FsError::Stale) {
                self.told_stale.note(thread, self.now());
            }
        })
    }

    fn open_file(&self, ino: INodeNo, flags: OpenFlags, thread: u32) -> Result<(FileHandle, FopenFlags)> {
        let only_reads = flags.acc_mode() == OpenAccMode::O_RDONLY;
        let file = self.open_current(ino, only_reads, thread)?;
        let mut answer = self.cache_flags(id(ino), flags);
        if let Some((attr, pages)) = file.as_opened() {
            // Asked before the kernel's beliefs are looked at: what is done with meanwhile is doubted there.
            let noted = self.client.foreign.is_noted(attr.inode);
            let trusted = self.kernel.opens(&attr, pages, self.client.clock.monotonic());
            if pages == Pages::Right {
                answer |= FopenFlags::FOPEN_KEEP_CACHE;
            }
            if (noted || !trusted) && self.direct_maps && !self.writes_back {
                answer |= FopenFlags::FOPEN_DIRECT_IO;
            }
        }
        // Nothing that a close would have to wait for.
        if only_reads {
            answer |= FopenFlags::FOPEN_NOFLUSH;
        }
        Ok((self.files.add(file), answer))
    }

    /// Writes at the end. Where that is not where the kernel thought, it has to forget the length, and the pages there.
    fn append(&self, file: &OpenFile, believed: u64, data: &[u8]) -> Result<()> {
        let offset = self.client.append(file, data)?;
        if offset != believed {
            self.kernel.forget_attributes(file.inode());
            self.client.foreign.note(file.inode());
        }
        Ok(())
    }

    fn create_file(
        &self,
        parent: INodeNo,
        name: &OsStr,
        node: &NewNode,
        flags: i32,
    ) -> Result<(Attr, FileHandle)> {
        let exclusive = flags & libc::O_EXCL != 0;
        let (attr, file) = self.client.create(id(parent), &file_name(name)?, node, exclusive)?;
        Ok((attr, self.files.add(file)))
    }

    /// Whether a new handle goes past the kernel's pages. One that appends always does: only the masters know where the end is.
    fn cache_flags(&self, inode: InodeId, flags: OpenFlags) -> FopenFlags {
        if self.writes_back {
            return FopenFlags::empty();
        }
        let may_bypass = self.direct_maps && !self.client.config().cache_writes;
        let bypasses = may_bypass && lock(&self.bypass).open(inode, flags.acc_mode());
        if bypasses || flags.0 & libc::O_APPEND != 0 {
            FopenFlags::FOPEN_DIRECT_IO
        } else {
            FopenFlags::empty()
        }
    }
}

fn file_name(name: &OsStr) -> Result<FileName> {
    Ok(FileName::parse(name.as_bytes())?)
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

/// POSIX ACLs are not kept; programs take this answer for "there are none".
fn is_acl(name: &OsStr) -> bool {
    name.as_bytes().starts_with(b"system.posix_acl_")
}

fn empty(result: Result<()>, reply: ReplyEmpty) {
    match result {
        Ok(()) => reply.ok(),
        Err(error) => reply.error(errno(&error)),
    }
}

/// Answers a question for an attribute's bytes: with their number if there is no room, as `getxattr(2)` has it.
fn xattr_bytes(result: Result<impl AsRef<[u8]>>, size: u32, reply: ReplyXattr) {
    match result {
        Ok(bytes) => {
            let length = u32::try_from(bytes.as_ref().len()).unwrap_or(u32::MAX);
            match size {
                0 => reply.size(length),
                size if size < length => reply.error(Errno::ERANGE),
                _ => reply.data(bytes.as_ref()),
            }
        }
        Err(error) => reply.error(errno(&error)),
    }
}

impl Filesystem for FuseFs {
    fn init(&mut self, _req: &Request, config: &mut KernelConfig) -> io::Result<()> {
        for capability in CAPABILITIES {
            // An older kernel goes without.
            let granted = config.add_capabilities(capability).is_ok();
            self.direct_maps |= granted && capability == InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP;
            self.drops_privileges |= granted && capability == InitFlags::FUSE_HANDLE_KILLPRIV_V2;
        }
        self.writes_back = self.client.config().exclusive
            && config.add_capabilities(InitFlags::FUSE_WRITEBACK_CACHE).is_ok();
        let Version(major, minor) = config.kernel_abi();
        let can_expire = (major, minor) >= notice::EXPIRES_SINCE;
        if !can_expire {
            tracing::info!(
                "before Linux 6.2 the kernel cannot be told to forget names: it asks each time, which is slower"
            );
        }
        self.subleases = can_expire && self.client.config().kernel_leases;
        config.set_max_write(REQUEST_MAX).ok();
        if let Err(most) = config.set_max_readahead(REQUEST_MAX) {
            config.set_max_readahead(most).ok();
        }
        config.set_max_background(BACKGROUND_MAX).ok();
        Ok(())
    }

    fn lookup(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let _answering = self.turns.answer();
        let found = file_name(name).and_then(|name| {
            if !self.told_stale.has(req.pid(), self.now()) {
                return self.client.lookup_believed(id(parent), &name);
            }
            // What came along earlier may be as old.
            let attr = self.client.lookup(id(parent), &name)?;
            self.told_stale.found(req.pid(), attr);
            Ok((attr, Duration::ZERO))
        });
        if let Err(error) = &found {
            self.told_stale.end(req.pid());
            if error.is(FsError::NotFound) && self.subleases {
                return self.absent(parent, name, reply);
            }
        }
        self.entry_until(parent, name, found, reply);
    }

    fn getattr(&self, req: &Request, ino: INodeNo, _fh: Option<FileHandle>, reply: ReplyAttr) {
        let _answering = self.turns.answer();
        match self.attributes(id(ino), req.pid()) {
            Ok((attr, left)) => reply.attr(&self.believed(&attr, None, left).0, &self.tell(&attr)),
            Err(error) => reply.error(errno(&error)),
        }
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
        _fh: Option<FileHandle>,
        _crtime: Option<SystemTime>,
        _chgtime: Option<SystemTime>,
        _bkuptime: Option<SystemTime>,
        _flags: Option<BsdFileFlags>,
        _kill_suid_gid: bool,
        reply: ReplyAttr,
    ) {
        let _answering = self.turns.answer();
        // It does not tell who may keep them when a file is cut: root may, as a rule.
        let drops = uid.is_some() || gid.is_some() || size.is_some() && req.uid() != Some(0);
        let dropped = || self.client.mode_without_privileges(id(ino));
        let mode = match mode {
            None if self.drops_privileges && drops => dropped(),
            mode => mode.map(|mode| (mode & 0o7777) as u16),
        };
        let change = SetAttr { mode, uid, gid, size, atime: atime.map(set_time), mtime: mtime.map(set_time) };
        // An empty change still asks for the attributes.
        let result = if change == SetAttr::default() {
            self.client.getattr(id(ino))
        } else {
            self.client.setattr(id(ino), change)
        };
        match result {
            Ok(attr) => reply.attr(&self.believed(&attr, None, Duration::MAX).0, &self.tell(&attr)),
            Err(error) => reply.error(errno(&error)),
        }
    }

    fn readlink(&self, _req: &Request, ino: INodeNo, reply: ReplyData) {
        let _answering = self.turns.answer();
        match self.client.readlink(id(ino)) {
            Ok(target) => reply.data(&target),
            Err(error) => reply.error(errno(&error)),
        }
    }

    fn mknod(
        &self,
        _req: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        _umask: u32,
        rdev: u32,
        owner: Owner,
        reply: ReplyEntry,
    ) {
        let _answering = self.turns.answer();
        let result = kind_of_mode(mode)
            .and_then(|kind| self.make(parent, name, &NewNode { rdev, ..node(owner, kind, mode) }));
        self.entry(parent, name, result, reply);
    }

    fn mkdir(
        &self,
        _req: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        _umask: u32,
        owner: Owner,
        reply: ReplyEntry,
    ) {
        let _answering = self.turns.answer();
        self.entry(parent, name, self.make(parent, name, &node(owner, FileKind::Directory, mode)), reply);
    }

    fn unlink(&self, _req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let _answering = self.turns.answer();
        let removed = file_name(name).and_then(|name| self.client.unlink(id(parent), &name));
        self.names_changed(parent);
        empty(removed, reply);
    }

    fn rmdir(&self, _req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let _answering = self.turns.answer();
        let removed = file_name(name).and_then(|name| self.client.rmdir(id(parent), &name));
        self.names_changed(parent);
        empty(removed, reply);
    }

    fn symlink(
        &self,
        _req: &Request,
        parent: INodeNo,
        link_name: &OsStr,
        target: &Path,
        owner: Owner,
        reply: ReplyEntry,
    ) {
        let _answering = self.turns.answer();
        let target = target.as_os_str().as_bytes().to_vec();
        let link = NewNode { target, ..node(owner, FileKind::Symlink, 0o777) };
        self.entry(parent, link_name, self.make(parent, link_name, &link), reply);
    }

    fn rename(
        &self,
        _req: &Request,
        parent: INodeNo,
        name: &OsStr,
        newparent: INodeNo,
        newname: &OsStr,
        flags: RenameFlags,
        _owner: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let _answering = self.turns.answer();
        let mode = match flags {
            none if none.is_empty() => RenameMode::Replace,
            RenameFlags::RENAME_NOREPLACE => RenameMode::NoReplace,
            RenameFlags::RENAME_EXCHANGE => RenameMode::Exchange,
            _ => return reply.error(Errno::EINVAL),
        };
        let result = file_name(name).and_then(|name| {
            self.client.rename((id(parent), &name), (id(newparent), &file_name(newname)?), mode)
        });
        self.names_changed(parent);
        self.names_changed(newparent);
        if self.subleases && result.is_ok() {
            let names = [(id(newparent), newname.as_bytes()), (id(parent), name.as_bytes())];
            let moved = if mode == RenameMode::Exchange { &names[..] } else { &names[..1] };
            self.client.beliefs.sublease_moved(moved);
        }
        empty(result, reply);
    }

    fn link(&self, _req: &Request, ino: INodeNo, newparent: INodeNo, newname: &OsStr, reply: ReplyEntry) {
        let _answering = self.turns.answer();
        let result = file_name(newname).and_then(|name| self.client.link(id(ino), id(newparent), &name));
        self.entry(newparent, newname, result, reply);
    }

    fn open(&self, req: &Request, ino: INodeNo, flags: OpenFlags, _kill_suid_gid: bool, reply: ReplyOpen) {
        let _answering = self.turns.answer();
        match self.open_file(ino, flags, req.pid()) {
            Ok((handle, flags)) => reply.opened(handle, flags),
            Err(error) => reply.error(errno(&error)),
        }
    }

    fn create(
        &self,
        _req: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        _umask: u32,
        flags: i32,
        _kill_suid_gid: bool,
        owner: Owner,
        reply: ReplyCreate,
    ) {
        let _answering = self.turns.answer();
        let created = self.create_file(parent, name, &node(owner, FileKind::File, mode), flags);
        self.names_changed(parent);
        match created {
            Ok((attr, handle)) => {
                // The kernel takes one time for both.
                let name = Some((id(parent), name.as_bytes()));
                let (of_attributes, of_name) = self.believed(&attr, name, Duration::MAX);
                reply.created(
                    &of_attributes.min(of_name),
                    &self.tell(&attr),
                    Generation(attr.generation),
                    handle,
                    self.cache_flags(attr.inode, OpenFlags(flags)),
                );
            }
            Err(error) => reply.error(errno(&error)),
        }
    }

    fn read(
        &self,
        _req: &Request,
        _ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        size: u32,
        _flags: OpenFlags,
        lock_owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let _answering = self.turns.answer();
        match self.files.get(fh).and_then(|file| self.client.read(&file, offset, size.into())) {
            // Only a direct read has a lock owner. A kernel that gathers writes knows the length better than we do.
            Ok(data)
                if lock_owner.is_none()
                    && !self.writes_back
                    && short_read::is_stale_read_ahead(size.into(), data.len() as u64, page_size()) =>
            {
                reply.error(Errno::EIO);
            }
            Ok(data) => reply.data(&data),
            Err(error) => reply.error(errno(&error)),
        }
    }

    fn write(
        &self,
        _req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        data: &[u8],
        write_flags: WriteFlags,
        flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let _answering = self.turns.answer();
        let written = self.files.get(fh).and_then(|file| {
            if write_flags.contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID)
                && let mode @ Some(_) = self.client.mode_without_privileges(id(ino))
            {
                self.client.setattr(id(ino), SetAttr { mode, ..SetAttr::default() })?;
                self.kernel.ask_anew(id(ino));
            }
            if write_flags.contains(WriteFlags::FUSE_WRITE_CACHE) {
                // A kernel that writes back sets the time afterwards, which commits.
                if !self.writes_back && self.client.written_by_mapping(id(ino)) {
                    self.kernel.ask_anew(id(ino));
                }
                return self.client.write(&file, offset, data);
            }
            self.client.drop_capabilities(&file.inode)?;
            if flags.0 & libc::O_APPEND != 0 && !self.writes_back {
                self.append(&file, offset, data)
            } else {
                // The kernel may keep these bytes, so the masters have to say when others replace them.
                if !lock(&self.bypass).is_bypassed(id(ino)) {
                    self.client.look_again(&file.inode);
                }
                self.client.write(&file, offset, data)
            }
        });
        match written {
            Ok(()) => reply.written(u32::try_from(data.len()).unwrap_or(u32::MAX)),
            Err(error) => reply.error(errno(&error)),
        }
    }

    fn flush(&self, _req: &Request, _ino: INodeNo, fh: FileHandle, _owner: LockOwner, reply: ReplyEmpty) {
        let _answering = self.turns.answer();
        empty(self.files.get(fh).and_then(|file| self.client.flush(&file)), reply);
    }

    fn fsync(&self, _req: &Request, _ino: INodeNo, fh: FileHandle, _datasync: bool, reply: ReplyEmpty) {
        let _answering = self.turns.answer();
        empty(self.files.get(fh).and_then(|file| self.client.fsync(&file)), reply);
    }

    fn release(
        &self,
        _req: &Request,
        _ino: INodeNo,
        fh: FileHandle,
        flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        _flush: bool,
        reply: ReplyEmpty,
    ) {
        let _answering = self.turns.answer();
        if let Some(file) = self.files.remove(fh) {
            lock(&self.bypass).close(file.inode(), flags.acc_mode());
            self.client.release(&file);
        }
        reply.ok();
    }

    fn fallocate(
        &self,
        _req: &Request,
        _ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        length: u64,
        mode: i32,
        reply: ReplyEmpty,
    ) {
        let _answering = self.turns.answer();
        if mode != 0 {
            return reply.error(Errno::EOPNOTSUPP);
        }
        empty(self.files.get(fh).and_then(|file| self.client.fallocate(&file, offset, length)), reply);
    }

    fn opendir(&self, _req: &Request, ino: INodeNo, _flags: OpenFlags, reply: ReplyOpen) {
        let _answering = self.turns.answer();
        if self.subleases {
            // From then on the kernel opens directories by itself, and keeps lists of them.
            return reply.error(Errno::ENOSYS);
        }
        let dir = OpenDir::new(id(ino));
        reply.opened(self.dirs.add(Arc::new(Mutex::new(dir))), FopenFlags::empty());
    }

    fn readdir(&self, req: &Request, ino: INodeNo, fh: FileHandle, offset: u64, mut reply: ReplyDirectory) {
        let _answering = self.turns.answer();
        let listed = self.list((req.pid(), ino, fh), offset, false, |entry| {
            reply.add(entry.ino, entry.cookie, convert::file_type(entry.kind), OsStr::from_bytes(entry.name))
        });
        match listed {
            Ok(()) => reply.ok(),
            Err(error) => reply.error(errno(&error)),
        }
    }

    fn readdirplus(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        mut reply: ReplyDirectoryPlus,
    ) {
        let _answering = self.turns.answer();
        let listed = self.list((req.pid(), ino, fh), offset, true, |entry| {
            let Some(attr) = &entry.attr else { return false };
            let name = OsStr::from_bytes(entry.name);
            let generation = Generation(attr.generation);
            reply.add(entry.ino, entry.cookie, name, &entry.left, &self.tell(attr), generation)
        });
        match listed {
            Ok(()) => reply.ok(),
            Err(error) => reply.error(errno(&error)),
        }
    }

    fn releasedir(
        &self,
        _req: &Request,
        _ino: INodeNo,
        fh: FileHandle,
        _flags: OpenFlags,
        reply: ReplyEmpty,
    ) {
        let _answering = self.turns.answer();
        drop(self.dirs.remove(fh));
        reply.ok();
    }

    fn fsyncdir(&self, _req: &Request, _ino: INodeNo, _fh: FileHandle, _datasync: bool, reply: ReplyEmpty) {
        let _answering = self.turns.answer();
        empty(self.client.sync_names(), reply);
    }

    fn statfs(&self, _req: &Request, _ino: INodeNo, reply: ReplyStatfs) {
        let _answering = self.turns.answer();
        match self.client.statfs() {
            Ok(stats) => {
                let free = stats.free_bytes / STAT_BLOCK;
                let block = STAT_BLOCK as u32;
                let total = stats.total_bytes / STAT_BLOCK;
                // There is no limit on the number of objects; programs that check want to see room.
                let inodes_free = u64::from(u32::MAX);
                let inodes = stats.inodes.saturating_add(inodes_free);
                reply.statfs(total, free, free, inodes, inodes_free, block, NAME_MAX as u32, block);
            }
            Err(error) => reply.error(errno(&error)),
        }
    }

    fn setxattr(
        &self,
        _req: &Request,
        ino: INodeNo,
        name: &OsStr,
        value: &[u8],
        flags: i32,
        _position: u32,
        reply: ReplyEmpty,
    ) {
        let _answering = self.turns.answer();
        if is_acl(name) {
            return reply.error(Errno::EOPNOTSUPP);
        }
        let mode = match flags {
            0 => XattrMode::Any,
            libc::XATTR_CREATE => XattrMode::Create,
            libc::XATTR_REPLACE => XattrMode::Replace,
            _ => return reply.error(Errno::EINVAL),
        };
        empty(self.client.setxattr(id(ino), name.as_bytes(), value, mode), reply);
    }

    fn getxattr(&self, _req: &Request, ino: INodeNo, name: &OsStr, size: u32, reply: ReplyXattr) {
        let _answering = self.turns.answer();
        if is_acl(name) {
            return reply.error(Errno::EOPNOTSUPP);
        }
        let value = self.client.getxattr(id(ino), name.as_bytes()).map_err(|error| unlabelled(name, error));
        xattr_bytes(value, size, reply);
    }

    fn listxattr(&self, _req: &Request, ino: INodeNo, size: u32, reply: ReplyXattr) {
        let _answering = self.turns.answer();
        let names = self
            .client
            .listxattr(id(ino))
            .map(|names| names.iter().flat_map(|name| name.iter().copied().chain([0])).collect::<Vec<u8>>());
        xattr_bytes(names, size, reply);
    }

    fn removexattr(&self, _req: &Request, ino: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let _answering = self.turns.answer();
        empty(self.client.removexattr(id(ino), name.as_bytes()), reply);
    }
}
