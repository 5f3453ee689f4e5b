//! The mark of the files and directories that `mfsrmsnapshot` may remove.
//!
//! Its value describes the object, so it lapses with a change of the content, and does not hold for a copy.

use std::fs::Metadata;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use rustix::fs::{XattrFlags, lgetxattr, lsetxattr};

pub(crate) const NAME: &str = "user.mooseng.snapshot";

/// Returns the mark for an inode that has the length and the modification time in `stat`.
pub(crate) fn value(inode: u64, stat: &Metadata) -> Vec<u8> {
    format!(
        "{inode} {} {}.{:09}",
        if stat.is_dir() { 0 } else { stat.len() },
        stat.mtime(),
        stat.mtime_nsec()
    )
    .into()
}

pub(crate) fn set(path: &Path, inode: u64, stat: &Metadata) -> io::Result<()> {
    Ok(lsetxattr(path, NAME, &value(inode, stat), XattrFlags::empty())?)
}

pub(crate) fn is_set(path: &Path, stat: &Metadata) -> bool {
    let mut found = [0; 128];
    lgetxattr(path, NAME, &mut found[..]).is_ok_and(|length| found[..length] == value(stat.ino(), stat))
}
