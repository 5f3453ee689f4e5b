//! Executes the steps of one process, and keeps the models of its files current.

use rustix::fs::{FileType, IFlags, OFlags};
use rustix::io::Errno;

use super::facts::{Facts, Field, Value};
use super::kernel;
use super::observe::{Memory, Observer, PROTECTION_FLAGS};
use super::program::{Bits, Call, FileCall, LockType, Name, PathCall, RecordLock, SLOTS, Slot};
use super::system::{At, System};
use crate::suite::sparse_file::pattern;

struct OpenFile<S: System> {
    file: S::File,
    inode: u64,
    appends: bool,
}

/// The open regular files of a process.
pub(super) struct Executor<S: System> {
    slots: [Option<OpenFile<S>>; SLOTS],
}

impl<S: System> Executor<S> {
    pub(super) fn new() -> Self {
        Self { slots: Default::default() }
    }

    pub(super) fn execute(&mut self, system: &S, call: Call, memory: &mut Memory) -> Facts {
        let mut observer = Observer::new(system, memory);
        let result = match call {
            Call::Path(path, call) => self.path_call(path, call, &mut observer).map(|()| 0),
            Call::File(slot, FileCall::Close) => self.replace(system, slot, None).map(|()| 0),
            Call::File(slot, call) => self.file_call(slot, call, &mut observer),
            Call::Umask(bits) => Ok(system.umask(bits).0.into()),
            Call::OpenHandle(slot) => {
                let handle = observer.memory.handles[slot].clone().ok_or(Errno::BADF);
                handle
                    .and_then(|it| system.open_by_handle(it))
                    .and_then(|file| observer.inspect_open(&file))
                    .map(|()| 0)
            }
            Call::Protection(path) => {
                let parent = path.rsplit_once('/').map_or(".", |(parent, _)| parent);
                Ok(kernel::protection(path) | kernel::protection(parent))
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

    fn path_call(&mut self, path: Name, call: PathCall, observer: &mut Observer<'_, S>) -> Result<(), Errno> {
        let system = observer.system;
        match call {
            PathCall::Fill { length } => {
                let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL;
                let open = open(system, path, flags, Bits(0o666), observer.memory)?.ok_or(Errno::ISDIR)?;
                write(
                    system,
                    &open,
                    0,
                    &pattern(path.bytes().map(u64::from).sum(), length),
                    observer.memory,
                )?;
                system.close(open.file)
            }
            PathCall::Open { slot, flags, mode } => {
                self.replace(system, slot, open(system, path, flags, mode, observer.memory)?)
            }
            PathCall::Truncate(size) => {
                system.on_path(path, call)?;
                observer.memory.model(system.inode(path)?).truncate(size);
                Ok(())
            }
            PathCall::SetTimes(_) => {
                system.on_path(path, call)?;
                observer.memory.cached_reads.remove(&system.stat(&At::Path(path))?.inode);
                Ok(())
            }
            PathCall::GetXattr(name) => {
                observer.facts.add(path, Field::Xattrs, Value::Bytes(system.getxattr(path, name)?));
                Ok(())
            }
            PathCall::ListXattrs => observer.xattr_names(path).map(drop),
            PathCall::SetFlags(flags) => set_flags(system, path, flags, observer.memory),
            PathCall::Stat => observer.attributes(&At::Path(path)).map(drop),
            PathCall::Head => head(path, observer),
            PathCall::List => {
                let directory = system.open(path, OFlags::DIRECTORY, Bits(0))?;
                observer.list(path, &directory).map(drop)
            }
            PathCall::SaveHandle(slot) => {
                observer.memory.handles[slot] = Some(system.name_to_handle(&At::Path(path))?);
                Ok(())
            }
            _ => system.on_path(path, call),
        }
    }

    fn file_call(&self, slot: Slot, call: FileCall, observer: &mut Observer<'_, S>) -> Result<u64, Errno> {
        let (system, open) = (observer.system, self.get(slot)?);
        let OpenFile { file, inode, .. } = open;
        if matches!(call, FileCall::Read { .. } | FileCall::Copy { .. }) {
            observer.memory.cached_reads.insert(*inode);
        }
        match call {
            FileCall::Read { offset, length } => {
                observer.facts.add("", Field::Content, Value::Bytes(system.read(file, offset, length)?));
            }
            FileCall::Write { offset, length, seed } => {
                return write(system, open, offset, &pattern(seed, length), observer.memory);
            }
            FileCall::Ftruncate(size) => {
                system.on_file(file, call)?;
                observer.memory.model(*inode).truncate(size);
            }
            FileCall::Fallocate { mode, offset, length } => {
                system.on_file(file, call)?;
                observer.memory.model(*inode).fallocate(mode, offset, length);
            }
            FileCall::Seek { whence, offset } => {
                let model = observer.memory.model(*inode);
                let found = system.seek(file, whence, offset, model.size())?;
                observer.facts.add_bounded("", Field::Offset, found, model.seek_bounds(whence, offset));
            }
            FileCall::Copy { from, target, to, length } => {
                let target = self.get(target)?;
                let copied = system.copy(file, from, &target.file, to, length)?;
                let mut bytes = observer.memory.model(*inode).read(from, copied);
                // A copy that extends its own source goes on into the new hole.
                bytes.resize(copied as usize, 0);
                observer.memory.model(target.inode).write(to, &bytes);
                return Ok(copied);
            }
            FileCall::GetLock(lock) => get_lock(system, file, lock, &mut observer.facts)?,
            FileCall::Fstat => observer.attributes(&At::Open(file)).map(drop)?,
            FileCall::Protection => return Ok(system.stat(&At::Open(file))?.protection),
            _ => system.on_file(file, call)?,
        }
        Ok(0)
    }

    fn get(&self, slot: Slot) -> Result<&OpenFile<S>, Errno> {
        self.slots[slot].as_ref().ok_or(Errno::BADF)
    }

    /// Closes the file in a slot, and puts another there.
    fn replace(&mut self, system: &S, slot: Slot, new: Option<OpenFile<S>>) -> Result<(), Errno> {
        std::mem::replace(&mut self.slots[slot], new).map_or(Ok(()), |old| system.close(old.file))
    }
}

/// Opens a path. Returns the file if it is a regular one.
fn open<S: System>(
    system: &S,
    path: Name,
    flags: OFlags,
    bits: Bits,
    memory: &mut Memory,
) -> Result<Option<OpenFile<S>>, Errno> {
    let file = system.open(path, flags, bits)?;
    let (inode, size, kind) = system.fstat(&file)?;
    // An empty file is new or truncated, or may have got the number of a deleted one.
    if size == 0 {
        memory.model(inode).truncate(0);
    }
    if !flags.intersects(OFlags::WRONLY | OFlags::RDWR) {
        memory.cached_reads.insert(inode);
    }
    let is_regular = kind == FileType::RegularFile;
    Ok(is_regular.then_some(OpenFile { file, inode, appends: flags.contains(OFlags::APPEND) }))
}

fn set_flags(system: &impl System, path: Name, flags: IFlags, memory: &mut Memory) -> Result<(), Errno> {
    let file = system.open(path, OFlags::RDONLY, Bits(0))?;
    memory.cached_reads.insert(system.fstat(&file)?.0);
    let old = system.get_flags(&file)?;
    let new = old.difference(PROTECTION_FLAGS) | flags;
    if new == old { Ok(()) } else { system.set_flags(&file, new) }
}

/// Reads the start of a file. If it has data, a mount with `relatime` must notice that whatever the kernel has cached.
fn head<S: System>(path: Name, observer: &mut Observer<'_, S>) -> Result<(), Errno> {
    let system = observer.system;
    let file = system.open(path, OFlags::RDONLY, Bits(0))?;
    let bytes = system.read(&file, 0, 100)?;
    if bytes.is_empty() {
        observer.memory.cached_reads.insert(system.fstat(&file)?.0);
    }
    observer.facts.add(path, Field::Content, Value::Bytes(bytes));
    Ok(())
}

fn write<S: System>(
    system: &S,
    open: &OpenFile<S>,
    offset: u64,
    bytes: &[u8],
    memory: &mut Memory,
) -> Result<u64, Errno> {
    let count = system.pwrite(&open.file, bytes, offset)?;
    let model = memory.model(open.inode);
    model.write(if open.appends { model.size() } else { offset }, &bytes[..count]);
    Ok(count as u64)
}

/// Records the result of `F_GETLK`, which may name any lock that conflicts. The details are therefore recorded only for
/// a read lock on one byte, with which at most one lock conflicts.
fn get_lock<S: System>(system: &S, file: &S::File, lock: RecordLock, facts: &mut Facts) -> Result<(), Errno> {
    let text = match system.get_lock(file, lock)? {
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
