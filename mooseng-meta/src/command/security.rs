//! Commands on the security policy and the nodes' certificates.

use mooseng_types::{CellId, FormatVersion, FsError, TimeNs};

use super::tag;
use crate::codec::{CodecError, Reader, Writer};
use crate::op::security;
use crate::reply::Reply;
use crate::security::{Authority, NodeCertificate, NodeId, SharedKey, TlsMode};
use crate::tables::Tables;

/// A change to the security policy or the recorded certificates. The leader checks that it locks no node out.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SecurityCommand {
    /// Sets the TLS mode.
    SetMode(TlsMode),
    /// Allows or forbids plaintext within a region.
    SetPlaintext {
        /// The region.
        region: String,
        /// Whether its traffic is plaintext.
        is_plaintext: bool,
    },
    /// Revokes a shared key, or accepts it again.
    SetKey {
        /// The key.
        key: SharedKey,
        /// Whether it is refused.
        is_revoked: bool,
    },
    /// Adds an authority that issues from now on.
    AddAuthority {
        /// The authority. Its `since` is assigned when the command is applied.
        authority: Authority,
        /// The [issuer](crate::security::Security::issuer) that it succeeds. The command is refused if that has changed.
        after: u64,
    },
    /// Stops trusting all authorities but the issuing one.
    RetireAuthorities {
        /// The expected [issuer](crate::security::Security::issuer).
        keep: u64,
    },
    /// Records certificates, unless newer ones are known.
    RecordNodes(Vec<NodeCertificate>),
    /// Revokes all certificates of a node.
    RevokeNode(NodeId),
    /// Drops a batch of the records of nodes that are not revoked.
    ExpireNodes {
        /// Only certificates that expired before this time are dropped.
        expired_before: TimeNs,
    },
}

impl SecurityCommand {
    pub(super) fn run(&self, tables: &mut Tables, stamp: TimeNs) -> Result<Reply, FsError> {
        if tables.format_version < FormatVersion::SECURITY || tables.cell != CellId::ROOT {
            return Err(FsError::NotSupported);
        }
        match self {
            Self::SetMode(mode) => security::set_mode(tables, *mode),
            Self::SetPlaintext { region, is_plaintext } => {
                security::set_plaintext(tables, region, *is_plaintext)?
            }
            Self::SetKey { key, is_revoked } => security::set_key(tables, *key, *is_revoked),
            Self::AddAuthority { authority, after } => security::add_authority(tables, authority, *after)?,
            Self::RetireAuthorities { keep } => security::retire_authorities(tables, *keep)?,
            Self::RecordNodes(nodes) => security::record_nodes(tables, stamp, nodes)?,
            Self::RevokeNode(node) => security::revoke_node(tables, *node)?,
            Self::ExpireNodes { expired_before } => security::expire_nodes(tables, *expired_before),
        }
        Ok(Reply::Done)
    }

    /// Returns the size of the variable-length payload in bytes.
    pub(super) fn payload(&self) -> usize {
        match self {
            Self::AddAuthority { authority, .. } => authority.bytes(),
            // The fields of a certificate other than its name count as 80 bytes.
            Self::RecordNodes(nodes) => nodes.iter().map(|node| 80 + node.name.len()).sum(),
            _ => 0,
        }
    }

    pub(super) fn encode(&self, w: &mut Writer) {
        match self {
            Self::SetMode(mode) => {
                w.u8(tag::SET_TLS_MODE);
                w.tls_mode(*mode);
            }
            Self::SetPlaintext { region, is_plaintext } => {
                w.u8(tag::SET_PLAINTEXT);
                w.bytes(region.as_bytes());
                w.u8((*is_plaintext).into());
            }
            Self::SetKey { key, is_revoked } => {
                w.u8(tag::SET_SHARED_KEY);
                w.shared_key(*key);
                w.u8((*is_revoked).into());
            }
            Self::AddAuthority { authority, after } => {
                w.u8(tag::ADD_AUTHORITY);
                w.authority(authority);
                w.var(*after);
            }
            Self::RetireAuthorities { keep } => {
                w.u8(tag::RETIRE_AUTHORITIES);
                w.var(*keep);
            }
            Self::RecordNodes(nodes) => {
                w.u8(tag::RECORD_NODES);
                w.each(nodes, Writer::node_certificate);
            }
            Self::RevokeNode(node) => {
                w.u8(tag::REVOKE_NODE);
                w.raw(node);
            }
            Self::ExpireNodes { expired_before } => {
                w.u8(tag::EXPIRE_NODES);
                w.time(*expired_before);
            }
        }
    }

    /// Decodes the command with one of this family's tags.
    pub(super) fn decode(tag: u8, r: &mut Reader<'_>) -> Result<Self, CodecError> {
        Ok(match tag {
            tag::SET_TLS_MODE => Self::SetMode(r.tls_mode()?),
            tag::SET_PLAINTEXT => Self::SetPlaintext { region: r.text()?, is_plaintext: r.bool()? },
            tag::SET_SHARED_KEY => Self::SetKey { key: r.shared_key()?, is_revoked: r.bool()? },
            tag::ADD_AUTHORITY => Self::AddAuthority { authority: r.authority()?, after: r.var()? },
            tag::RETIRE_AUTHORITIES => Self::RetireAuthorities { keep: r.var()? },
            tag::RECORD_NODES => Self::RecordNodes(r.list(Reader::node_certificate)?),
            tag::REVOKE_NODE => Self::RevokeNode(r.array()?),
            tag::EXPIRE_NODES => Self::ExpireNodes { expired_before: r.time()? },
            _ => return Err(CodecError::Value("command")),
        })
    }
}
