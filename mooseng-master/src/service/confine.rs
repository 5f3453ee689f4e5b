//! Confines the clients of an export (`docs/design/exports.md`).
//!
//! Every request of such a client passes through [`dispatch`], which refuses the kinds that it does not know. It replaces
//! each inode number that the client may not see by one that does not exist, so that the ordinary handlers cannot
//! disturb or reveal anything outside. The state machine checks changes again when it applies them.
//!
//! `requests` screens the namespace requests, `queries` filters the results of reads, `replies` those of changes, and
//! `admin` handles the administrative requests that a mount sends.

mod admin;
mod queries;
mod replies;
mod requests;
#[cfg(test)]
mod tests;

use std::cell::Cell;

use bytes::Bytes;
use mooseng_meta::confinement::nowhere;
use mooseng_meta::{ConfineCommand, Confinement, MetaState, View};
use mooseng_protocol::frame::Header;
use mooseng_protocol::pb;
use mooseng_protocol::principal::Principal;
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::status::CallError;
use mooseng_types::{CellId, ExportId, FormatVersion, FsError, InodeId, SessionId};

pub(super) use self::queries::answer_for_follower;
use super::Service;
use super::dispatch::{self as route, Action, Context, decode, rejected};
use crate::conn::ConnId;
use crate::group::{Group, Groups, Now};
use crate::registry::sessions::{ClientId, export_of, stored_client};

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
        let confinement =
            stored.filter(|it| it.generation > self.confinement.generation).unwrap_or(self.confinement);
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

/// Hides the outside of an export from one request.
struct Screen<'a> {
    state: &'a MetaState,
    view: View<'a>,
    session: Option<SessionId>,
    /// An object that the request named and may not see.
    hidden: Cell<Option<InodeId>>,
}

impl Screen<'_> {
    /// Whether the client may name an inode: it sees the object, or is about to create it.
    fn admits(&self, raw: u64) -> bool {
        let inode = InodeId::from_raw(raw);
        let is_admitted = self.view.sees(inode) || self.view.has_reserved(inode);
        if !is_admitted && self.state.getattr(inode).is_ok() {
            self.hidden.set(Some(inode));
        }
        is_admitted
    }

    /// Replaces an inode number that the client may not name.
    fn mask(&self, raw: &mut u64) {
        if !self.admits(*raw) {
            *raw = nowhere(self.state.cell()).raw();
        }
    }

    /// Like `mask`, for a directory that may be the alias of `lost+found`.
    fn mask_parent(&self, raw: &mut u64) {
        if *raw != InodeId::LOST_AND_FOUND.raw() {
            self.mask(raw);
        }
    }
}

/// A request of a confined client, on its way to the ordinary handlers.
struct Call<'a> {
    service: &'a mut Service,
    groups: &'a mut Groups,
    now: Now,
    /// The sender, with its stored client id.
    from: Principal,
    conn: ConnId,
    header: Header,
    cell: CellId,
    guest: Guest,
}

/// The result of a screened request.
enum Outcome {
    Done(Action),
    /// The request is dispatched again once this command is applied.
    Prepare(ConfineCommand),
}

impl Call<'_> {
    /// Passes the request on with this body.
    fn forward(&mut self, body: impl Into<Bytes>) -> Result<Action, CallError> {
        route::dispatch(self.service, self.groups, self.now, &self.from, self.conn, self.header, body.into())
    }

    /// Returns the group of the connection's cell, if its state is current. An older state could hide an object that the
    /// client has received.
    fn leader(&self) -> Result<&Group, CallError> {
        self.service.must_host(self.groups, self.conn, self.now.mono)?;
        let group = self.groups.of(self.cell)?;
        group.must_serve_reads(self.now.mono)?;
        if group.state().format_version() < FormatVersion::SECURITY {
            let message = format!("{} has yet to reach the cluster's format version", self.cell);
            return Err(CallError::Unavailable { message });
        }
        Ok(group)
    }

    /// Counts a request that named an object outside the export.
    fn count_hidden(&self, screen: &Screen<'_>) {
        if let Some(inode) = screen.hidden.get() {
            let why = format_args!("{inode} is not visible in the export");
            self.service.metrics.rejections().confined(&self.from, &why);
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
    now: Now,
    (from, export): (&Principal, u32),
    (conn, header): (ConnId, Header),
    body: Bytes,
) -> Result<Action, CallError> {
    let (export, cell) = (ExportId::from_raw(export), service.out.cell_of(conn));
    let result = confinement(groups, export, cell, now).and_then(|confinement| {
        let client = from.client.map(|client| stored_client(export, client));
        let (from, guest) = (Principal { client, ..from.clone() }, Guest { confinement, client });
        screen(&mut Call { service, groups, now, from, conn, header, cell, guest }, body.clone())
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
    let (root, id) = (groups.root(), export.raw());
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
fn screen(call: &mut Call<'_>, body: Bytes) -> Result<Outcome, CallError> {
    match call.header.kind {
        // These name no object and reveal none.
        pb::GetExportRequest::KIND
        | pb::StatFsRequest::KIND
        | pb::ListClassesRequest::KIND
        | pb::AwaitRoundRequest::KIND => call.forward(body).map(Outcome::Done),
        pb::ClusterStatusRequest::KIND => admin::cluster_status(call, body).map(Outcome::Done),
        pb::ListCellsRequest::KIND => admin::list_cells(call, body).map(Outcome::Done),
        pb::OpenSessionRequest::KIND => requests::open_session(call, decode(body)?).map(Outcome::Done),
        pb::FollowerReadRequest::KIND => {
            call.service.must_host(call.groups, call.conn, call.now.mono)?;
            let (group, caller) = (call.groups.of(call.cell)?, (call.conn, call.header));
            let action =
                call.service.follower_read(group, call.now.mono, caller, decode(body)?, Some(call.guest));
            action.map(Outcome::Done)
        }
        _ => requests::dispatch(call, body),
    }
}
