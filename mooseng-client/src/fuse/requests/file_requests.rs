//! Passes a [`FileRequest`] on with the identity of its caller.

use mooseng_types::{FsError, InodeId, Squash};

use super::control::is_operator;
use crate::common::file_request::REPLY;
use crate::fuse::serving::caller::{self, Ids};
use crate::library::posix::Privilege;
use crate::runtime::job_offers::JobUser;
use crate::{Client, FileRequest, Result};

fn uid(ids: Ids) -> Result<u32> {
    Ok(ids.uid.ok_or(FsError::NotPermitted)?)
}

/// Root without its capabilities, or with those of another user namespace, is an ordinary user.
fn job_user(ids: Ids) -> Result<JobUser> {
    let uid = uid(ids)?;
    let gid = ids.gid.ok_or(FsError::NotPermitted)?;
    let is_privileged =
        uid == 0 && ids.squash == Squash::None && (ids.privilege() == Privilege::Full || ids.is_hidden());
    Ok(JobUser { uid, gid, groups: ids.groups(), is_privileged })
}

/// Handles `getxattr(2)`.
pub(crate) fn ask(client: &Client, inode: InodeId, ids: Ids, request: &FileRequest) -> Result<Vec<u8>> {
    let requests = &client.file_requests;
    match *request {
        FileRequest::JobSource(token) => {
            requests.offers.name_source(inode, (token, uid(ids)?));
            Ok(vec![REPLY])
        }
        FileRequest::Job(token) => requests.relay_job(inode, token, job_user(ids)?),
        FileRequest::History { .. } if is_operator(ids.unsquashed().uid) => {
            requests.relay_query(inode, request)
        }
        FileRequest::History { .. } => Err(FsError::NotPermitted.into()),
        _ => requests.ask_about(inode, ids.uid, || ids.groups(), request),
    }
}

/// Handles `setxattr(2)`.
pub(crate) fn apply(
    client: &Client,
    inode: InodeId,
    ids: Ids,
    request: &FileRequest,
    value: &[u8],
) -> Result<()> {
    let requests = &client.file_requests;
    match *request {
        FileRequest::Job(token) => requests
            .offers
            .offer(inode, (token, uid(ids)?), value, |name| caller::may_have_mount_below(ids.thread, name)),
        _ => requests.apply_to(inode, ids.uid, request),
    }
}
