//! Checks that exactly the inodes with an ACL flag have an ACL row, and that each row is valid.

use std::collections::BTreeSet;

use mooseng_types::{Acl, AclKind, InodeId};

use super::{Findings, each};
use crate::key;

pub(super) fn check(findings: &mut Findings<'_>) {
    let (mut announced, mut misplaced) = (BTreeSet::new(), Vec::new());
    for (&inode, object) in &findings.inodes {
        let kinds = AclKind::ALL.into_iter().filter(|kind| object.flags.has(kind.flag()));
        announced.extend(kinds.map(|kind| key::acl(inode, kind)));
        misplaced.extend((object.flags.has(AclKind::Default.flag()) && !object.is_dir()).then_some(inode));
    }
    for inode in misplaced {
        findings.require(false, || format!("{inode} has a default ACL but is not a directory"));
    }
    let inode = |key: &[u8]| InodeId::from_raw(key::number_at(key, 1));
    each(findings.state, key::ACLS, |key, value| {
        findings.require(announced.remove(key), || format!("{} has an ACL row without its flag", inode(key)));
        let is_valid = matches!(Acl::parse(value), Ok(Some(_)));
        findings.require(is_valid, || format!("{} has a malformed ACL", inode(key)));
    });
    for key in announced {
        findings.require(false, || format!("{} has an ACL flag without its row", inode(&key)));
    }
}
