//! Records administrators' changes in the event log.
//!
//! A change is described before it is proposed, while the state still has the names that it removes. Once it has been
//! applied, its event is proposed, and the reply waits for that.
//!
//! `audit_requests` gives each change its event and actor.
//!
//! - `bursts`: bounds the events of bulk requests.
//! - `relay`: the actions that need no command, on any master or on a chunkserver.

mod bursts;
mod relay;

use mooseng_meta::event::{Event, EventRecord, TEXT_MAX};
use mooseng_meta::{ClusterCommand, Command, MetaState};
use mooseng_types::FormatVersion;

use super::action::{Action, Context};
use crate::group::Group;

pub(super) use self::relay::{AuditState, master_subject};

/// Creates the event of an administrator's request. `audit_requests` adds the actor.
pub(super) fn event(kind: &str, subject: &str, message: &str) -> Event {
    Event::new(kind, subject, message)
}

/// Returns the command that records an event, unless the cluster has no event log yet.
pub(super) fn command(state: &MetaState, event: Event) -> Option<Command> {
    let records = vec![EventRecord { event: Some(event), subject: None }];
    (state.format_version() >= FormatVersion::OPERATIONS)
        .then(|| ClusterCommand::RecordEvents { records }.into())
}

/// Replies to a request that needs no command of its own, once its event is recorded.
pub(super) fn reply_after(root: &Group, event: Event, body: Vec<u8>) -> Action {
    match command(root.state(), event).map(Box::new) {
        Some(command) => {
            Action::Propose { cell: root.cell(), request: None, command, context: Context::Recorded(body) }
        }
        None => Action::Reply(body),
    }
}

/// Cuts a text to what an event can hold.
pub(super) fn cut(text: &str) -> String {
    text.split_at(text.floor_char_boundary(TEXT_MAX)).0.to_owned()
}
