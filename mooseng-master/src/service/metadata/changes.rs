//! A decoded change, and the checks before it is proposed.

use mooseng_meta::{Command, MetaState, NameCommand, Request};
use mooseng_protocol::limits::UNACKED_MAX;
use mooseng_protocol::status::CallError;
use mooseng_types::FormatVersion;

use super::call::Call;
use crate::service::action::{Action, ChangeRequest};
use crate::service::decoding::request;
use crate::service::lock_handler;

/// Returns the proposal for a numbered request, if its sender may make it now.
pub(in crate::service) fn propose_change(
    call: &mut Call<'_>,
    ChangeRequest { meta, command, context, remover }: ChangeRequest,
) -> Result<Action, CallError> {
    let request = request(meta.as_ref())?;
    // A session's requests go to its cell, where files of other cells are not found.
    let group = call.groups.of_session(request.id.session)?;
    group.must_take_changes()?;
    // Without this, any client that knows a session's number could act in its name.
    call.may_use(request.id.session)?;
    let cell = group.cell();
    call.cells.state(cell).sessions.touch(request.id.session, call.now.mono);
    must_acknowledge(group.state(), request)?;

    // `remover` is the user for whom the sticky bit must be checked when the change is applied.
    let command = match (command, remover) {
        (Command::Name(change), Some(uid)) if group.state().format_version() >= FormatVersion::RESILIENCE => {
            NameCommand::RemoveAs { uid, change: Box::new(change) }.into()
        }
        (command, _) => command,
    };
    let command = lock_handler::with_delegations(group.state(), request.id.session, command, &context);
    Ok(Action::Propose { cell, request: Some(request), command: Box::new(command), context })
}

/// Fails with a retryable error if a request's number is too far ahead of the replies that its session has
/// acknowledged. If it were proposed, the state would refuse it permanently.
fn must_acknowledge(state: &MetaState, Request { id, acked_below }: Request) -> Result<(), CallError> {
    let acked = state.session_table().acked_below(id.session).unwrap_or(0).max(acked_below);
    if id.seq.saturating_sub(acked) < UNACKED_MAX {
        return Ok(());
    }
    let message = format!("{UNACKED_MAX} replies of the session are unacknowledged");
    Err(CallError::Unavailable { message })
}
