//! What the scan of a disk knows about a copy.

use mooseng_types::ReplicaId;

use crate::store::sidecar::{Header, HeaderFlags};

/// The state of a copy, known without reading its data.
#[derive(Debug)]
pub(in crate::store) struct ScannedCopy {
    pub(in crate::store) replica: ReplicaId,
    pub(in crate::store) flags: HeaderFlags,
    /// The copy may have changed since its sidecar was stored.
    pub(in crate::store) dirty: bool,
    /// The copy is a record in a container.
    pub(in crate::store) packed: bool,
}

impl ScannedCopy {
    /// Takes the state from a sidecar header.
    pub(in crate::store) fn new(header: &Header) -> Self {
        Self { replica: header.part, flags: header.flags(), dirty: header.dirty, packed: false }
    }
}
