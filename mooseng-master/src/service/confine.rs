//! Confines the clients of an export (`docs/design/exports.md`).
//!
//! Every request of such a client passes through [`dispatch`], which refuses the kinds that it does not know. It replaces
//! each inode number that the client may not see by one that does not exist, so that the ordinary handlers cannot
//! disturb or reveal anything outside. The state machine checks changes again when it applies them.
//!
//! `requests` applies each request's `screen`, `queries` does so for follower reads, `replies` filters the results of
//! changes, `admin` handles the administrative requests that a mount sends, and `provision` those that only the export's
//! administrator may send.

mod admin;
mod provision;
mod queries;
mod replies;
mod requests;
mod screen;
#[cfg(test)]
mod tests;

use std::cell::Cell;

use bytes::Bytes;
use mooseng_meta::{ConfineCommand, Confinement, MetaState};
use mooseng_protocol::principal::Principal;
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::status::CallError;
use mooseng_protocol::{pb, schema};
use mooseng_types::{CellId, ExportId, FormatVersion, FsError, SessionId};

use super::Service;
use super::binding::must_host;
use super::dispatch::{self as route, Action, Context, Envelope, decode, rejected};
use crate::group::{Group, Groups, Now};
use crate::registry::sessions::{ClientId, export_of, stored_client};

pub(super) use self::queries::answer_for_follower;
pub(super) use self::replies::confine_reply;
pub(super) use self::screen::{Screen, Screened};

/// A confined client in one cell.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Guest {
    confinement: Confinement,
    /// Its stored id; `None` if it acts for all clients of the export.
    client: Option<ClientId>,
}

impl Guest {
    fn screen<'a>(&self, state: &'a MetaState, named: Option<SessionId>) -> Screen<'a> {
        let session = named.or_else(|| state.session_of(&self.client?));
        // A new leader's copy of the exports may be older than its predecessor's.
        let stored = session.and_then(|session| state.confinement(session));
        let confinement = stored
            .filter(|stored| stored.generation > self.confinement.generation)
            .unwrap_or(self.confinement);
        Screen { state, view: state.view(confinement, session), session, hidden: Cell::new(None) }
    }

    /// Returns the open session that a request names, and refuses another client's.
    fn own_session(&self, state: &MetaState, raw: u64) -> Result<Option<SessionId>, CallError> {
        let session = SessionId::from_raw(raw);
        let is_own = |client: ClientId| {
            export_of(&client) == Some(self.confinement.export) && self.client.is_none_or(|own| own == client)
        };
        match state.client_of(session) {
            Some(client) if is_own(client) => Ok(Some(session)),
            None if raw == 0 || (session.cell() == state.cell() && state.session_has_ended(session)) => {
                Ok(None)
            }
            _ => rejected(format!("session {session} is another client's")),
        }
    }
}

/// A request of a confined client, on its way to the ordinary handlers.
struct GuestCall<'a> {
    service: &'a mut Service,
    groups: &'a mut Groups,
    /// Its sender has the stored client id.
    envelope: Envelope<'a>,
    guest: Guest,
}

/// The result of a screened request.
enum Outcome {
    Done(Action),
    /// The request is dispatched again once this command is applied.
    Prepare(ConfineCommand),
}

impl GuestCall<'_> {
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

/// Whether an error means that the export's options or a permission forbid the request.
fn is_denial(error: FsError) -> bool {
    matches!(error, FsError::AccessDenied | FsError::NotPermitted | FsError::ReadOnly)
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
        let guest = Guest { confinement, client };
        let envelope = Envelope { from: &from, ..envelope };
        screen(&mut GuestCall { service, groups, envelope, guest }, body.clone())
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
    match root.state().export_by_id(export) {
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
fn screen(call: &mut GuestCall<'_>, body: Bytes) -> Result<Outcome, CallError> {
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
            call.hosted()?;
            let group = call.groups.of(call.envelope.cell)?;
            let reads = &mut call.service.cells.state(group.cell()).follower_reads;
            let action =
                reads.read(&call.service.metrics, group, call.envelope, decode(body)?, Some(call.guest));
            action.map(Outcome::Done)
        }
        _ => requests::dispatch(call, body),
    }
}
