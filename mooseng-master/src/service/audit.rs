//! Records administrators' changes in the event log.
//!
//! A change is described before it is proposed, while the state still has the names that it removes. Once it has been
//! applied, its event is proposed, and the reply waits for that.

use mooseng_meta::event::{Event, EventRecord};
use mooseng_meta::{
    ClassCommand, ClusterCommand, Command, MetaState, RegionCommand, ServerMode, TokenCommand, TrashCommand,
};
use mooseng_protocol::principal::{Principal, Role};
use mooseng_types::{FormatVersion, ServerId};

use super::dispatch::{Action, Context};
use crate::group::Group;
use crate::multiregion::region_manager::layout;

/// Adds the event that describes a requested command to its context, if the command deserves one.
pub(super) fn audited(from: &Principal, state: &MetaState, command: &Command, context: Context) -> Context {
    let described = if from.role == Role::Admin { describe(state, command) } else { None };
    match described {
        Some((subject, message)) => Context::Audited(Box::new((event("admin", &subject, &message), context))),
        None => context,
    }
}

/// Creates the event of an administrator's request.
pub(super) fn event(kind: &str, subject: &str, message: &str) -> Event {
    Event { actor: Role::Admin.name().into(), ..Event::new(kind, subject, message) }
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

/// Returns the subject and the message. Changes to single files have none, because they would flood the log.
fn describe(state: &MetaState, command: &Command) -> Option<(String, String)> {
    let class = |name: String, done: &str| Some((name.clone(), format!("storage class {name} was {done}")));
    match command {
        Command::Cluster(command) => describe_cluster(state, command),
        Command::Class(ClassCommand::Create { class: new }) => class(new.name.to_string(), "created"),
        Command::Class(ClassCommand::Change { id, .. }) => {
            class(state.class(*id)?.name.to_string(), "changed")
        }
        Command::Class(ClassCommand::Import { classes, .. }) => match classes.as_slice() {
            [] => None,
            [only] => class(only.name.to_string(), "imported"),
            [first, rest @ ..] => {
                class(first.name.to_string(), &format!("imported with {} more", rest.len()))
            }
        },
        Command::Class(ClassCommand::Remove { id }) => class(state.class(*id)?.name.to_string(), "removed"),
        Command::Trash(TrashCommand::Purge { inodes }) => {
            Some(("trash".into(), format!("a purge of {} deleted objects was requested", inodes.len())))
        }
        _ => None,
    }
}

fn describe_cluster(state: &MetaState, command: &ClusterCommand) -> Option<(String, String)> {
    let server = |id: &ServerId, done: &str| {
        let name = state.servers().into_iter().find(|row| row.server == *id)?.name;
        Some((name.clone(), format!("{name} {done}")))
    };
    Some(match command {
        ClusterCommand::SetValue { name, value } => {
            (name.clone(), format!("setting {name} was set to {}", value.as_deref().unwrap_or("its default")))
        }
        ClusterCommand::SetTopology { .. } => ("topology".into(), "the topology was replaced".into()),
        ClusterCommand::RaiseLevel { level } => (
            "cluster".into(),
            format!("the format version was raised from {} to {level}", state.format_version()),
        ),
        ClusterCommand::SetServerMode { server: id, mode } => match mode {
            ServerMode::Normal => server(id, "was returned to normal mode")?,
            ServerMode::Draining => server(id, "was set to drain")?,
            ServerMode::Maintenance { .. } => server(id, "was put into maintenance")?,
        },
        ClusterCommand::JoinToken(TokenCommand::Create(token)) => {
            ("token".into(), format!("join token {:016x} was created", token.id))
        }
        ClusterCommand::JoinToken(TokenCommand::Revoke { id }) => {
            ("token".into(), format!("join token {id:016x} was revoked"))
        }
        ClusterCommand::ForgetServer { server: id } => server(id, "was removed")?,
        ClusterCommand::Region(RegionCommand::Configure { layout: new, .. }) => {
            ("regions".into(), layout::describe(&state.regions().layout, new).join("; "))
        }
        ClusterCommand::Region(RegionCommand::SetState { state: new, .. }) => match new.degraded() {
            Some(region) => ("regions".into(), format!("a failover from region {region} was declared")),
            None => ("regions".into(), "a failback was declared".into()),
        },
        _ => return None,
    })
}
