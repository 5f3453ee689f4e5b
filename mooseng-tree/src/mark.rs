//! Sets and tests the [`mark`] of files and directories through a mount.
//!
//! The mark is an extended attribute that allows `mfsrmsnapshot` to remove an object. Its value describes the object,
//! so it lapses when that changes.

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

/// Whether an object has its mark, and has not changed since.
pub(crate) fn is_set(path: &Path, stat: &Metadata) -> bool {
    read(path, NAME).is_some_and(|found| found == value(stat.ino(), stat))
}

/// Whether an object was marked, whatever has happened since. Only root sees the mark of a symbolic link or special file.
pub(crate) fn was_set(path: &Path, stat: &Metadata) -> bool {
    let name = if stat.is_file() || stat.is_dir() { NAME } else { mark::SPECIAL_NAME };
    read(path, name).is_some_and(|found| mark::is_for(&found, stat.ino()))
}

/// Returns an extended attribute; `None` if it is missing or unreadable, or longer than any mark.
fn read(path: &Path, name: &str) -> Option<Vec<u8>> {
    let mut found = [0; 128];
    let length = lgetxattr(path, name, &mut found[..]).ok()?;
    Some(found[..length].to_vec())
}
