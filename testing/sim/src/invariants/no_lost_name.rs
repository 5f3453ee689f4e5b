//! *Every acknowledged name exists, with its assigned inode, until its removal is acknowledged*, and no other name
//! exists.

use std::collections::BTreeMap;

use crate::oracle::{Model, NodeId};

/// Compares a directory listing with the model.
pub(crate) fn same_entries(found: &BTreeMap<String, u64>, model: &Model, dir: NodeId) -> Option<String> {
    let expected: BTreeMap<_, _> =
        model.entries(dir).into_iter().map(|(name, node)| (name, model.inode(node))).collect();
    (*found != expected).then(|| format!("no_lost_name: listed {found:?}, expected {expected:?}"))
}
