//! The requests. Each has the name and the arguments of a method.

use serde::Deserialize;

#[derive(Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Call {
    /// The uid, the gid, the groups and the umask of later calls.
    Credentials(u32, u32, Vec<u32>, u16),
    /// Starts a new view at this directory, with this timeout in milliseconds.
    View(String, Option<u64>),
    /// Cancels the view after this many milliseconds.
    CancelAfter(u64),
    SyncAll,
    Path(String, PathCall),
    /// A call on the file for which an open has returned this number.
    File(u64, FileCall),
}

/// Calls on owners, times, attributes and extended attributes do not follow a last symbolic link.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum PathCall {
    /// The letters of `read`, `write`, `append`, `create`, `truncate` and, for `create_new`, `x`; and the mode.
    Open(String, u16),
    CreateUnnamed(u16),
    /// An `st_mode`.
    CreateNode(u32),
    CreateDirAll,
    Symlink(String),
    ReadLink,
    Canonicalize,
    Copy(String),
    HardLink(String),
    /// The target, and the flags of `renameat2(2)`.
    Rename(String, u8),
    RemoveFile,
    RemoveDir,
    RemoveDirAll,
    ReadDir,
    SyncDir,
    Read,
    Write,
    /// Whether to follow a link.
    Metadata(bool),
    Access(u16),
    SetLen(u64),
    SetMode(u16),
    SetOwner(Option<u32>, Option<u32>),
    /// Nanoseconds since 1970.
    SetTimes(u64, u64),
    Touch,
    SetFlags(u8),
    SetClass(String),
    Xattr(String),
    XattrNames,
    /// The name, and the flags of `setxattr(2)`.
    SetXattr(String, u8),
    RemoveXattr(String),
}

/// In lock calls `true` means exclusive, and a range is a start and an end. An attempt returns whether it got the lock.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum FileCall {
    Read(u64),
    Write,
    SeekFromEnd(i64),
    ReadAt(u64, usize),
    WriteAt(u64),
    SetLen(u64),
    /// The offset, the length and the mode of `fallocate(2)`.
    Allocate(u64, u64, u8),
    NextData(u64),
    NextHole(u64),
    CopyRange(u64, u64, u64, u64),
    HardLink(String),
    Metadata,
    TryClone,
    SyncAll,
    Lock,
    TryLock(bool),
    Unlock,
    TryLockRange(u64, u64, bool),
    UnlockRange(u64, u64),
    ConflictingLock(u64, u64, bool),
    Close,
    Drop,
}
