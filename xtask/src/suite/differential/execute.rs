//! Makes the system calls of one process, relative to its working directory.

use std::fs::File;
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::os::unix::fs::FileExt as _;

use rustix::fs::{
    self, Advice, AtFlags, CWD, FileType, Gid, IFlags, Mode, OFlags, Timespec, Timestamps, Uid, XattrFlags,
};
use rustix::io::Errno;

use super::facts::{Facts, Field, Value};
use super::observe::{self, Memory, Observer, PROTECTION_FLAGS};
use super::program::{Bits, Call, FileCall, LockType, Name, PathCall, RecordLock, SLOTS, Slot};
use super::syscall::{self, Handle, errno};
use crate::suite::sparse_file::{self, pattern};
use crate::suite::syscall::close;

struct OpenFile {
    file: File,
    inode: u64,
    appends: bool,
}

/// The open regular files of a process.
#[derive(Default)]
pub(super) struct Executor {
    slots: [Option<OpenFile>; SLOTS],
}

impl Executor {
    pub(super) fn execute(&mut self, call: Call, memory: &mut Memory) -> Facts {
        let mut observer = Observer::new(memory);
        let result = match call {
            Call::Path(path, call) => self.path_call(path, call, &mut observer).map(|()| 0),
            Call::File(slot, FileCall::Close) => self.replace(slot, None).map(|()| 0),
            Call::File(slot, call) => self.file_call(slot, call, &mut observer),
            Call::Umask(bits) => Ok(rustix::process::umask(mode(bits)).bits().into()),
            Call::OpenHandle(slot) => {
                let handle = observer.memory.handles[slot].clone().ok_or(Errno::BADF);
                handle.and_then(Handle::open).and_then(|file| observer.inspect_open(&file)).map(|()| 0)
            }
            Call::Protection(path) => {
                let parent = path.rsplit_once('/').map_or(".", |(parent, _)| parent);
                Ok(observe::protection(CWD, path) | observe::protection(CWD, parent))
            }
            Call::Watch => {
                observer.watch();
                Ok(0)
            }
            Call::Inspect => observer.inspect(".").map(|()| 0),
        };
        observer.facts.add("", Field::Result, result.map_or_else(Value::Error, Value::Number));
        observer.facts
    }

    fn path_call(&mut self, path: Name, call: PathCall, observer: &mut Observer<'_>) -> Result<(), Errno> {
        match call {
            PathCall::Fill { length } => {
                let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL;
                let open = open(path, flags, Bits(0o666), observer.memory)?.ok_or(Errno::ISDIR)?;
                write(&open, 0, &pattern(path.bytes().map(u64::from).sum(), length), observer.memory)?;
                close(open.file).map_err(errno)
            }
            PathCall::Open { slot, flags, mode } => {
                self.replace(slot, open(path, flags, mode, observer.memory)?)
            }
            PathCall::Mkdir(bits) => fs::mkdir(path, mode(bits)),
            PathCall::Mknod(bits) => fs::mknodat(CWD, path, FileType::Socket, mode(bits), 0),
            PathCall::Symlink { target } => fs::symlink(target, path),
            PathCall::Link { to } => fs::link(path, to),
            PathCall::Rename { to, flags } => fs::renameat_with(CWD, path, CWD, to, flags),
            PathCall::Unlink => fs::unlink(path),
            PathCall::Rmdir => fs::rmdir(path),
            PathCall::Truncate(size) => {
                syscall::truncate(path, size)?;
                observer.memory.model(fs::stat(path)?.st_ino).truncate(size);
                Ok(())
            }
            PathCall::Chmod(bits) => fs::chmod(path, mode(bits)),
            PathCall::Chown { user, group } => {
                let (user, group) = (user.map(Uid::from_raw), group.map(Gid::from_raw));
                fs::chownat(CWD, path, user, group, AtFlags::SYMLINK_NOFOLLOW)
            }
            PathCall::SetTimes(times) => {
                fs::utimensat(CWD, path, &timestamps(times), AtFlags::SYMLINK_NOFOLLOW)?;
                observer.memory.cached_reads.remove(&fs::lstat(path)?.st_ino);
                Ok(())
            }
            PathCall::SetXattr { name, length, flags } => {
                fs::lsetxattr(path, name, &pattern(length, length), flags)
            }
            PathCall::SetAcl { name, acl } => fs::lsetxattr(path, name, &acl.encode(), XattrFlags::empty()),
            PathCall::GetXattr(name) => {
                observer.facts.add(path, Field::Xattrs, Value::Bytes(observe::get_xattr(path, name)?));
                Ok(())
            }
            PathCall::RemoveXattr(name) => fs::lremovexattr(path, name),
            PathCall::ListXattrs => observer.xattr_names(path).map(drop),
            PathCall::SetFlags(flags) => set_flags(path, flags, observer.memory),
            PathCall::Access(access) => fs::accessat(CWD, path, access, AtFlags::EACCESS),
            PathCall::Stat => observer.attributes(CWD, path).map(drop),
            PathCall::Head => head(path, observer),
            PathCall::List => {
                let directory = fs::open(path, OFlags::RDONLY | OFlags::DIRECTORY, Mode::empty())?;
                observer.list(path, &directory.into()).map(drop)
            }
            PathCall::SaveHandle(slot) => {
                observer.memory.handles[slot] = Some(Handle::of(CWD, path)?);
                Ok(())
            }
        }
    }

    fn file_call(&self, slot: Slot, call: FileCall, observer: &mut Observer<'_>) -> Result<u64, Errno> {
        let open = self.get(slot)?;
        let OpenFile { file, inode, .. } = open;
        if matches!(call, FileCall::Read { .. } | FileCall::Copy { .. }) {
            observer.memory.cached_reads.insert(*inode);
        }
        match call {
            FileCall::Read { offset, length } => {
                observer.facts.add("", Field::Content, Value::Bytes(observe::read(file, offset, length)?));
            }
            FileCall::Write { offset, length, seed } => {
                return write(open, offset, &pattern(seed, length), observer.memory);
            }
            FileCall::Ftruncate(size) => {
                fs::ftruncate(file, size)?;
                observer.memory.model(*inode).truncate(size);
            }
            FileCall::Fallocate { mode, offset, length } => {
                fs::fallocate(file, mode, offset, length)?;
                observer.memory.model(*inode).fallocate(mode, offset, length);
            }
            FileCall::Seek { whence, offset } => {
                let model = observer.memory.model(*inode);
                let found = sparse_file::seek(file, whence, offset, model.size())?;
                observer.facts.add_bounded("", Field::Offset, found, model.seek_bounds(whence, offset));
            }
            FileCall::Copy { from, target, to, length } => {
                let target = self.get(target)?;
                let copied = sparse_file::copy(file, from, &target.file, to, length)?;
                let mut bytes = observer.memory.model(*inode).read(from, copied);
                // A copy that extends its own source goes on into the new hole.
                bytes.resize(copied as usize, 0);
                observer.memory.model(target.inode).write(to, &bytes);
                return Ok(copied);
            }
            FileCall::LinkOpen { to } => {
                let path = format!("/proc/thread-self/fd/{}", file.as_raw_fd());
                fs::linkat(CWD, path, CWD, to, AtFlags::SYMLINK_FOLLOW)?;
            }
            FileCall::Flock(operation) => fs::flock(file, operation)?,
            FileCall::SetLock(lock) => syscall::set_lock(file, lock)?,
            FileCall::GetLock(lock) => get_lock(file, lock, &mut observer.facts)?,
            FileCall::Fstat => observer.attributes(file.as_fd(), "").map(drop)?,
            FileCall::Fsync => fs::fsync(file)?,
            FileCall::Evict => fs::fadvise(file, 0, None, Advice::DontNeed)?,
            FileCall::Protection => return Ok(observe::protection(file.as_fd(), "")),
            FileCall::Close => {}
        }
        Ok(0)
    }

    fn get(&self, slot: Slot) -> Result<&OpenFile, Errno> {
        self.slots[slot].as_ref().ok_or(Errno::BADF)
    }

    /// Closes the file in a slot, and puts another there.
    fn replace(&mut self, slot: Slot, new: Option<OpenFile>) -> Result<(), Errno> {
        std::mem::replace(&mut self.slots[slot], new).map_or(Ok(()), |old| close(old.file).map_err(errno))
    }
}

/// Opens a path. Returns the file if it is a regular one.
fn open(path: Name, flags: OFlags, bits: Bits, memory: &mut Memory) -> Result<Option<OpenFile>, Errno> {
    let file = File::from(fs::open(path, flags, mode(bits))?);
    let found = fs::fstat(&file)?;
    // An empty file is new or truncated, or may have got the number of a deleted one.
    if found.st_size == 0 {
        memory.model(found.st_ino).truncate(0);
    }
    if !flags.intersects(OFlags::WRONLY | OFlags::RDWR) {
        memory.cached_reads.insert(found.st_ino);
    }
    let is_regular = FileType::from_raw_mode(found.st_mode) == FileType::RegularFile;
    Ok(is_regular.then_some(OpenFile { file, inode: found.st_ino, appends: flags.contains(OFlags::APPEND) }))
}

fn set_flags(path: Name, flags: IFlags, memory: &mut Memory) -> Result<(), Errno> {
    let file = fs::open(path, OFlags::RDONLY, Mode::empty())?;
    memory.cached_reads.insert(fs::fstat(&file)?.st_ino);
    let old = fs::ioctl_getflags(&file)?;
    let new = old.difference(PROTECTION_FLAGS) | flags;
    if new == old { Ok(()) } else { fs::ioctl_setflags(&file, new) }
}

/// Reads the start of a file. If it has data, a mount with `relatime` must notice that whatever the kernel has cached.
fn head(path: Name, observer: &mut Observer<'_>) -> Result<(), Errno> {
    let file = File::from(fs::open(path, OFlags::RDONLY, Mode::empty())?);
    let bytes = observe::read(&file, 0, 100)?;
    if bytes.is_empty() {
        observer.memory.cached_reads.insert(fs::fstat(&file)?.st_ino);
    }
    observer.facts.add(path, Field::Content, Value::Bytes(bytes));
    Ok(())
}

fn write(open: &OpenFile, offset: u64, bytes: &[u8], memory: &mut Memory) -> Result<u64, Errno> {
    let count = open.file.write_at(bytes, offset).map_err(errno)?;
    let model = memory.model(open.inode);
    model.write(if open.appends { model.size() } else { offset }, &bytes[..count]);
    Ok(count as u64)
}

/// Records the result of `F_GETLK`, which may name any lock that conflicts. The details are therefore recorded only for
/// a read lock on one byte, with which at most one lock conflicts.
fn get_lock(file: &File, lock: RecordLock, facts: &mut Facts) -> Result<(), Errno> {
    let text = match syscall::get_lock(file, lock)? {
        None => "no conflict".to_owned(),
        Some(found) if (lock.kind, lock.length) == (LockType::Read, 1) => {
            facts.add("", Field::LockPid, Value::Text(found.l_pid.to_string()));
            format!("type {}, start {}, length {}", found.l_type, found.l_start, found.l_len)
        }
        Some(_) => "a conflict".to_owned(),
    };
    facts.add("", Field::Lock, Value::Text(text));
    Ok(())
}

fn mode(bits: Bits) -> Mode {
    Mode::from_bits_retain(bits.0)
}

fn timestamps(times: Option<(i64, i64)>) -> Timestamps {
    let now = Timespec { tv_sec: 0, tv_nsec: fs::UTIME_NOW };
    let at = |tv_sec| Timespec { tv_sec, tv_nsec: 123_456_789 };
    let (last_access, last_modification) = times.map_or((now, now), |(atime, mtime)| (at(atime), at(mtime)));
    Timestamps { last_access, last_modification }
}
