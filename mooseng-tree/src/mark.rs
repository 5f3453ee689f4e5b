//! Sets and tests the [`mark`] of files and directories through a mount.

use std::fs::Metadata;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use mooseng_types::snapshot::mark;
pub(crate) use mooseng_types::snapshot::mark::NAME;
use rustix::fs::{XattrFlags, lgetxattr, lsetxattr};

/// Returns the mark for an inode that has the length and the modification time in `stat`.
pub(crate) fn value(inode: u64, stat: &Metadata) -> Vec<u8> {
    mark::value(inode, if stat.is_dir() { 0 } else { stat.len() }, (stat.mtime(), stat.mtime_nsec()))
}

pub(crate) fn set(path: &Path, inode: u64, stat: &Metadata) -> io::Result<()> {
    Ok(lsetxattr(path, NAME, &value(inode, stat), XattrFlags::empty())?)
}

pub(crate) fn is_set(path: &Path, stat: &Metadata) -> bool {
    let mut found = [0; 128];
    lgetxattr(path, NAME, &mut found[..]).is_ok_and(|length| found[..length] == value(stat.ino(), stat))
}
