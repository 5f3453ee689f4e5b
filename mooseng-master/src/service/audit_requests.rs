//! Attaches an event with its verified actor to each administrative change, whatever its handler returns.

use bytes::Bytes;
use mooseng_meta::event::Event;
use mooseng_meta::{
    ClassCommand, ClusterCommand, Command, ExportCommand, MetaState, NameCommand, RegionCommand, ServerMode,
    TokenCommand, TrashCommand,
};
use mooseng_protocol::audit::{self, Audit};
use mooseng_protocol::frame::Header;
use mooseng_protocol::pb;
use mooseng_protocol::principal::Principal;
use mooseng_protocol::rpc::{self, Rpc as _};
use mooseng_types::{CellId, ServerId};
use prost::Message as _;

use super::action::{Action, Context, Envelope};
use super::audit::{AuditState, cut, event};
use super::cells::Cells;
use crate::group::Groups;
use crate::multiregion::region_manager::layout;

/// Returns the event of a command. One that has no description is still recorded, under the name of its request.
fn described(state: &MetaState, kind: u16, command: &Command) -> Event {
    let fallback = || ("cluster".into(), format!("{} was executed", rpc::name(kind)));
    let (subject, message) = describe(state, command).unwrap_or_else(fallback);
    event("admin", &subject, &message)
}

impl AuditState {
    /// Attaches the event and its actor to the action of an audited request. Other actions are returned unchanged.
    pub(super) fn audited(
        &mut self,
        groups: &Groups,
        cells: &mut Cells,
        envelope: Envelope<'_>,
        body: &Bytes,
        action: Action,
    ) -> Action {
        let Envelope { from, now, header: Header { kind, .. }, .. } = envelope;
        let Some(audit @ (Audit::Each | Audit::Bounded)) = audit::of(kind) else { return action };
        let actor = cut(&audit::actor(from));
        let signed = |event: Event| Event { actor: actor.clone(), ..event };
        match action {
            Action::Propose { cell, request, mut command, context } => {
                // `Bounded` requests come in bulk, so only those that `bursts` admits get an event of their own.
                let is_recorded =
                    audit == Audit::Each || self.bursts.admit(now.mono, from.role, kind, &actor);
                let context = match (&mut *command, context, groups.get(cell)) {
                    // The command would only record an event that is not wanted, so reply without it.
                    (Command::Cluster(ClusterCommand::RecordEvents { .. }), Context::Recorded(body), _)
                        if !is_recorded =>
                    {
                        return Action::Reply(body);
                    }
                    // The command carries the events itself.
                    (Command::Cluster(ClusterCommand::RecordEvents { records }), context, _) => {
                        for event in records.iter_mut().flat_map(|record| &mut record.event) {
                            event.actor.clone_from(&actor);
                        }
                        context
                    }
                    // The handler has described the change.
                    (_, Context::Audited(audited), _) => {
                        let (event, context) = *audited;
                        Context::Audited(Box::new((signed(event), context)))
                    }
                    (command, context, Some(group)) if is_recorded => {
                        Context::Audited(Box::new((signed(described(group.state(), kind, command)), context)))
                    }
                    (_, context, _) => context,
                };
                return Action::Propose { cell, request, command, context };
            }
            Action::Later(cell) if kind == pb::EvictSessionRequest::KIND => {
                // The handler has just queued the eviction, so it is the last one.
                if let Some(eviction) = cells.state(cell).evictions.back_mut() {
                    eviction.event.actor.clone_from(&actor);
                }
            }
            // The leader can propose nothing while it hands over, so it relays this event to the root cell's leader.
            Action::Reply(ref reply)
                if kind == pb::TransferLeaderRequest::KIND
                    && pb::TransferLeaderRequest::decode(body.clone())
                        .is_ok_and(|request| !request.dry_run) =>
            {
                let to = pb::TransferLeaderReply::decode(&reply[..]).unwrap_or_default().to;
                let message = format!("the leadership of {} was transferred to {to}", envelope.cell);
                self.relay(groups.root(), pb::AdminAction { subject: to, message, actor });
            }
            // Membership changes are recorded by `changed_membership`. The others change nothing.
            _ => {}
        }
        action
    }
}

/// Returns the context of a membership change of this master, which `done` describes.
pub(crate) fn changed_membership(from: &Principal, cell: CellId, master: &str, done: String) -> Context {
    let place = if cell == CellId::ROOT { String::new() } else { format!(" in {cell}") };
    let event = event("admin", master, &format!("the masters{place} were changed: {done}"));
    Context::Audited(Box::new((Event { actor: cut(&audit::actor(from)), ..event }, Context::Changed(done))))
}

/// Returns the subject and the message.
fn describe(state: &MetaState, command: &Command) -> Option<(String, String)> {
    let class = |name: String, done: &str| Some((name.clone(), format!("storage class {name} was {done}")));
    match command {
        Command::Cluster(command) => describe_cluster(state, command),
        Command::Class(ClassCommand::Create { class: new }) => class(new.name.to_string(), "created"),
        Command::Class(ClassCommand::Change { id, .. }) => {
            class(state.goals().class(*id)?.name.to_string(), "changed")
        }
        Command::Class(ClassCommand::Import { classes, .. }) => match classes.as_slice() {
            [] => None,
            [only] => class(only.name.to_string(), "imported"),
            [first, rest @ ..] => {
                class(first.name.to_string(), &format!("imported with {} more", rest.len()))
            }
        },
        Command::Class(ClassCommand::Remove { id }) => {
            class(state.goals().class(*id)?.name.to_string(), "removed")
        }
        Command::Class(ClassCommand::Set { id, inodes }) => class(
            state.goals().class(*id)?.name.to_string(),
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
        ClusterCommand::Export(command) => match command {
            ExportCommand::SetRateLimit(change) => super::rate_limits::describe(state, change),
            command => super::admin::exports::describe(state, command)?,
        },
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
