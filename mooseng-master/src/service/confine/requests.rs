//! Screens the requests that name sessions or objects.

use bytes::Bytes;
use mooseng_meta::{Command, ConfineCommand};
use mooseng_protocol::convert::id16;
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::status::CallError;
use mooseng_protocol::{pb, schema};
use mooseng_types::FsError;
use prost::Message as _;

use super::{ConfinedCall, Outcome};
use crate::registry::sessions::stored_client;
use crate::service::action::Action;
use crate::service::decoding::{decode, rejected};
use crate::service::leases::delegation_conflicts;
use crate::service::screen::{Screened, is_denial};

/// The most sessions of one export in a cell.
const SESSIONS_MAX: usize = 8192;

// `with_requests!` passes the table of all requests to this macro. A row that ends in `as operation` becomes an arm
// that calls the function `operation`; the other rows yield nothing.
macro_rules! screened {
    ($($kind:literal $request:ident $roles:tt => $reply:ident $(as $operation:ident)?,)*) => {
        /// Screens a request and passes it on. One that is neither an operation nor listed here is refused.
        pub(super) fn dispatch(call: &mut ConfinedCall<'_>, body: Bytes) -> Result<Outcome, CallError> {
            match call.envelope.header.kind {
                $($($kind => $operation::<schema::$request>(call, body),)?)*
                pb::ExplainClassRequest::KIND => operation::<pb::ExplainClassRequest>(call, body),
                pb::SetClassRequest::KIND => operation::<pb::SetClassRequest>(call, body),
                pb::GetUsageRequest::KIND => operation::<pb::GetUsageRequest>(call, body),
                pb::GetQuotasRequest::KIND => operation::<schema::GetQuotasRequest>(call, body),
                pb::HoldSnapshotRequest::KIND => operation::<pb::HoldSnapshotRequest>(call, body),
                pb::ListChangesRequest::KIND => operation::<pb::ListChangesRequest>(call, body),
                pb::GetOriginalRequest::KIND => operation::<schema::GetOriginalRequest>(call, body),
                schema::TreeJobRequest::KIND => operation::<schema::TreeJobRequest>(call, body),
                pb::ListChunksRequest::KIND => operation::<pb::ListChunksRequest>(call, body),
                pb::RescueChunkRequest::KIND => operation::<pb::RescueChunkRequest>(call, body),
                kind => Err(CallError::Forbidden { role: call.envelope.from.role, kind }),
            }
        }
    };
}

mooseng_protocol::with_requests!(screened);

/// Screens one request, passes it to the ordinary handler, and filters the outcome.
fn operation<R: Screened>(call: &mut ConfinedCall<'_>, body: Bytes) -> Result<Outcome, CallError> {
    let mut request: R = decode(body)?;
    let state = call.leader()?.state();
    let named = call.confined.own_session(state, request.session())?;
    let screen = call.confined.screen(state, named);
    let confinement = *screen.view.confinement();
    // The state checks changes against the confinement that it stores for the session, so that must be current first.
    if let Some(session) =
        screen.session.filter(|session| state.session_table().confinement(*session) != Some(confinement))
    {
        return Ok(Outcome::Prepare(ConfineCommand::Session { session, confinement }));
    }
    let screened = request.screen(&screen);
    call.count_hidden(&screen);
    screened?;

    let result = call.forward(request.encode_to_vec());
    let state = call.groups.of(call.envelope.cell)?.state();
    let screen = call.confined.screen(state, named);
    match result {
        Ok(Action::Reply(body)) => {
            request.check(&screen)?;
            let mut reply = R::Reply::decode(Bytes::from(body)).map_err(|_| FsError::Io)?;
            Ok(match request.filter(&mut reply, &screen) {
                Some(needed_first) => Outcome::Prepare(needed_first),
                None => Outcome::Done(Action::Reply(reply.encode_to_vec())),
            })
        }
        // The handler's error could reveal what the permission protects, such as whether a name exists. So a
        // denial takes its place.
        Err(CallError::Refused(error)) => Err(request.check(&screen).err().unwrap_or(error).into()),
        // A change that will be denied must not recall a writer's lease first, so it is denied here, without a
        // proposal. There are two exceptions: a repeated change gets its stored reply, and a change cannot be judged
        // while other clients have buffered changes that concern it.
        Ok(Action::Propose { request: Some(id), ref command, .. })
            if matches!(**command, Command::Attr(_) | Command::Content(_))
                && let Err(error) = screen.view.check_command(command)
                && is_denial(error)
                && state.session_table().stored_reply(id.id).is_none()
                && let leases = &mut call.service.cell(state.cell()).leases
                && delegation_conflicts(leases, state, command, Some(id.id.session), call.envelope.now)
                    .is_empty() =>
        {
            Err(error.into())
        }
        other => other.map(Outcome::Done),
    }
}

pub(super) fn open_session(
    call: &mut ConfinedCall<'_>,
    mut request: pb::OpenSessionRequest,
) -> Result<Action, CallError> {
    call.leader()?;
    if request.cell != u32::from(call.envelope.cell.raw()) {
        return rejected(format!(
            "a client of an export must open a session in its connection's {}",
            call.envelope.cell
        ));
    }
    let export = call.confined.confinement.export;
    let client = stored_client(export, id16(&request.client_id, "client_id")?);
    let is_new = call.leader()?.state().session_table().session_of(&client).is_none();
    if is_new && call.service.cell(call.envelope.cell).sessions.count_of(export) >= SESSIONS_MAX {
        return rejected(format!(
            "export {export} has {SESSIONS_MAX} sessions: unmount some clients, or evict their sessions"
        ));
    }
    request.client_id = Bytes::copy_from_slice(&client);
    call.forward(request.encode_to_vec())
}
