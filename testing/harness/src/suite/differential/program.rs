//! The steps of a test program: a system call, and the process and user that make it.

use std::fmt;

use rustix::fs::{Access, FallocateFlags, FlockOperation, IFlags, OFlags, RenameFlags, XattrFlags};

use crate::suite::sparse_file::Whence;

/// A path relative to the program's directory.
pub(super) type Name = &'static str;
/// An index into the open files of a process, or into the saved file handles.
pub(super) type Slot = usize;

pub(super) const SLOTS: usize = 3;
/// The number of processes that run steps. Another one observes, since closing a file would release their locks.
pub(super) const PROCESSES: usize = 2;
pub(super) const OBSERVER: usize = PROCESSES;

/// The names that programs mostly use for files and for directories. They are few, so that calls collide.
pub(super) const FILES: [Name; 8] = ["a", "b", "c", "d/a", "d/b", "e/a", "e/b", "d/e/a"];
pub(super) const DIRECTORIES: [Name; 4] = [".", "d", "e", "d/e"];

/// Root and three users. Each has a group of the same number.
pub(super) const USERS: [u32; 4] = [ROOT, 1001, 1002, 1003];
pub(super) const ROOT: u32 = 0;
/// A supplementary group of the users with odd numbers.
pub(super) const SHARED_GROUP: u32 = 2000;

/// The fraction of a second in the times that programs set.
pub(super) const NANOSECONDS: i64 = 123_456_789;

pub(super) fn groups_of(user: u32) -> &'static [u32] {
    if user % 2 == 1 { &[SHARED_GROUP] } else { &[] }
}

/// Permission bits, shown in octal.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::suite) struct Bits(pub(in crate::suite) u32);

impl fmt::Debug for Bits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "0{:o}", self.0)
    }
}

/// A POSIX ACL with at most one named user and one named group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::suite) struct Acl {
    /// The entries of the owner, the owning group and others.
    pub(super) base: Bits,
    pub(super) user: Option<(u32, u16)>,
    pub(super) group: Option<(u32, u16)>,
    pub(super) mask: Option<u16>,
}

impl Acl {
    /// Returns the value of the extended attribute.
    pub(super) fn encode(&self) -> Vec<u8> {
        let unnamed = |permissions: u16| (u32::MAX, permissions);
        let base = |shift: u32| Some(unnamed((self.base.0 >> shift & 7) as u16));
        let entries = [base(6), self.user, base(3), self.group, self.mask.map(unnamed), base(0)];
        let mut bytes = 2u32.to_le_bytes().to_vec();
        for (position, entry) in entries.into_iter().enumerate() {
            if let Some((id, permissions)) = entry {
                bytes.extend((1u16 << position).to_le_bytes());
                bytes.extend(permissions.to_le_bytes());
                bytes.extend(id.to_le_bytes());
            }
        }
        bytes
    }
}

/// Who owns a record lock: the process, or the open file description.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LockOwner {
    Posix,
    Ofd,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LockType {
    Read,
    Write,
    Unlock,
}

/// The arguments of a record lock. A length of 0 extends it to infinity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::suite) struct RecordLock {
    pub(super) owner: LockOwner,
    pub(super) kind: LockType,
    pub(super) start: i64,
    pub(super) length: i64,
}

/// A call that names a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::suite) enum PathCall {
    /// Creates a file, writes it at once and closes it, which erasure-codes it directly in such a class.
    Fill {
        length: u64,
    },
    /// Opens a file into a slot, closing the slot's previous file. With `O_TMPFILE` the path is a directory.
    Open {
        slot: Slot,
        flags: OFlags,
        mode: Bits,
    },
    Mkdir(Bits),
    /// Creates a socket.
    Mknod(Bits),
    Symlink {
        target: Name,
    },
    Link {
        to: Name,
    },
    Rename {
        to: Name,
        flags: RenameFlags,
    },
    Unlink,
    Rmdir,
    Truncate(u64),
    Chmod(Bits),
    Chown {
        user: Option<u32>,
        group: Option<u32>,
    },
    /// Sets the times to these seconds since the epoch, or to the current time.
    SetTimes(Option<(i64, i64)>),
    SetXattr {
        name: Name,
        length: u64,
        flags: XattrFlags,
    },
    SetAcl {
        name: Name,
        acl: Acl,
    },
    GetXattr(Name),
    RemoveXattr(Name),
    ListXattrs,
    /// Sets the immutable and append-only flags as `chattr` does.
    SetFlags(IFlags),
    Access(Access),
    Stat,
    /// Opens a file, reads its start and closes it.
    Head,
    List,
    SaveHandle(Slot),
}

/// A call on an open file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::suite) enum FileCall {
    Read {
        offset: u64,
        length: u64,
    },
    Write {
        offset: u64,
        length: u64,
        seed: u64,
    },
    Ftruncate(u64),
    Fallocate {
        mode: FallocateFlags,
        offset: u64,
        length: u64,
    },
    Seek {
        whence: Whence,
        offset: u64,
    },
    Copy {
        from: u64,
        target: Slot,
        to: u64,
        length: u64,
    },
    /// Gives the open file a name with `linkat`.
    LinkOpen {
        to: Name,
    },
    Flock(FlockOperation),
    SetLock(RecordLock),
    GetLock(RecordLock),
    Fstat,
    Fsync,
    /// Drops the kernel's pages, so that the next read reaches the file system.
    Evict,
    /// Returns the file's immutable and append-only flags.
    Protection,
    Close,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Call {
    Path(Name, PathCall),
    File(Slot, FileCall),
    Umask(Bits),
    /// Opens a saved file handle, and examines and closes the file.
    OpenHandle(Slot),
    /// Returns the immutable and append-only flags of a path and its directory.
    Protection(Name),
    /// Examines the attributes of the usual names, without opening anything.
    Watch,
    /// Examines everything: names, attributes, flags, extents and content.
    Inspect,
}

impl Call {
    /// Returns the name of the call, without its arguments.
    pub(super) fn name(&self) -> String {
        let text = match self {
            Call::Path(_, call) => format!("{call:?}"),
            Call::File(_, call) => format!("{call:?}"),
            call => format!("{call:?}"),
        };
        text.chars().take_while(char::is_ascii_alphabetic).collect()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Step {
    pub(super) process: usize,
    pub(super) user: u32,
    pub(super) call: Call,
}

impl Step {
    pub(super) fn observer(call: Call) -> Step {
        Step { process: OBSERVER, user: ROOT, call }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "process {}, uid {:4}: ", self.process, self.user)?;
        match self.call {
            Call::Path(path, call) => write!(f, "{path:?} {call:?}"),
            Call::File(slot, call) => write!(f, "slot {slot} {call:?}"),
            call => write!(f, "{call:?}"),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Program {
    pub(super) steps: Vec<Step>,
    /// Whether attributes are compared after every step. That fills caches, so only some programs do it.
    pub(super) is_watched: bool,
}
