//! The mark of the objects that `mfsrmsnapshot` may remove.
//!
//! Its value describes the object, so it lapses with a change of the content, and does not hold for a copy.

use crate::FileKind;

/// The extended attribute of files and directories.
pub const NAME: &str = "user.mooseng.snapshot";
/// That of the other types, which cannot have one in `user`.
pub const SPECIAL_NAME: &str = "trusted.mooseng.snapshot";

/// Returns the extended attribute for objects of a type.
#[must_use]
pub fn name(kind: FileKind) -> &'static str {
    if matches!(kind, FileKind::File | FileKind::Directory) { NAME } else { SPECIAL_NAME }
}

/// Returns the mark for an inode with this modification time. Only a file has a length.
#[must_use]
pub fn value(inode: u64, length: u64, (seconds, nanoseconds): (i64, i64)) -> Vec<u8> {
    format!("{inode} {length} {seconds}.{nanoseconds:09}").into()
}

/// Whether a mark was made for this inode.
#[must_use]
pub fn is_for(value: &[u8], inode: u64) -> bool {
    value.starts_with(format!("{inode} ").as_bytes())
}
