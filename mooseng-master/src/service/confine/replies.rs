//! Limits the reply to a confined session's change.
//!
//! A reply is built from the request's context and the state's response. The two need not match: a client can repeat a
//! sequence number with another request, and an object can leave the export in between. So both are checked here.

use mooseng_meta::confinement::nowhere;
use mooseng_meta::{MetaState, Reply, View};
use mooseng_protocol::rpc_metrics::RpcMetrics;
use mooseng_types::{FsError, InodeId, SessionId};

use crate::service::action::Context;
use crate::service::screen::is_denial;

/// Removes the attributes, delegations and tokens that a confined session may not get, and counts a denial.
pub(in crate::service) fn confine_reply(
    metrics: &RpcMetrics,
    state: &MetaState,
    session: Option<SessionId>,
    context: &mut Context,
    response: &mut Reply,
) {
    let Some(session) = session else { return };
    let Some(confinement) = state.session_table().confinement(session) else { return };
    restrict(state, &state.session_table().view(confinement, Some(session)), context, response);
    let last = if let Reply::Batch(responses) = &*response { responses.last() } else { Some(&*response) };
    if let Some(Reply::Refused(error)) = last
        && is_denial(*error)
    {
        let client = format_args!("session {session} of export {}", confinement.export.raw());
        metrics.rejections().confined(&client, error);
    }
}

fn restrict(state: &MetaState, view: &View<'_>, context: &mut Context, response: &mut Reply) {
    let mask = |directory: &mut InodeId| {
        if *directory != InodeId::LOST_AND_FOUND && !view.sees(*directory) {
            *directory = nowhere(state.cell());
        }
    };
    match (context, response) {
        (Context::Batch(contexts), Reply::Batch(responses)) => {
            for (context, response) in contexts.iter_mut().zip(responses) {
                restrict(state, view, context, response);
            }
        }
        (Context::Linked(directory), _) => mask(directory),
        (Context::EntryChange(change), _) => {
            let may_change = |directory: &InodeId| view.check_entries(*directory).is_ok();
            if change.delegate_to.is_some() && !change.directories.iter().all(may_change) {
                change.delegate_to = None;
            }
            change.directories.iter_mut().for_each(mask);
        }
        (Context::Creation(creation), Reply::Attr(attr)) => {
            let is_owner = view.check_owner(attr.inode).is_ok();
            creation.wants_content &= is_owner;
            creation.wants_entries &= is_owner && view.check_entries(creation.parent).is_ok();
            mask(&mut creation.parent);
        }
        // Each reply to a grant or a reservation carries new tokens, even a repeated one, so the permission is checked
        // again.
        (_, response @ Reply::Grant(_)) => {
            if let Reply::Grant(grant) = &*response
                && let Err(error) = view.check_write(grant.attr.inode)
            {
                *response = Reply::Refused(if is_denial(error) { error } else { FsError::NotFound });
            }
        }
        // `Done` is the response to a reservation that got no chunks.
        (_, response @ Reply::Chunks(_)) if view.check_writable().is_err() => *response = Reply::Done,
        _ => {}
    }
}
