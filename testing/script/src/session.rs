//! Executes requests, and keeps their open files.

use std::collections::HashMap;
use std::fs::TryLockError;
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::os::unix::fs::FileExt as _;
use std::time::{Duration, UNIX_EPOCH};

use mooseng_client::filesystem::{
    Allocation, Cancellation, Credentials, File, FileKind, FileSystem, InodeFlags, LockMode, Metadata,
    OpenOptions, RenameMode, XattrMode,
};
use mooseng_env::{Clock as _, SystemClock, Threads};
use serde_json::{Value, json};

use crate::call::{Call, FileCall, PathCall};

pub(crate) struct Session {
    whole: FileSystem,
    view: FileSystem,
    files: HashMap<u64, File>,
    opened: u64,
    timers: Threads,
    /// The data of the next reply.
    pub(crate) output: Vec<u8>,
}

impl Session {
    pub(crate) fn new(whole: FileSystem) -> Self {
        Self {
            view: whole.clone(),
            whole,
            files: HashMap::new(),
            opened: 0,
            timers: Threads::default(),
            output: Vec::new(),
        }
    }

    pub(crate) fn close(self) -> io::Result<()> {
        drop(self.files);
        self.timers.join();
        self.whole.close()
    }

    pub(crate) fn execute(&mut self, call: Call, data: &[u8]) -> io::Result<Value> {
        match call {
            Call::Credentials(uid, gid, groups, umask) => {
                self.view = self
                    .view
                    .with_credentials(Credentials::new(uid, gid).with_groups(groups).with_umask(umask));
            }
            Call::View(root, timeout) => {
                let view = timeout.map_or_else(
                    || self.whole.clone(),
                    |ms| self.whole.with_timeout(Duration::from_millis(ms)),
                );
                self.view = if root == "/" { view } else { view.with_root(root)? };
            }
            Call::CancelAfter(ms) => {
                let cancellation = Cancellation::default();
                self.view = self.view.with_cancellation(&cancellation);
                self.timers.spawn("cancel", move || {
                    SystemClock::default().sleep(Duration::from_millis(ms));
                    cancellation.cancel();
                })?;
            }
            Call::SyncAll => self.view.sync_all()?,
            Call::Path(path, call) => return self.on_path(&path, call, data),
            Call::File(number, call) => return self.on_file(number, call, data),
        }
        Ok(Value::Null)
    }

    fn on_path(&mut self, path: &str, call: PathCall, data: &[u8]) -> io::Result<Value> {
        let (fs, itself) = (self.view.clone(), self.view.no_follow());
        let time = |ns: u64| Some(UNIX_EPOCH + Duration::from_nanos(ns));
        match call {
            PathCall::Open(letters, mode) => {
                let (mut options, has) = (OpenOptions::new(), |letter: char| letters.contains(letter));
                options.read(has('r')).write(has('w')).append(has('a')).truncate(has('t'));
                return Ok(
                    self.add(fs.open_with(path, options.create(has('c')).create_new(has('x')).mode(mode))?)
                );
            }
            PathCall::CreateUnnamed(mode) => return Ok(self.add(fs.create_unnamed(path, mode)?)),
            PathCall::CreateNode(mode) => {
                fs.create_node(path, valid(FileKind::of_mode(mode))?, mode as u16, 0)?
            }
            PathCall::CreateDirAll => fs.create_dir_all(path)?,
            PathCall::Symlink(target) => fs.symlink(target, path)?,
            PathCall::ReadLink => return Ok(json!(fs.read_link(path)?.to_string_lossy())),
            PathCall::Canonicalize => return Ok(json!(fs.canonicalize(path)?.to_string_lossy())),
            PathCall::Copy(to) => return Ok(json!(fs.copy(path, to)?)),
            PathCall::HardLink(to) => fs.hard_link(path, to)?,
            PathCall::Rename(to, flags) => {
                let modes = [RenameMode::Replace, RenameMode::NoReplace, RenameMode::Exchange];
                fs.rename_with(path, to, *valid(modes.get(usize::from(flags)))?)?;
            }
            PathCall::RemoveFile => fs.remove_file(path)?,
            PathCall::RemoveDir => fs.remove_dir(path)?,
            PathCall::RemoveDirAll => fs.remove_dir_all(path)?,
            PathCall::ReadDir => {
                return fs
                    .read_dir(path)?
                    .map(|it| it.map(|it| json!([it.file_name().to_string_lossy(), type_bits(it.kind())])))
                    .collect();
            }
            PathCall::SyncDir => fs.sync_dir(path)?,
            PathCall::Read => self.output = fs.read(path)?,
            PathCall::Write => fs.write(path, data)?,
            PathCall::Metadata(follows) => {
                return Ok(describe(&if follows { fs } else { itself }.metadata(path)?));
            }
            PathCall::Access(wanted) => fs.access(path, wanted)?,
            PathCall::SetLen(length) => fs.set_len(path, length)?,
            PathCall::SetMode(mode) => fs.set_mode(path, mode)?,
            PathCall::SetOwner(uid, gid) => itself.set_owner(path, uid, gid)?,
            PathCall::SetTimes(accessed, modified) => {
                itself.set_times(path, time(accessed), time(modified))?
            }
            PathCall::Touch => itself.touch(path)?,
            PathCall::SetFlags(flags) => fs.set_flags(path, InodeFlags::from_raw(flags))?,
            PathCall::SetClass(class) => fs.set_class(path, &class)?,
            PathCall::Xattr(name) => return Ok(json!(itself.xattr(path, name)?)),
            PathCall::XattrNames => {
                return Ok(itself.xattr_names(path)?.iter().map(|it| it.to_string_lossy()).collect());
            }
            PathCall::SetXattr(name, flags) => {
                let modes = [XattrMode::Any, XattrMode::Create, XattrMode::Replace];
                itself.set_xattr(path, name, data, *valid(modes.get(usize::from(flags)))?)?;
            }
            PathCall::RemoveXattr(name) => itself.remove_xattr(path, name)?,
        }
        Ok(Value::Null)
    }

    fn on_file(&mut self, number: u64, call: FileCall, data: &[u8]) -> io::Result<Value> {
        let file = valid(self.files.get_mut(&number))?;
        file.set_view(&self.view);
        let mode = |is_exclusive: bool| if is_exclusive { LockMode::Exclusive } else { LockMode::Shared };
        match call {
            FileCall::Read(length) => drop(file.take(length).read_to_end(&mut self.output)?),
            FileCall::Write => file.write_all(data)?,
            FileCall::SeekFromEnd(distance) => return Ok(json!(file.seek(SeekFrom::End(distance))?)),
            FileCall::ReadAt(offset, length) => {
                let mut buffer = vec![0; length];
                let count = file.read_at(&mut buffer, offset)?;
                self.output = buffer[..count].to_vec();
            }
            FileCall::WriteAt(offset) if data.is_empty() => drop(file.write_at(data, offset)?),
            FileCall::WriteAt(offset) => file.write_all_at(data, offset)?,
            FileCall::SetLen(length) => file.set_len(length)?,
            FileCall::Allocate(offset, length, bits) => {
                file.allocate(offset, length, valid(allocation(bits))?)?
            }
            FileCall::NextData(offset) => return Ok(json!(file.next_data(offset)?)),
            FileCall::NextHole(offset) => return Ok(json!(file.next_hole(offset)?)),
            FileCall::CopyRange(source, from, to, length) => {
                return Ok(json!(self.files[&number].copy_range(
                    valid(self.files.get(&source))?,
                    from,
                    to,
                    length
                )?));
            }
            FileCall::HardLink(to) => self.view.hard_link(&*file, to)?,
            FileCall::Metadata => return Ok(describe(&file.metadata()?)),
            FileCall::TryClone => {
                let clone = file.try_clone()?;
                return Ok(self.add(clone));
            }
            FileCall::SyncAll => file.sync_all()?,
            FileCall::Lock => file.lock()?,
            FileCall::TryLock(true) => return attempt(file.try_lock()),
            FileCall::TryLock(false) => return attempt(file.try_lock_shared()),
            FileCall::Unlock => file.unlock()?,
            FileCall::TryLockRange(start, end, how) => {
                return attempt(file.try_lock_range(start..end, mode(how)));
            }
            FileCall::UnlockRange(start, end) => file.unlock_range(start..end)?,
            FileCall::ConflictingLock(start, end, how) => {
                let found = file.conflicting_lock(start..end, mode(how))?;
                return Ok(json!(found.map(|it| (
                    it.range.first(),
                    it.range.last(),
                    it.mode == LockMode::Exclusive
                ))));
            }
            FileCall::Close => valid(self.files.remove(&number))?.close()?,
            FileCall::Drop => drop(self.files.remove(&number)),
        }
        Ok(Value::Null)
    }

    fn add(&mut self, file: File) -> Value {
        self.opened += 1;
        self.files.insert(self.opened, file);
        json!(self.opened)
    }
}

fn valid<T>(argument: Option<T>) -> io::Result<T> {
    argument.ok_or_else(|| io::Error::other("the request has an invalid argument"))
}

fn attempt(result: Result<(), TryLockError>) -> io::Result<Value> {
    if let Err(TryLockError::Error(error)) = result { Err(error) } else { Ok(json!(result.is_ok())) }
}

fn allocation(bits: u8) -> Option<Allocation> {
    match bits {
        0 | 1 => Some(Allocation::Allocate { keep_size: bits == 1 }),
        3 => Some(Allocation::PunchHole),
        16 | 17 => Some(Allocation::Zero { keep_size: bits == 17 }),
        _ => None,
    }
}

fn type_bits(kind: FileKind) -> u32 {
    u32::from(kind.raw()) << 12
}

fn describe(it: &Metadata) -> Value {
    json!({
        "inode": it.inode.raw(), "mode": type_bits(it.kind) | u32::from(it.mode), "uid": it.uid, "gid": it.gid,
        "links": it.nlink, "size": it.len(), "blocks": it.blocks(), "device": it.rdev,
        "protection": u32::from(it.flags().restrictions().raw()) << 4,
        "atime": it.atime.raw(), "mtime": it.mtime.raw(), "ctime": it.ctime.raw(), "btime": it.btime.raw(),
    })
}
