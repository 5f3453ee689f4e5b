//! Relays a [`FileRequest`] to the leader. The masters trust the mount, so the caller's identity is checked here.
//!
//! A program makes such a request through a special extended attribute of the file. The first byte of that attribute's
//! value is the outcome: `REPLY`, `ERROR`, `FORBIDDEN` or `CONFINED`.

use std::sync::Arc;

use mooseng_types::permission::{Actor, READ};
use mooseng_types::{Accessor, Acl, AclKind, FsError, InodeId, Squash};

use super::admission::Admission;
use super::attr_reader::AttrReader;
use super::base::Base;
use crate::common::file_request::{CONFINED, ERROR, FORBIDDEN, FileRequest, REPLY};
use crate::runtime::job_offers::{JobOffers, JobUser};
use crate::runtime::master::MasterClient;
use crate::{ClientError, Result};

/// Checks and relays the requests about files.
#[derive(Debug)]
pub(crate) struct FileRequests {
    /// Whether a mount supports ACLs.
    has_acls: bool,
    masters: Arc<MasterClient>,
    admission: Arc<Admission>,
    attrs: Arc<AttrReader>,
    pub(crate) offers: JobOffers,
}

impl FileRequests {
    pub(super) fn new(base: &Base<'_>, attrs: &Arc<AttrReader>) -> Arc<Self> {
        Arc::new(Self {
            has_acls: base.shared.options.acl,
            masters: Arc::clone(&base.services.masters),
            admission: Arc::clone(&base.admission),
            attrs: Arc::clone(attrs),
            offers: JobOffers::default(),
        })
    }

    /// Returns the value of the request's attribute. Changes nothing.
    pub(crate) fn ask_about(
        &self,
        inode: InodeId,
        uid: Option<u32>,
        groups: impl FnOnce() -> Vec<u32>,
        request: &FileRequest,
    ) -> Result<Vec<u8>> {
        let is_permitted = self.is_owner(inode, uid)?
            || match request {
                FileRequest::Chunks { .. } | FileRequest::Servers | FileRequest::Class => {
                    self.is_named_reader(inode, uid, groups)?
                }
                FileRequest::Usage
                | FileRequest::DirectoryQuotas
                | FileRequest::Original
                | FileRequest::Changes { .. } => self.is_reader(inode, uid, groups)?,
                _ => false,
            };
        if !is_permitted {
            let is_squashed = self
                .admission
                .export()
                .is_some_and(|export| export.squash != Squash::None && uid == Some(export.anon_uid));
            return if is_squashed { Ok(vec![CONFINED]) } else { Err(FsError::NotPermitted.into()) };
        }
        self.relay_query(inode, request)
    }

    /// Like `ask_about`, for a caller that is permitted.
    pub(crate) fn relay_query(&self, inode: InodeId, request: &FileRequest) -> Result<Vec<u8>> {
        self.as_value(self.masters.admin().relay(inode, request, true))
    }

    /// Sends the request for a job that a user has offered, and returns the value of its attribute.
    pub(crate) fn relay_job(&self, directory: InodeId, token: u64, user: JobUser) -> Result<Vec<u8>> {
        self.as_value(self.offers.relay(&self.masters, directory, token, user))
    }

    /// Converts the leader's answer to the value of an attribute.
    fn as_value(&self, answer: Result<Vec<u8>>) -> Result<Vec<u8>> {
        match answer {
            Ok(reply) => Ok([&[REPLY][..], &reply].concat()),
            Err(ClientError::Refused(FsError::AccessDenied | FsError::NotPermitted | FsError::ReadOnly))
                if self.admission.is_confined() =>
            {
                Ok(vec![CONFINED])
            }
            // The error keeps only the text of the `CallError`, so that text must tell a request that no client may
            // send from other rejections.
            Err(ClientError::Rejected { message, .. }) => Ok(match message.strip_prefix("rejected: ") {
                None if message.starts_with("a client must not send") => {
                    vec![if self.admission.is_confined() { CONFINED } else { FORBIDDEN }]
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
        self.masters.admin().relay(inode, request, false).map(drop)
    }

    pub(crate) fn class_of(&self, inode: InodeId) -> Result<String> {
        self.masters.admin().class_of(inode)
    }

    /// Whether the caller is root or owns the object.
    fn is_owner(&self, inode: InodeId, uid: Option<u32>) -> Result<bool> {
        Ok(uid == Some(0) || uid == Some(self.attrs.getattr_current(inode)?.0.uid))
    }

    fn is_reader(&self, inode: InodeId, uid: Option<u32>, groups: impl FnOnce() -> Vec<u32>) -> Result<bool> {
        let Some(uid) = uid else { return Ok(false) };
        let attr = self.attrs.current_attr(inode)?;
        let acl = if self.has_acls { self.attrs.acl(&attr, AclKind::Access)? } else { None };
        Ok(Actor::One(Accessor { uid, groups: &groups() }).permits(&attr, acl.as_ref(), READ))
    }

    /// Whether the object's ACL names the caller, or one of its groups, and lets it read.
    fn is_named_reader(
        &self,
        inode: InodeId,
        uid: Option<u32>,
        groups: impl FnOnce() -> Vec<u32>,
    ) -> Result<bool> {
        if !self.has_acls {
            return Ok(false);
        }
        let Some(uid) = uid else { return Ok(false) };
        let attr = self.attrs.current_attr(inode)?;
        Ok(self.attrs.acl(&attr, AclKind::Access)?.is_some_and(|acl| {
            let who = Accessor { uid, groups: &groups() };
            acl.names(who) && acl.permits(&attr, who, Acl::READ)
        }))
    }
}
