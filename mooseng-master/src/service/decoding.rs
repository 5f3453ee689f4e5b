//! Decodes the bodies and ids of requests, and refuses those that are invalid.

use bytes::Bytes;
use mooseng_meta::{MetaState, Request};
use mooseng_protocol::convert::{BadMessage, request_id};
use mooseng_protocol::pb;
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::status::CallError;
use mooseng_types::{FormatVersion, InodeId, SessionId};

/// Decodes a body.
pub(crate) fn decode<R: Rpc>(body: Bytes) -> Result<R, CallError> {
    R::decode(body).map_err(|error| CallError::Rejected { message: format!("{}: {error}", R::NAME) })
}

/// Refuses a length above its limit.
pub(super) fn at_most(length: usize, limit: usize, field: &'static str) -> Result<(), BadMessage> {
    if length <= limit { Ok(()) } else { Err(BadMessage { field }) }
}

pub(super) fn rejected<T>(message: String) -> Result<T, CallError> {
    Err(CallError::Rejected { message })
}

/// Refuses a feature that needs a higher format version; the error explains how to upgrade.
pub(super) fn require_version(state: &MetaState, needed: FormatVersion, what: &str) -> Result<(), CallError> {
    let level = state.format_version();
    if level >= needed {
        return Ok(());
    }
    rejected(format!(
        "the cluster is at format version {level}, {what} need format version {needed}: mooseng cluster upgrade"
    ))
}

/// Converts the request's identity to the form that the state uses.
pub(super) fn request(meta: Option<&pb::RequestMeta>) -> Result<Request, BadMessage> {
    let (id, acked_below) = request_id(meta)?;
    Ok(Request { id, acked_below })
}

pub(crate) fn inode(raw: u64) -> InodeId {
    InodeId::from_raw(raw)
}

pub(crate) fn session(raw: u64) -> SessionId {
    SessionId::from_raw(raw)
}

pub(crate) fn session_of(meta: Option<pb::RequestMeta>) -> SessionId {
    session(meta.map_or(0, |meta| meta.session))
}
