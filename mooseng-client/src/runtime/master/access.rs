//! The requests that change ACLs and inode flags.

use bytes::Bytes;
use mooseng_protocol::pb;
use mooseng_types::{Acl, AclKind, Attributes, FsError, InodeFlags, InodeId};

use super::names::NamespaceRequests;
use crate::pure::cache::AttrReply;
use crate::runtime::messages::names::attr_reply;
use crate::{ClientError, Result};

/// Converts the reply to a request that masters of an earlier release do not know.
fn changed(reply: Result<pb::AttrReply>) -> Result<AttrReply<Attributes>> {
    match reply {
        Ok(reply) => Ok(attr_reply(&reply)?),
        Err(ClientError::Rejected { .. }) => Err(FsError::NotSupported.into()),
        Err(error) => Err(error),
    }
}

impl NamespaceRequests<'_> {
    pub(crate) fn set_acl(
        &self,
        inode: InodeId,
        kind: AclKind,
        acl: Option<&Acl>,
        clear_set_gid: bool,
    ) -> Result<AttrReply<Attributes>> {
        let value = Bytes::from(acl.map(Acl::encode).unwrap_or_default());
        changed(self.masters.mutate("set an ACL", |meta| pb::SetAclRequest {
            meta: Some(meta),
            inode: inode.raw(),
            is_default: kind == AclKind::Default,
            value: value.clone(),
            clear_set_gid,
        }))
    }

    pub(crate) fn set_flags(&self, inode: InodeId, flags: InodeFlags) -> Result<AttrReply<Attributes>> {
        changed(self.masters.mutate("set flags", |meta| pb::SetFlagsRequest {
            meta: Some(meta),
            inode: inode.raw(),
            immutable: flags.has(InodeFlags::IMMUTABLE),
            append_only: flags.has(InodeFlags::APPEND),
        }))
    }
}
