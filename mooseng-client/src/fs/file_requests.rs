//! Relays a [`FileRequest`] to the leader. The masters trust the mount, so the caller's identity is checked here.

use mooseng_types::{FsError, InodeId};

use super::Client;
use crate::file_request::{ERROR, FORBIDDEN, FileRequest, REPLY};
use crate::{ClientError, Result};

impl Client {
    /// Returns the value of the request's attribute. Changes nothing.
    pub(crate) fn ask_about(
        &self,
        inode: InodeId,
        uid: Option<u32>,
        request: &FileRequest,
    ) -> Result<Vec<u8>> {
        match self.relay(inode, uid, request, true) {
            Ok(reply) => Ok([&[REPLY][..], &reply].concat()),
            // The error keeps only the text of a `CallError`.
            Err(ClientError::Rejected { message, .. }) => Ok(match message.strip_prefix("rejected: ") {
                None if message.starts_with("a client must not send") => vec![FORBIDDEN],
                reason => [&[ERROR], reason.unwrap_or(&message).as_bytes()].concat(),
            }),
            Err(error) => Err(error),
        }
    }

    /// Makes the change that a request names.
    pub(crate) fn apply_to(&self, inode: InodeId, uid: Option<u32>, request: &FileRequest) -> Result<()> {
        self.relay(inode, uid, request, false).map(drop)
    }

    fn relay(
        &self,
        inode: InodeId,
        uid: Option<u32>,
        request: &FileRequest,
        dry_run: bool,
    ) -> Result<Vec<u8>> {
        if uid != Some(0) && uid != Some(self.getattr_current(inode)?.0.uid) {
            return Err(FsError::NotPermitted.into());
        }
        self.masters.relay(inode, request, dry_run)
    }
}
