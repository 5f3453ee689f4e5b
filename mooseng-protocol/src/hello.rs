//! Constructors of the hello messages.

use bytes::Bytes;
use mooseng_types::{ClusterId, FormatVersions};

use crate::{PROTOCOL_VERSION, pb};

/// The cluster id sent by a node that does not know its cluster yet.
const UNKNOWN_CLUSTER: [u8; 16] = [0; 16];

impl pb::Hello {
    /// Creates the connecting node's Hello. `cluster` is `None` if it is not known yet.
    #[must_use]
    pub fn new(role: pb::Role, name: &str, cluster: Option<ClusterId>, versions: FormatVersions) -> Self {
        let cluster = cluster.map_or(UNKNOWN_CLUSTER, ClusterId::bytes);
        Self {
            cluster_id: Bytes::copy_from_slice(&cluster),
            protocol_version: PROTOCOL_VERSION,
            role: role.into(),
            name: name.to_owned(),
            version: String::new(),
            host: String::new(),
            epoch: 0,
            node_id: 0,
            level_lowest: versions.lowest().raw().into(),
            level_highest: versions.highest().raw().into(),
            nonce: Bytes::new(),
            client_id: Bytes::new(),
            region: String::new(),
            wants_index: false,
            cell: 0,
            certificate_request: None,
            policy: None,
            wants_proof: false,
            policy_record: Bytes::new(),
        }
    }
}

impl pb::HelloReply {
    /// Creates the accepting node's reply.
    #[must_use]
    pub fn new(name: &str, cluster: ClusterId, versions: FormatVersions) -> Self {
        Self {
            cluster_id: Bytes::copy_from_slice(&cluster.bytes()),
            protocol_version: PROTOCOL_VERSION,
            name: name.to_owned(),
            level_lowest: versions.lowest().raw().into(),
            level_highest: versions.highest().raw().into(),
            ..Self::default()
        }
    }
}
