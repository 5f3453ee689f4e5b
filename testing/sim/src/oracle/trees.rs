//! The snapshots that clients have asked for.

use std::collections::BTreeMap;

use mooseng_protocol::pb;

use super::Model;

#[derive(Debug, Default)]
pub(crate) struct Trees {
    /// By directory and token. The model is absent while the snapshot is being taken or removed.
    pub(crate) snapshots: BTreeMap<(u64, u64), Option<Model>>,
    /// What a client asks the operator to restore from the trash.
    pub(crate) wanted: Option<pb::RestoreTrashRequest>,
    /// The comparisons of snapshots so far.
    pub(crate) compared: u64,
    /// The files that were given the chunks of another.
    pub(crate) cloned: u64,
    /// The changes that a quota has refused.
    pub(crate) refused: u64,
}
