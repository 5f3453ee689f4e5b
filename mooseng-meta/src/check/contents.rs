//! Checks what objects have beside their chunks: inline content, link targets and extended attributes.
//!
//! Their tables are `n`, `t` and `x`, in that order.

use mooseng_types::{FileKind, INLINE_MAX, InodeId};

use super::id_set::IdSet;
use super::{Findings, each, inode_of};
use crate::inode::InodeRow;
use crate::key;

/// What the rows show, to be compared with each object.
pub(super) struct Contents {
    /// The objects that have rows of extended attributes.
    with_xattrs: IdSet,
    /// The number of link targets whose symbolic links have not been seen yet.
    targets: u64,
    /// Whether each symbolic link so far has a target of the length that its inode records.
    do_targets_match: bool,
}

impl Contents {
    /// Checks each row against its object.
    pub(super) fn check_rows(findings: &mut Findings<'_>) -> Self {
        let state = findings.state;
        each(state, b"n", |key, value| {
            let inode = inode_of(key);
            let length = value.len() as u64;
            let fits = findings.is_file(inode) && (1..=INLINE_MAX).contains(&length);
            findings.require(fits, || {
                format!("{inode} has {length} bytes of inline content but is not a small file")
            });
            let size = state.tables.inode(inode).map_or(0, |row| row.size);
            findings.require(length <= size, || format!("{inode} has inline content beyond its end"));
            findings.inlined.insert(inode.raw());
        });
        let mut contents = Self { with_xattrs: IdSet::default(), targets: 0, do_targets_match: true };
        each(state, b"t", |_, _| contents.targets += 1);
        each(state, b"x", |key, _| {
            let inode = inode_of(key);
            findings.require(findings.exists(inode), || {
                format!("an extended attribute belongs to {inode}, which does not exist")
            });
            contents.with_xattrs.insert(inode.raw());
        });
        contents
    }

    pub(super) fn check_object(&mut self, findings: &mut Findings<'_>, inode: InodeId, row: &InodeRow) {
        let state = findings.state;
        if row.kind == FileKind::Symlink {
            let length = state.tables.rows.read(&key::target(inode), |target| target.len() as u64);
            self.do_targets_match &= length == Some(row.size);
            if length.is_some() {
                self.targets = self.targets.saturating_sub(1);
            }
        }
        let mut existing = 0;
        let recorded = u64::from(row.xattr_names);
        if self.with_xattrs.contains(inode.raw()) {
            // A key has 9 bytes before the name, and a name counts with its terminating NUL byte.
            each(state, &key::xattrs(inode), |key, _| existing += key.len() as u64 - 8);
        }
        findings.require(existing == recorded, || {
            format!(
                "the names of {inode}'s extended attributes have {existing} bytes, but it records {recorded}"
            )
        });
    }

    pub(super) fn finish(self, findings: &mut Findings<'_>) {
        findings.require(self.do_targets_match && self.targets == 0, || {
            "symbolic links and their targets do not match".to_owned()
        });
    }
}
