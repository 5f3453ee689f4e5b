//! A single-threaded in-memory file system that replies immediately, to measure the cost of FUSE itself.
//! `cargo run --release -p mooseng-client --example empty -- MOUNT_POINT`
//!
//! It requests the same kernel features and cache timeouts as the MooseNG mount. It supports files and directories, but
//! no links or extended attributes, and repeats none of the kernel's checks. It exits when unmounted.
//! `cargo xtask bench --peer empty` runs it.

use std::collections::{BTreeMap, HashMap};
use std::ffi::{OsStr, OsString};
use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use anyhow::Context as _;
use fuser::{
    Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation, INodeNo, InitFlags,
    KernelConfig, LockOwner, Mode, MountOption, OpenAccMode, OpenFlags, Owner, RenameFlags, ReplyAttr,
    ReplyCreate, ReplyData, ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyOpen,
    ReplyWrite, ReplyXattr, Request, SecurityContext, SessionACL, SetAttr, TimeOrNow, WriteFlags,
};

/// How long the kernel caches names and attributes.
const CACHE_TTL: Duration = Duration::from_secs(1);
const REQUEST_MAX: u32 = 1 << 20;
const BACKGROUND_MAX: u16 = 64;
const CAPABILITIES: [InitFlags; 8] = [
    InitFlags::FUSE_ASYNC_READ,
    InitFlags::FUSE_PARALLEL_DIROPS,
    InitFlags::FUSE_DO_READDIRPLUS,
    InitFlags::FUSE_READDIRPLUS_AUTO,
    InitFlags::FUSE_ASYNC_DIO,
    InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP,
    InitFlags::FUSE_CACHE_SYMLINKS,
    InitFlags::FUSE_HANDLE_KILLPRIV_V2,
];
/// Inode numbers are never reused.
const GENERATION: Generation = Generation(0);
/// Files are identified by inode number alone.
const NO_HANDLE: FileHandle = FileHandle(0);

type Result<T> = std::result::Result<T, Errno>;

fn main() -> anyhow::Result<()> {
    let point = std::env::args_os().nth(1).context("usage: empty MOUNT_POINT")?;
    let mut options = fuser::Config::default();
    options.mount_options = vec![MountOption::FSName("empty".into()), MountOption::DefaultPermissions];
    options.acl = if rustix::process::geteuid().is_root() { SessionACL::All } else { SessionACL::Owner };
    options.n_threads = Some(1);
    fuser::mount(Memory(Mutex::new(Tree::new())), &point, &options).context("mount")
}

struct Memory(Mutex<Tree>);

struct Tree {
    nodes: HashMap<INodeNo, Node>,
    /// The last allocated inode number.
    last: u64,
}

/// A file, which has content, or a directory, which has names.
struct Node {
    attr: FileAttr,
    content: Vec<u8>,
    names: HashMap<OsString, INodeNo>,
    /// Ordered by inode number, so that a listing resumes correctly after removals.
    listing: BTreeMap<INodeNo, OsString>,
}

impl Node {
    fn new(ino: INodeNo, kind: FileType, mode: Mode, (uid, gid): (u32, u32)) -> Node {
        let now = SystemTime::now();
        let attr = FileAttr {
            ino,
            size: 0,
            blocks: 0,
            atime: now,
            mtime: now,
            ctime: now,
            crtime: now,
            kind,
            perm: mode.bits(),
            nlink: 1,
            uid,
            gid,
            rdev: 0,
            blksize: 64 << 10,
            flags: 0,
        };
        Node { attr, content: Vec::new(), names: HashMap::new(), listing: BTreeMap::new() }
    }

    fn changed(&mut self) {
        self.attr.mtime = SystemTime::now();
        self.attr.ctime = self.attr.mtime;
    }

    fn resize(&mut self, size: usize) {
        self.content.resize(size, 0);
        self.attr.size = size as u64;
        self.attr.blocks = self.attr.size.div_ceil(512);
    }

    fn add(&mut self, name: &OsStr, ino: INodeNo) {
        self.names.insert(name.to_owned(), ino);
        self.listing.insert(ino, name.to_owned());
        self.changed();
    }

    fn take(&mut self, name: &OsStr) -> Result<INodeNo> {
        let ino = self.names.remove(name).ok_or(Errno::ENOENT)?;
        self.listing.remove(&ino);
        self.changed();
        Ok(ino)
    }
}

impl Tree {
    fn new() -> Tree {
        let root = Node::new(INodeNo::ROOT, FileType::Directory, Mode::from_bits_truncate(0o755), (0, 0));
        Tree { nodes: HashMap::from([(INodeNo::ROOT, root)]), last: INodeNo::ROOT.0 }
    }

    fn node(&self, ino: INodeNo) -> Result<&Node> {
        self.nodes.get(&ino).ok_or(Errno::ENOENT)
    }

    fn node_mut(&mut self, ino: INodeNo) -> Result<&mut Node> {
        self.nodes.get_mut(&ino).ok_or(Errno::ENOENT)
    }

    fn lookup(&self, parent: INodeNo, name: &OsStr) -> Result<FileAttr> {
        let ino = self.node(parent)?.names.get(name).ok_or(Errno::ENOENT)?;
        Ok(self.node(*ino)?.attr)
    }

    fn make(
        &mut self,
        owner: Owner,
        parent: INodeNo,
        name: &OsStr,
        kind: FileType,
        mode: Mode,
    ) -> Result<FileAttr> {
        let ino = INodeNo(self.last + 1);
        self.node_mut(parent)?.add(name, ino);
        self.last = ino.0;
        let node = Node::new(ino, kind, mode, (owner.uid, owner.gid));
        let attr = node.attr;
        self.nodes.insert(ino, node);
        Ok(attr)
    }

    /// Removes a name. The file may stay open until the kernel sends FORGET.
    fn remove(&mut self, parent: INodeNo, name: &OsStr) -> Result<()> {
        let ino = self.lookup(parent, name)?.ino;
        let node = self.node_mut(ino)?;
        if !node.names.is_empty() {
            return Err(Errno::ENOTEMPTY);
        }
        node.attr.nlink = 0;
        self.node_mut(parent)?.take(name).map(drop)
    }

    fn rename(&mut self, (parent, name): (INodeNo, &OsStr), to: (INodeNo, &OsStr)) -> Result<()> {
        if self.lookup(to.0, to.1).is_ok() {
            self.remove(to.0, to.1)?;
        }
        let ino = self.node_mut(parent)?.take(name)?;
        self.node_mut(to.0)?.add(to.1, ino);
        Ok(())
    }

    fn write(&mut self, ino: INodeNo, offset: u64, data: &[u8]) -> Result<()> {
        let node = self.node_mut(ino)?;
        let start = usize::try_from(offset).map_err(|_| Errno::EFBIG)?;
        let end = start.checked_add(data.len()).ok_or(Errno::EFBIG)?;
        if end > node.content.len() {
            node.resize(end);
        }
        node.content.get_mut(start..end).ok_or(Errno::EIO)?.copy_from_slice(data);
        node.changed();
        Ok(())
    }

    /// Lists the entries after `offset` until `add` reports a full buffer.
    fn list(&self, ino: INodeNo, offset: u64, mut add: impl FnMut(&FileAttr, &OsStr) -> bool) -> Result<()> {
        for (ino, name) in self.node(ino)?.listing.range(INodeNo(offset + 1)..) {
            if add(&self.node(*ino)?.attr, name) {
                break;
            }
        }
        Ok(())
    }
}

impl Memory {
    fn tree(&self) -> MutexGuard<'_, Tree> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn entry(result: Result<FileAttr>, reply: ReplyEntry) {
    match result {
        Ok(attr) => reply.entry(&CACHE_TTL, &attr, GENERATION),
        Err(error) => reply.error(error),
    }
}

fn empty(result: Result<()>, reply: ReplyEmpty) {
    match result {
        Ok(()) => reply.ok(),
        Err(error) => reply.error(error),
    }
}

impl Filesystem for Memory {
    fn init(&mut self, _req: &Request, config: &mut KernelConfig) -> io::Result<()> {
        for capability in CAPABILITIES {
            // An older kernel may lack the capability.
            config.add_capabilities(capability).ok();
        }
        config.set_max_write(REQUEST_MAX).ok();
        if let Err(most) = config.set_max_readahead(REQUEST_MAX) {
            config.set_max_readahead(most).ok();
        }
        config.set_max_background(BACKGROUND_MAX).ok();
        Ok(())
    }

    fn lookup(&self, _req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        entry(self.tree().lookup(parent, name), reply);
    }

    fn forget(&self, _req: &Request, ino: INodeNo, _nlookup: u64) {
        let mut tree = self.tree();
        if tree.node(ino).is_ok_and(|node| node.attr.nlink == 0) {
            tree.nodes.remove(&ino);
        }
    }

    fn getattr(&self, _req: &Request, ino: INodeNo, _fh: Option<FileHandle>, reply: ReplyAttr) {
        match self.tree().node(ino) {
            Ok(node) => reply.attr(&CACHE_TTL, &node.attr),
            Err(error) => reply.error(error),
        }
    }

    fn setattr(
        &self,
        _req: &Request,
        ino: INodeNo,
        changes: SetAttr,
        _fh: Option<FileHandle>,
        _kill_suid_gid: bool,
        reply: ReplyAttr,
    ) {
        let SetAttr { mode, uid, gid, size, atime, mtime, .. } = changes;
        let mut tree = self.tree();
        let node = match tree.node_mut(ino) {
            Ok(node) => node,
            Err(error) => return reply.error(error),
        };
        let now = SystemTime::now();
        let time = |time| match time {
            TimeOrNow::SpecificTime(time) => time,
            TimeOrNow::Now => now,
        };
        if let Some(size) = size {
            let Ok(size) = usize::try_from(size) else { return reply.error(Errno::EFBIG) };
            node.resize(size);
            node.attr.mtime = now;
        }
        let attr = &mut node.attr;
        attr.perm = mode.map_or(attr.perm, |mode| mode.bits());
        attr.uid = uid.unwrap_or(attr.uid);
        attr.gid = gid.unwrap_or(attr.gid);
        attr.atime = atime.map_or(attr.atime, time);
        attr.mtime = mtime.map_or(attr.mtime, time);
        attr.ctime = now;
        reply.attr(&CACHE_TTL, attr);
    }

    /// Always creates a regular file; the kernel rejects the reply if it asked for another type.
    fn mknod(
        &self,
        _req: &Request,
        parent: INodeNo,
        name: &OsStr,
        _kind: FileType,
        mode: Mode,
        _umask: Mode,
        _rdev: u32,
        owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        entry(self.tree().make(owner, parent, name, FileType::RegularFile, mode), reply);
    }

    fn mkdir(
        &self,
        _req: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        _umask: Mode,
        owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        entry(self.tree().make(owner, parent, name, FileType::Directory, mode), reply);
    }

    fn unlink(&self, _req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        empty(self.tree().remove(parent, name), reply);
    }

    fn rmdir(&self, _req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        empty(self.tree().remove(parent, name), reply);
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
        if !flags.is_empty() {
            return reply.error(Errno::EINVAL);
        }
        empty(self.tree().rename((parent, name), (newparent, newname)), reply);
    }

    fn open(&self, _req: &Request, _ino: INodeNo, flags: OpenFlags, _kill_suid_gid: bool, reply: ReplyOpen) {
        let mut answer = FopenFlags::FOPEN_KEEP_CACHE;
        if flags.acc_mode() == OpenAccMode::O_RDONLY {
            answer |= FopenFlags::FOPEN_NOFLUSH;
        }
        reply.opened(NO_HANDLE, answer);
    }

    fn create(
        &self,
        _req: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        _umask: Mode,
        _flags: OpenFlags,
        _kill_suid_gid: bool,
        owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        match self.tree().make(owner, parent, name, FileType::RegularFile, mode) {
            Ok(attr) => reply.created(&CACHE_TTL, &attr, GENERATION, NO_HANDLE, FopenFlags::empty()),
            Err(error) => reply.error(error),
        }
    }

    fn read(
        &self,
        _req: &Request,
        ino: INodeNo,
        _fh: FileHandle,
        offset: u64,
        size: u32,
        _flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        match self.tree().node(ino) {
            Ok(node) => {
                let rest = usize::try_from(offset).ok().and_then(|start| node.content.get(start..));
                let rest = rest.unwrap_or_default();
                reply.data(rest.get(..size as usize).unwrap_or(rest));
            }
            Err(error) => reply.error(error),
        }
    }

    fn write(
        &self,
        _req: &Request,
        ino: INodeNo,
        _fh: FileHandle,
        offset: u64,
        data: &[u8],
        _write_flags: WriteFlags,
        _flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        match self.tree().write(ino, offset, data) {
            Ok(()) => reply.written(u32::try_from(data.len()).unwrap_or(u32::MAX)),
            Err(error) => reply.error(error),
        }
    }

    fn flush(&self, _req: &Request, _ino: INodeNo, _fh: FileHandle, _owner: LockOwner, reply: ReplyEmpty) {
        reply.ok();
    }

    fn fsync(&self, _req: &Request, _ino: INodeNo, _fh: FileHandle, _datasync: bool, reply: ReplyEmpty) {
        reply.ok();
    }

    fn readdir(&self, _req: &Request, ino: INodeNo, _fh: FileHandle, offset: u64, mut reply: ReplyDirectory) {
        match self.tree().list(ino, offset, |attr, name| reply.add(attr.ino, attr.ino.0, attr.kind, name)) {
            Ok(()) => reply.ok(),
            Err(error) => reply.error(error),
        }
    }

    fn readdirplus(
        &self,
        _req: &Request,
        ino: INodeNo,
        _fh: FileHandle,
        offset: u64,
        mut reply: ReplyDirectoryPlus,
    ) {
        let add = |attr: &FileAttr, name: &OsStr| reply.add(attr.ino.0, name, &CACHE_TTL, attr, GENERATION);
        match self.tree().list(ino, offset, add) {
            Ok(()) => reply.ok(),
            Err(error) => reply.error(error),
        }
    }

    /// Overrides the default, which would stop the kernel from asking again; it keeps asking the MooseNG mount.
    fn getxattr(&self, _req: &Request, _ino: INodeNo, _name: &OsStr, _size: u32, reply: ReplyXattr) {
        reply.error(Errno::NO_XATTR);
    }

    fn listxattr(&self, _req: &Request, _ino: INodeNo, size: u32, reply: ReplyXattr) {
        if size == 0 { reply.size(0) } else { reply.data(&[]) }
    }
}
