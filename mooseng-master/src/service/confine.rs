//! Confines the clients of an export (`docs/design/exports.md`).
//!
//! Every request of such a client passes through [`dispatch`], which refuses the kinds that it does not know. It replaces
//! each inode number that the client may not see by one that does not exist, so that the ordinary handlers cannot
//! disturb or reveal anything outside. The state machine checks changes again when it applies them.
//!
//! `requests` passes each request through the [screen](super::screen), `replies` filters the results of
//! changes, `admin` handles the administrative requests that a mount sends, and `provision` those that only the export's
//! administrator may send.

mod admin;
mod provision;
mod replies;
mod requests;
#[cfg(test)]
mod tests;

use bytes::Bytes;
use mooseng_meta::{ConfineCommand, Confinement};
use mooseng_protocol::principal::Principal;
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::status::CallError;
use mooseng_protocol::{pb, schema};
use mooseng_types::{CellId, ExportId, FormatVersion};

use super::action::{Action, Context, Envelope};
use super::binding::must_host;
use super::decoding::{decode, rejected};
use super::screen::{ConfinedClient, Screen, is_denial};
use super::{Service, dispatch as route};
use crate::group::{Group, Groups, Now};
use crate::registry::sessions::stored_client;

pub(super) use self::replies::confine_reply;

/// A request of a confined client, on its way to the ordinary handlers.
struct ConfinedCall<'a> {
    service: &'a mut Service,
    groups: &'a mut Groups,
    /// Its sender has the client id in the form that the state stores, which includes the export.
    envelope: Envelope<'a>,
    confined: ConfinedClient,
}

/// The result of a screened request.
enum Outcome {
    Done(Action),
    /// The request is dispatched again once this command is applied.
    Prepare(ConfineCommand),
}

impl ConfinedCall<'_> {
    /// Passes the request on with this body.
    fn forward(&mut self, body: impl Into<Bytes>) -> Result<Action, CallError> {
        route::dispatch(self.service, self.groups, self.envelope, body.into())
    }

    /// Returns the group of the connection's cell, if this master hosts it.
    fn hosted(&self) -> Result<&Group, CallError> {
        let Envelope { cell, now, .. } = self.envelope;
        must_host(self.groups, cell, &*self.service.cluster.entropy, now.mono)?;
        Ok(self.groups.of(cell)?)
    }

    /// Returns the group of the connection's cell, if its state is current. An older state could hide an object that the
    /// client has received.
    fn leader(&self) -> Result<&Group, CallError> {
        let group = self.hosted()?;
        group.must_serve_reads(self.envelope.now.mono)?;
        if group.state().format_version() < FormatVersion::SECURITY {
            let message = format!("{} has yet to reach the cluster's format version", self.envelope.cell);
            return Err(CallError::Unavailable { message });
        }
        Ok(group)
    }

    /// Counts a request that named an object outside the export.
    fn count_hidden(&self, screen: &Screen<'_>) {
        if let Some(inode) = screen.hidden.get() {
            let why = format_args!("{inode} is not visible in the export");
            self.service.metrics.rejections().confined(&self.envelope.from, &why);
        }
    }
}

/// Like [`route::dispatch`], for a client of this export.
pub(super) fn dispatch(
    service: &mut Service,
    groups: &mut Groups,
    envelope: Envelope<'_>,
    export: u32,
    body: Bytes,
) -> Result<Action, CallError> {
    let Envelope { from, cell, now, .. } = envelope;
    let export = ExportId::from_raw(export);
    let result = confinement(groups, export, cell, now).and_then(|confinement| {
        let client = from.client.map(|client| stored_client(export, client));
        let from = Principal { client, ..from.clone() };
        let confined = ConfinedClient { confinement, client };
        let envelope = Envelope { from: &from, ..envelope };
        screen(&mut ConfinedCall { service, groups, envelope, confined }, body.clone())
    });
    match result {
        Ok(Outcome::Done(action)) => Ok(action),
        Ok(Outcome::Prepare(command)) => {
            let context = Context::Again(Box::new((from.clone(), body)));
            Ok(Action::Propose { cell, request: None, command: Box::new(command.into()), context })
        }
        Err(error) => {
            let is_denied = matches!(error, CallError::Refused(error) if is_denial(error));
            if is_denied || matches!(error, CallError::Forbidden { .. } | CallError::Rejected { .. }) {
                service.metrics.rejections().confined(from, &error);
            }
            Err(error)
        }
    }
}

/// Returns an export's confinement in a cell, from this master's copy of the root cell.
fn confinement(groups: &Groups, export: ExportId, cell: CellId, now: Now) -> Result<Confinement, CallError> {
    let root = groups.root();
    let id = export.raw();
    if cell != CellId::ROOT && root.state().cell_map().cell(cell).is_none() {
        super::binding::must_exist(groups, cell, now.mono)?;
        let message = format!("{cell} is not in this master's copy of the cell map, which may lag");
        return Err(CallError::Unavailable { message });
    }
    match root.state().access().export_by_id(export) {
        Some(export) => Ok(Confinement::of(export, cell, root.state())),
        None if root.must_serve_reads(now.mono).is_ok() => {
            rejected(format!("export {id} was removed: ask for a new certificate"))
        }
        None => Err(CallError::Unavailable {
            message: format!("export {id} was removed, or this master's copy of the exports lags"),
        }),
    }
}

/// Routes a request to its screen. A kind that is not listed here or in `requests` is refused.
fn screen(call: &mut ConfinedCall<'_>, body: Bytes) -> Result<Outcome, CallError> {
    match call.envelope.header.kind {
        // These name no object and reveal none.
        pb::GetExportRequest::KIND
        | schema::ExchangePathsRequest::KIND
        | pb::ListClassesRequest::KIND
        | pb::AwaitRoundRequest::KIND => call.forward(body).map(Outcome::Done),
        pb::ClusterStatusRequest::KIND => admin::cluster_status(call, body).map(Outcome::Done),
        pb::ListCellsRequest::KIND => admin::list_cells(call, body).map(Outcome::Done),
        schema::ListHistoryRequest::KIND => admin::history(call, decode(body)?).map(Outcome::Done),
        pb::FindDirectoryRequest::KIND => provision::find(call, &decode(body)?).map(Outcome::Done),
        pb::SetQuotaRequest::KIND => provision::set_quota(call, decode(body)?).map(Outcome::Done),
        pb::CreateSnapshotRequest::KIND => provision::create_snapshot(call, decode(body)?).map(Outcome::Done),
        pb::ListSnapshotsRequest::KIND => provision::list_snapshots(call, &decode(body)?).map(Outcome::Done),
        pb::RemoveSnapshotRequest::KIND => {
            provision::remove_snapshot(call, &decode(body)?).map(Outcome::Done)
        }
        pb::OpenSessionRequest::KIND => requests::open_session(call, decode(body)?).map(Outcome::Done),
        pb::FollowerReadRequest::KIND => {
            // This only checks that the cell is hosted. Its result would borrow all of `call`.
            call.hosted()?;
            let group = call.groups.of(call.envelope.cell)?;
            let reads = &mut call.service.cells.state(group.cell()).follower_reads;
            let action =
                reads.read(&call.service.metrics, group, call.envelope, decode(body)?, Some(call.confined));
            action.map(Outcome::Done)
        }
        _ => requests::dispatch(call, body),
    }
}
