//! Conversions between fuser's types and ours.

use std::time::Duration;

use fuser::{Errno, FileAttr, FileType, Generation, INodeNo, ReplyEntry, StatxAttr, TimeOrNow};
use mooseng_types::{Attributes, FileKind, FileName, FsError, InodeId, SetTime};

use crate::library::posix::Root;
use crate::library::posix::time::{system_time, time_ns};
use crate::{ClientError, Result};

/// The preferred I/O size (`st_blksize`), in bytes.
const IO_SIZE: u32 = 64 << 10;

pub(crate) fn errno(error: &ClientError) -> Errno {
    Errno::from_i32(error.errno())
}

/// Maps a missing SELinux label to "not supported". A kernel with SELinux serves labels itself. Without it, `ls -l`
/// requests each file's label, half of its requests, until it learns that labels are unsupported.
pub(crate) fn unlabelled(name: &[u8], error: ClientError) -> ClientError {
    let is_missing = error.is(FsError::NoAttribute) && name == b"security.selinux";
    if is_missing { FsError::NotSupported.into() } else { error }
}

pub(crate) fn file_name(name: &[u8]) -> Result<FileName> {
    Ok(FileName::parse(name)?)
}

pub(crate) fn file_type(kind: FileKind) -> FileType {
    match kind {
        FileKind::Fifo => FileType::NamedPipe,
        FileKind::CharDevice => FileType::CharDevice,
        FileKind::Directory => FileType::Directory,
        FileKind::BlockDevice => FileType::BlockDevice,
        FileKind::File => FileType::RegularFile,
        FileKind::Symlink => FileType::Symlink,
        FileKind::Socket => FileType::Socket,
    }
}

pub(crate) fn file_kind(kind: FileType) -> FileKind {
    match kind {
        FileType::RegularFile => FileKind::File,
        FileType::Directory => FileKind::Directory,
        FileType::Symlink => FileKind::Symlink,
        FileType::NamedPipe => FileKind::Fifo,
        FileType::Socket => FileKind::Socket,
        FileType::CharDevice => FileKind::CharDevice,
        FileType::BlockDevice => FileKind::BlockDevice,
    }
}

pub(crate) fn file_attr(attr: &Attributes) -> FileAttr {
    FileAttr {
        ino: INodeNo(attr.inode.raw()),
        size: attr.size,
        blocks: attr.blocks(),
        atime: system_time(attr.atime),
        mtime: system_time(attr.mtime),
        ctime: system_time(attr.ctime),
        crtime: system_time(attr.btime),
        kind: file_type(attr.kind),
        perm: attr.mode,
        nlink: attr.nlink,
        uid: attr.uid,
        gid: attr.gid,
        rdev: attr.rdev,
        blksize: IO_SIZE,
        flags: 0,
    }
}

/// Returns the generation for the kernel, which treats an inode whose generation changes as another object. The
/// generation of a cell's root must be known without asking the cell, so it is always 0. That is safe because cell ids
/// are never reused.
pub(crate) fn generation(attr: &Attributes) -> Generation {
    Generation(if is_cell_root(attr.inode) { 0 } else { attr.generation })
}

pub(crate) fn set_time(time: TimeOrNow) -> SetTime {
    match time {
        TimeOrNow::Now => SetTime::Now,
        TimeOrNow::SpecificTime(at) => SetTime::At(time_ns(at)),
    }
}

/// Whether an inode is the root of a cell behind a junction.
pub(crate) fn is_cell_root(inode: InodeId) -> bool {
    inode == inode.cell().root() && inode != InodeId::ROOT
}

/// Adds the birth time to attributes.
pub(crate) fn statx_attr(attr: fuser::FileAttr) -> StatxAttr {
    StatxAttr { btime: Some(attr.crtime), ..attr.into() }
}

/// Replies to a lookup of `.` or `..`. The attributes get no time in the kernel's cache, so they need no kernel lease.
pub(crate) fn reply_handle(
    reply: ReplyEntry,
    root: Root,
    attr: &Attributes,
    converted: FileAttr,
    generation: Generation,
) {
    match attr.inode == root.0 {
        // fuser takes the node id from `ino`. The next `stat` fetches the real number.
        true => reply.entry(&Duration::ZERO, &FileAttr { ino: INodeNo::ROOT, ..converted }, Generation(0)),
        false => reply.entry(&Duration::ZERO, &converted, generation),
    }
}

#[cfg(test)]
mod tests {
    use mooseng_types::TimeNs;

    use super::*;

    #[test]
    fn times_round_trip_around_epoch() {
        for ns in [0, 1, -1, 1_700_000_000_123_456_789, -5_000_000_001] {
            let time = TimeNs::from_raw(ns);
            assert_eq!(time_ns(system_time(time)), time);
        }
    }

    #[test]
    fn only_missing_selinux_label_maps_to_unsupported() {
        let reply = |name: &str, error: FsError| unlabelled(name.as_bytes(), error.into()).errno();
        assert_eq!(reply("security.selinux", FsError::NoAttribute), libc::EOPNOTSUPP);
        assert_eq!(reply("user.selinux", FsError::NoAttribute), libc::ENODATA);
        assert_eq!(reply("security.selinux", FsError::Io), libc::EIO);
    }
}
