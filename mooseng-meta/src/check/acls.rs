//! Checks that exactly the inodes with an ACL flag have an ACL row, and that each row is valid.

use mooseng_types::{Acl, AclKind, InodeId};

use super::{Findings, each, inode_of};
use crate::inode::InodeRow;
use crate::key;

/// Returns the keys of the ACLs that an object's flags announce.
fn announced(inode: InodeId, row: &InodeRow) -> impl Iterator<Item = [u8; 10]> {
    AclKind::ALL.into_iter().filter(|kind| row.flags.has(kind.flag())).map(move |kind| key::acl(inode, kind))
}

pub(super) fn check_object(findings: &mut Findings<'_>, inode: InodeId, row: &InodeRow) {
    findings.require(row.is_dir() || !row.flags.has(AclKind::Default.flag()), || {
        format!("{inode} has a default ACL but is not a directory")
    });
    for key in announced(inode, row) {
        let exists = findings.state.tables.rows.contains(&key);
        findings.require(exists, || format!("{inode} has an ACL flag without its row"));
    }
}

pub(super) fn check(findings: &mut Findings<'_>) {
    each(findings.state, key::ACLS, |key, value| {
        let inode = inode_of(key);
        let row = findings.state.tables.inode(inode);
        let is_announced = row.is_some_and(|row| announced(inode, &row).any(|announced| announced == key));
        findings.require(is_announced, || format!("{inode} has an ACL row without its flag"));
        let is_valid = matches!(Acl::parse(value), Ok(Some(_)));
        findings.require(is_valid, || format!("{inode} has a malformed ACL"));
    });
}
