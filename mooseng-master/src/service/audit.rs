//! Records administrators' changes in the event log.
//!
//! A change is described before it is proposed, while the state still has the names that it removes. Once it has been
//! applied, its event is proposed, and the reply waits for that.
//!
//! - `requests`: gives each change its event and actor; `bursts`: bounds the events of bulk requests.
//! - `relay`: the actions that need no command, on any master or on a chunkserver.

mod bursts;
mod relay;
mod requests;

use mooseng_meta::NameCommand;
use mooseng_meta::event::{Event, EventRecord};
use mooseng_meta::{
    ClassCommand, ClusterCommand, Command, MetaState, RegionCommand, ServerMode, TokenCommand, TrashCommand,
};
use mooseng_types::{FormatVersion, ServerId};

pub(super) use self::relay::{AuditState, master_subject};
pub(super) use self::requests::changed_membership;

use super::dispatch::{Action, Context};
use crate::group::Group;
use crate::multiregion::region_manager::layout;

/// Creates the event of an administrator's request. `requests` adds the actor.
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

/// Returns the subject and the message.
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
        Command::Class(ClassCommand::Set { id, inodes }) => class(
            state.class(*id)?.name.to_string(),
            &format!("assigned to {} objects, the first {}", inodes.len(), inodes.first()?),
        ),
        Command::Trash(TrashCommand::Restore { inode, parent, .. }) => {
            Some(("trash".into(), format!("{inode} was restored into {parent}")))
        }
        Command::Batch(batch) => {
            let (subject, first) = describe(state, batch.changes().first()?)?;
            match batch.changes().len() - 1 {
                0 => Some((subject, first)),
                others => Some((subject, format!("{first}, with {others} more"))),
            }
        }
        Command::Name(NameCommand::Resolve(resolution)) => Some((
            "conflict".into(),
            format!(
                "a conflict in {} was resolved, discarding {} versions",
                resolution.parent,
                resolution.discard.len()
            ),
        )),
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
        ClusterCommand::Security(command) => super::security::describe(state, command)?,
        ClusterCommand::Role(command) => super::roles::describe(state, command)?,
        ClusterCommand::Cell(command) => super::admin::cells::describe(state, command)?,
        ClusterCommand::Export(command) => super::admin::exports::describe(state, command)?,
        ClusterCommand::Quota(command) => super::admin::quotas::describe(command)?,
        ClusterCommand::Tree(command) => super::admin::snapshots::describe(state, command)?,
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
