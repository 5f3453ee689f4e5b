//! Loads the records of the nodes' certificates, which are kept in memory.

use std::collections::BTreeMap;

use super::FormatError;
use crate::codec::v1::row::RowValue as _;
use crate::key;
use crate::overlay::Overlay;
use crate::security::{NodeCertificate, NodeId};

pub(super) fn load_nodes(rows: &Overlay) -> Result<BTreeMap<NodeId, NodeCertificate>, FormatError> {
    let decoded = rows.collect(key::NODES, &[], usize::MAX, |key, value| {
        NodeCertificate::decode(value)
            .map(|row| (row.node, row))
            .map_err(|source| FormatError::Damaged { key: key.escape_ascii().to_string(), source })
    });
    decoded.into_iter().collect()
}
