//! Answers queries for the totals of trees.

use std::time::Duration;

use bytes::Bytes;
use mooseng_meta::usage::clamped;
use mooseng_protocol::pb;
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::status::CallError;
use mooseng_types::InodeId;

use super::quotas;
use super::totals::{junctions_below, require_totals};
use crate::group::{Group, Now};
use crate::lease::LeaseTable;
use crate::registry::sessions::Sessions;
use crate::service::action::{Action, respond};
use crate::service::decoding::{decode, rejected};

pub(crate) fn dispatch(
    (leases, sessions): (&mut LeaseTable, &Sessions),
    group: &Group,
    now: Now,
    kind: u16,
    body: Bytes,
) -> Result<Action, CallError> {
    match kind {
        pb::GetUsageRequest::KIND => get(group, now.mono, decode(body)?),
        pb::SetQuotaRequest::KIND => quotas::set(leases, group, now, &decode(body)?),
        pb::ListQuotasRequest::KIND => quotas::list(sessions, group, now, decode(body)?),
        pb::GetQuotasRequest::KIND => quotas::get(sessions, group, now, decode(body)?),
        _ => rejected(format!("unknown request {kind:#x}")),
    }
}

fn get(group: &Group, now: Duration, request: pb::GetUsageRequest) -> Result<Action, CallError> {
    group.must_serve_reads(now)?;
    let state = group.state();
    let inode = InodeId::from_raw(request.inode);
    require_totals(state, "directory totals")?;
    let usage = state.accounts().usage(inode)?;
    respond(&pb::GetUsageReply {
        files: clamped(usage.files),
        directories: clamped(usage.directories),
        others: clamped(usage.others),
        length_bytes: clamped(usage.length),
        allocated_bytes: clamped(usage.allocated),
        stored_bytes: clamped(state.accounts().stored_bytes(&usage)),
        junctions: junctions_below(state, inode),
    })
}
