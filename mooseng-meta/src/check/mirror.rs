//! Checks the rows that replication rounds leave in a cell. An object may lack a name only while a round is being
//! installed, records are staged only for a source that has a round, and only directories are marked as local-only.

use std::collections::BTreeSet;

use mooseng_types::InodeId;

use super::{Findings, each};
use crate::key;

pub(super) fn check(findings: &mut Findings<'_>) {
    let state = findings.state;
    let sources = state.imports().sources();
    let is_installing = sources.iter().any(|(_, source)| source.is_installing());
    for inode in std::mem::take(&mut findings.unnamed).iter().map(InodeId::from_raw) {
        findings.require(is_installing && findings.exists(inode), || {
            format!("{inode} awaits a name, but it does not exist or no round is being installed")
        });
    }
    let mut staged = BTreeSet::new();
    each(state, key::install::STAGED, |key, _| {
        staged.insert(key::install::source_at(key));
    });
    for cell in staged {
        let has_round = sources.iter().any(|(id, source)| *id == cell && source.round.is_some());
        findings.require(has_round, || format!("records of {cell} are staged, but it has no round"));
    }
    each(state, key::install::LOCAL, |key, _| {
        let inode = key::install::inode_at(key);
        let is_directory = state.tables.inode(inode).is_some_and(|row| row.is_dir());
        findings.require(is_directory, || format!("{inode} is marked as local-only but is not a directory"));
    });
}
