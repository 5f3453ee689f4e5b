//! The requests for unnamed files, whiteouts, access times, parents and rounds.

use mooseng_protocol::pb;
use mooseng_types::{Attributes, FileName, FsError, InodeId};

use super::names::NamespaceRequests;
use crate::common::types::{Caller, NewNode, RenameMode};
use crate::pure::cache::{AttrReply, PostOpAttrs};
use crate::pure::writeback::access_times::Access;
use crate::runtime::messages::names::{attr_reply, rename};
use crate::{ClientError, Result};

/// Converts the rejection by masters of an earlier release, which do not know these requests, to `NotSupported`. A
/// cluster below format version 16 refuses the changes.
pub(super) fn supported<T>(reply: Result<T>) -> Result<T> {
    reply.map_err(|error| match error {
        ClientError::Rejected { .. } => FsError::NotSupported.into(),
        error => error,
    })
}

impl NamespaceRequests<'_> {
    pub(crate) fn create_unnamed(
        &self,
        parent: InodeId,
        node: &NewNode,
        umasked: u16,
        linkable: bool,
        open_number: u64,
    ) -> Result<AttrReply<Attributes>> {
        let reply = self.masters.mutate("create an unnamed file", |meta| {
            mooseng_protocol::schema::CreateUnnamedRequest {
                meta: Some(meta),
                parent: parent.raw(),
                mode: node.mode.into(),
                umasked: umasked.into(),
                uid: node.caller.uid,
                gid: node.caller.gid,
                linkable,
                open_number,
                prepaid: node.rdev == mooseng_types::quota::PREPAID,
            }
        });
        Ok(attr_reply(&supported(reply)?)?)
    }

    /// Renames an entry, and leaves a whiteout that belongs to `owner`.
    pub(crate) fn whiteout(
        &self,
        from: (InodeId, &FileName),
        to: (InodeId, &FileName),
        mode: RenameMode,
        owner: Caller,
        remover: Option<u32>,
    ) -> Result<Option<PostOpAttrs<Attributes>>> {
        let [from, to] = [from, to].map(|(directory, name)| (directory, name.clone()));
        let reply = self.masters.mutate("rename", |meta| pb::WhiteoutRequest {
            meta: Some(meta),
            rename: Some(pb::RenameRequest { remover, ..rename(None, &from, &to, mode, false) }),
            uid: owner.uid,
            gid: owner.gid,
        });
        // `renameat2(2)` reports an unsupported flag as invalid.
        let invalid = |error: ClientError| {
            if error.is(FsError::NotSupported) { FsError::Invalid.into() } else { error }
        };
        self.post_op_attrs(supported(reply).map_err(invalid)?)
    }

    pub(crate) fn set_access_times(&self, accesses: &[(InodeId, Access)]) -> Result<()> {
        let to_wire = |(inode, access): &(InodeId, Access)| pb::AccessTime {
            inode: inode.raw(),
            previous_ns: access.previous.raw(),
            atime_ns: access.atime.raw(),
        };
        let request = |meta| pb::SetAccessTimesRequest {
            meta: Some(meta),
            accesses: accesses.iter().map(to_wire).collect(),
        };
        supported(self.masters.mutate("set access times", request)).map(drop)
    }

    /// Returns the directory of an object's only name, if the masters record it.
    pub(crate) fn get_parent(&self, inode: InodeId) -> Result<Option<InodeId>> {
        let request = |session| pb::GetParentRequest { session, inode: inode.raw() };
        match supported(self.masters.query("get the parent", request)) {
            Err(error) if error.is(FsError::NotSupported) => Ok(None),
            reply => Ok(reply?.parent.map(InodeId::from_raw)),
        }
    }
}
