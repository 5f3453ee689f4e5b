//! Makes the calls of one process through the client library.

use std::cell::Cell;

use rustix::fs::{FileType, FlockOperation, IFlags, OFlags, RenameFlags};
use rustix::io::Errno;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::program::{
    Bits, Call, FileCall, LockOwner, LockType, NANOSECONDS, PathCall, RecordLock, groups_of,
};
use super::system::{At, Stat, System};
use crate::suite::script::Script;
use crate::suite::sparse_file::{Whence, pattern};

/// Replaces a call that the library lacks by the nearest that it has. Returns `false` if there is none.
pub(super) fn adapt(call: &mut Call) -> bool {
    match call {
        Call::OpenHandle(_) | Call::Path(_, PathCall::SaveHandle(_)) | Call::File(_, FileCall::Evict) => {
            return false;
        }
        Call::Path(_, PathCall::Rename { flags, .. }) => flags.remove(RenameFlags::WHITEOUT),
        Call::Path(_, PathCall::Open { flags, .. }) if flags.contains(OFlags::TMPFILE) => {
            *flags = OFlags::TMPFILE | OFlags::RDWR
        }
        Call::Path(_, PathCall::Open { flags, .. }) if !writes(*flags) => {
            flags.remove(OFlags::TRUNC | OFlags::APPEND)
        }
        Call::File(_, FileCall::SetLock(lock) | FileCall::GetLock(lock)) => lock.owner = LockOwner::Ofd,
        _ => {}
    }
    true
}

fn writes(flags: OFlags) -> bool {
    flags.intersects(OFlags::WRONLY | OFlags::RDWR)
}

pub(in crate::suite) struct Library<'a> {
    script: &'a Script,
    umask: Cell<Bits>,
}

/// An open file, or without a number a directory, which the library names by its path.
pub(in crate::suite) struct Opened<'a> {
    script: &'a Script,
    path: String,
    number: Option<u64>,
}

impl Opened<'_> {
    fn call<T: DeserializeOwned>(&self, call: Value) -> Result<T, Errno> {
        self.script.on_file(self.number.ok_or(Errno::ISDIR)?, call)
    }

    fn transfer(&self, call: Value, data: &[u8]) -> Result<Vec<u8>, Errno> {
        self.script.transfer(json!({"file": [self.number.ok_or(Errno::ISDIR)?, call]}), data)
    }

    fn try_lock(&self, call: Value) -> Result<(), Errno> {
        if self.call(call)? { Ok(()) } else { Err(Errno::AGAIN) }
    }
}

impl Drop for Opened<'_> {
    fn drop(&mut self) {
        self.call::<()>(json!("drop")).ok();
    }
}

impl<'a> Library<'a> {
    pub(in crate::suite) fn new(script: &'a Script) -> Self {
        Self { script, umask: Cell::new(Bits(0)) }
    }

    pub(in crate::suite) fn become_user(&self, user: u32) -> Result<(), Errno> {
        self.script.act_as(user, groups_of(user), self.umask.get().0)
    }
}

fn end_of(lock: RecordLock) -> u64 {
    if lock.length == 0 { u64::MAX } else { (lock.start + lock.length) as u64 }
}

impl<'a> System for Library<'a> {
    type File = Opened<'a>;

    fn on_path(&self, path: &str, call: PathCall) -> Result<(), Errno> {
        let (mut data, ns) = (Vec::new(), |seconds: i64| seconds * 1_000_000_000 + NANOSECONDS);
        let call = match call {
            PathCall::Mkdir(bits) => json!({"create_node": libc::S_IFDIR | bits.0}),
            PathCall::Mknod(bits) => json!({"create_node": libc::S_IFSOCK | bits.0}),
            PathCall::Symlink { target } => json!({"symlink": target}),
            PathCall::Link { to } => json!({"hard_link": to}),
            PathCall::Rename { to, flags } => json!({"rename": [to, flags.bits()]}),
            PathCall::Unlink => json!("remove_file"),
            PathCall::Rmdir => json!("remove_dir"),
            PathCall::Truncate(size) => json!({"set_len": size}),
            PathCall::Chmod(bits) => json!({"set_mode": bits.0}),
            PathCall::Chown { user, group } => json!({"set_owner": [user, group]}),
            PathCall::SetTimes(Some((atime, mtime))) => json!({"set_times": [ns(atime), ns(mtime)]}),
            PathCall::SetTimes(None) => json!("touch"),
            PathCall::SetXattr { name, length, flags } => {
                data = pattern(length, length);
                json!({"set_xattr": [name, flags.bits()]})
            }
            PathCall::SetAcl { name, acl } => {
                data = acl.encode();
                json!({"set_xattr": [name, 0]})
            }
            PathCall::RemoveXattr(name) => json!({"remove_xattr": name}),
            PathCall::Access(access) => json!({"access": access.bits()}),
            _ => unreachable!("the executor handles {call:?}"),
        };
        self.script.transfer(json!({"path": [path, call]}), &data).map(drop)
    }

    fn on_file(&self, file: &Self::File, call: FileCall) -> Result<(), Errno> {
        match call {
            FileCall::Ftruncate(size) => file.call(json!({"set_len": size})),
            FileCall::Fallocate { mode, offset, length } => {
                file.call(json!({"allocate": [offset, length, mode.bits()]}))
            }
            FileCall::LinkOpen { to } => file.call(json!({"hard_link": to})),
            FileCall::Flock(FlockOperation::NonBlockingUnlock) => file.call(json!("unlock")),
            FileCall::Flock(how) => {
                file.try_lock(json!({"try_lock": how == FlockOperation::NonBlockingLockExclusive}))
            }
            FileCall::SetLock(lock) if lock.kind == LockType::Unlock => {
                file.call(json!({"unlock_range": [lock.start, end_of(lock)]}))
            }
            FileCall::SetLock(lock) => file.try_lock(
                json!({"try_lock_range": [lock.start, end_of(lock), lock.kind == LockType::Write]}),
            ),
            FileCall::Fsync => file.call(json!("sync_all")),
            _ => unreachable!("the executor handles {call:?}"),
        }
    }

    fn umask(&self, bits: Bits) -> Bits {
        self.umask.replace(bits)
    }

    fn open(&self, path: &str, flags: OFlags, bits: Bits) -> Result<Self::File, Errno> {
        let has = |flag| flags.contains(flag);
        let wishes = [
            !has(OFlags::WRONLY),
            writes(flags),
            has(OFlags::APPEND),
            has(OFlags::CREATE),
            has(OFlags::TRUNC),
            has(OFlags::CREATE | OFlags::EXCL),
        ];
        let letters: String =
            "rwactx".chars().zip(wishes).filter_map(|(it, is_set)| is_set.then_some(it)).collect();
        let number = match flags {
            _ if has(OFlags::TMPFILE) => self.script.on_path(path, json!({"create_unnamed": bits.0}))?,
            // The listing reports any error.
            OFlags::DIRECTORY => None,
            _ => match self.script.on_path(path, json!({"open": [letters, bits.0]})) {
                Err(Errno::ISDIR) if letters == "r" => None,
                opened => opened?,
            },
        };
        Ok(Opened { script: self.script, path: path.to_owned(), number })
    }

    fn close(&self, mut file: Self::File) -> Result<(), Errno> {
        file.number.take().map_or(Ok(()), |number| self.script.on_file(number, json!("close")))
    }

    fn stat(&self, at: &At<'_, Self::File>) -> Result<Stat, Errno> {
        match at {
            At::Path(path) => self.script.on_path(path, json!({"metadata": false})),
            At::Open(Opened { number: None, path, .. }) => {
                self.script.on_path(path, json!({"metadata": true}))
            }
            At::Open(file) => file.call(json!("metadata")),
        }
    }

    fn inode(&self, path: &str) -> Result<u64, Errno> {
        Ok(self.script.on_path::<Stat>(path, json!({"metadata": true}))?.inode)
    }

    fn readlink(&self, path: &str) -> Result<String, Errno> {
        self.script.on_path(path, json!("read_link"))
    }

    fn getxattr(&self, path: &str, name: &str) -> Result<Vec<u8>, Errno> {
        self.script.on_path::<Option<_>>(path, json!({"xattr": name}))?.ok_or(Errno::NODATA)
    }

    fn listxattr(&self, path: &str) -> Result<Vec<String>, Errno> {
        self.script.on_path(path, json!("xattr_names"))
    }

    fn getdents(&self, directory: &Self::File) -> Result<Vec<(String, FileType)>, Errno> {
        let mut entries: Vec<(String, u32)> = self.script.on_path(&directory.path, json!("read_dir"))?;
        entries.extend([".", ".."].map(|name| (name.to_owned(), libc::S_IFDIR)));
        Ok(entries.into_iter().map(|(name, mode)| (name, FileType::from_raw_mode(mode))).collect())
    }

    fn get_flags(&self, file: &Self::File) -> Result<IFlags, Errno> {
        Ok(IFlags::from_bits_retain(self.stat(&At::Open(file))?.protection as u32))
    }

    fn set_flags(&self, file: &Self::File, flags: IFlags) -> Result<(), Errno> {
        self.script.on_path(&file.path, json!({"set_flags": flags.bits() >> 4}))
    }

    fn pread(&self, file: &Self::File, buffer: &mut [u8], offset: u64) -> Result<usize, Errno> {
        let data = file.transfer(json!({"read_at": [offset, buffer.len()]}), &[])?;
        buffer[..data.len()].copy_from_slice(&data);
        Ok(data.len())
    }

    fn pwrite(&self, file: &Self::File, bytes: &[u8], offset: u64) -> Result<usize, Errno> {
        file.transfer(json!({"write_at": offset}), bytes).map(|_| bytes.len())
    }

    fn seek(&self, file: &Self::File, whence: Whence, offset: u64, size: u64) -> Result<u64, Errno> {
        let found: Option<u64> = match whence {
            Whence::Hole => file.call(json!({"next_hole": offset}))?,
            Whence::Data => {
                file.call::<Option<_>>(json!({"next_data": offset}))?.or((offset < size).then_some(size))
            }
        };
        found.ok_or(Errno::NXIO)
    }

    fn copy(
        &self,
        source: &Self::File,
        from: u64,
        target: &Self::File,
        to: u64,
        length: u64,
    ) -> Result<u64, Errno> {
        let mut done = 0;
        loop {
            let count: u64 =
                target.call(json!({"copy_range": [source.number, from + done, to + done, length - done]}))?;
            done += count;
            if count == 0 || done >= length {
                return Ok(done);
            }
        }
    }

    fn get_lock(&self, file: &Self::File, lock: RecordLock) -> Result<Option<libc::flock>, Errno> {
        let found: Option<(i64, i64, bool)> =
            file.call(json!({"conflicting_lock": [lock.start, end_of(lock), lock.kind == LockType::Write]}))?;
        Ok(found.map(|(first, last, is_exclusive)| libc::flock {
            l_type: if is_exclusive { libc::F_WRLCK } else { libc::F_RDLCK } as libc::c_short,
            l_whence: 0,
            l_start: first,
            l_len: last.checked_add(1).map_or(0, |end| end - first),
            l_pid: -1,
        }))
    }
}
