//! Relays a [`FileRequest`] to the leader. The masters trust the mount, so the caller's identity is checked here.

use mooseng_types::{Accessor, Acl, AclKind, FsError, InodeId, Squash};

use super::Client;
use crate::file_request::{CONFINED, ERROR, FORBIDDEN, FileRequest, REPLY};
use crate::{ClientError, Result};

impl Client {
    /// Returns the value of the request's attribute. Changes nothing.
    pub(crate) fn ask_about(
        &self,
        inode: InodeId,
        (uid, groups): (Option<u32>, impl FnOnce() -> Vec<u32>),
        request: &FileRequest,
    ) -> Result<Vec<u8>> {
        let is_query =
            matches!(request, FileRequest::Chunks { .. } | FileRequest::Servers | FileRequest::Class);
        let is_permitted =
            self.is_owner(inode, uid)? || is_query && self.is_named_reader(inode, uid, groups)?;
        if !is_permitted
            && self.export().is_some_and(|it| it.squash != Squash::None && uid == Some(it.anon_uid))
        {
            return Ok(vec![CONFINED]);
        }
        if !is_permitted {
            return Err(FsError::NotPermitted.into());
        }
        match self.masters.relay(inode, request, true) {
            Ok(reply) => Ok([&[REPLY][..], &reply].concat()),
            Err(ClientError::Refused(FsError::AccessDenied | FsError::NotPermitted | FsError::ReadOnly))
                if self.is_confined() =>
            {
                Ok(vec![CONFINED])
            }
            // The error keeps only the text of a `CallError`.
            Err(ClientError::Rejected { message, .. }) => Ok(match message.strip_prefix("rejected: ") {
                None if message.starts_with("a client must not send") => {
                    vec![if self.is_confined() { CONFINED } else { FORBIDDEN }]
                }
                reason => [&[ERROR], reason.unwrap_or(&message).as_bytes()].concat(),
            }),
            Err(error) => Err(error),
        }
    }

    /// Makes the change that a request names.
    pub(crate) fn apply_to(&self, inode: InodeId, uid: Option<u32>, request: &FileRequest) -> Result<()> {
        if !self.is_owner(inode, uid)? {
            return Err(FsError::NotPermitted.into());
        }
        self.masters.relay(inode, request, false).map(drop)
    }

    fn is_owner(&self, inode: InodeId, uid: Option<u32>) -> Result<bool> {
        Ok(uid == Some(0) || uid == Some(self.getattr_current(inode)?.0.uid))
    }

    /// Whether the object's ACL names the caller, or one of its groups, and lets it read.
    fn is_named_reader(
        &self,
        inode: InodeId,
        uid: Option<u32>,
        groups: impl FnOnce() -> Vec<u32>,
    ) -> Result<bool> {
        let Some(uid) = uid.filter(|_| self.has_acls) else { return Ok(false) };
        let attr = self.current_attr(inode)?;
        Ok(self.acl(&attr, AclKind::Access)?.is_some_and(|acl| {
            let who = Accessor { uid, groups: &groups() };
            acl.names(who) && acl.permits(&attr, who, Acl::READ)
        }))
    }
}
