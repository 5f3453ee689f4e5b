//! Attaches an event with its verified actor to each administrative change, whatever its handler returns.

use bytes::Bytes;
use mooseng_meta::event::{Event, TEXT_MAX};
use mooseng_meta::{ClusterCommand, Command, MetaState};
use mooseng_protocol::audit::{self, Audit};
use mooseng_protocol::frame::Header;
use mooseng_protocol::pb;
use mooseng_protocol::principal::Principal;
use mooseng_protocol::rpc::{self, Rpc as _};
use mooseng_types::CellId;
use prost::Message as _;

use super::{AuditState, describe, event};
use crate::group::Groups;
use crate::service::cells::Cells;
use crate::service::dispatch::{Action, Context, Envelope};

/// Cuts a text to what an event can hold.
pub(super) fn cut(text: &str) -> String {
    text.split_at(text.floor_char_boundary(TEXT_MAX)).0.to_owned()
}

/// Returns the event of a command. One that has no description is still recorded, under the name of its request.
fn described(state: &MetaState, kind: u16, command: &Command) -> Event {
    let fallback = || ("cluster".into(), format!("{} was executed", rpc::name(kind)));
    let (subject, message) = describe(state, command).unwrap_or_else(fallback);
    event("admin", &subject, &message)
}

impl AuditState {
    /// Returns the action with the event that it deserves.
    pub(in crate::service) fn audited(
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
                let is_recorded =
                    audit == Audit::Each || self.bursts.admit(now.mono, from.role, kind, &actor);
                let context = match (&mut *command, context, groups.get(cell)) {
                    (Command::Cluster(ClusterCommand::RecordEvents { .. }), Context::Recorded(body), _)
                        if !is_recorded =>
                    {
                        return Action::Reply(body);
                    }
                    (Command::Cluster(ClusterCommand::RecordEvents { records }), context, _) => {
                        for event in records.iter_mut().flat_map(|record| &mut record.event) {
                            event.actor.clone_from(&actor);
                        }
                        context
                    }
                    (_, Context::Audited(audited), _) => {
                        Context::Audited(Box::new((signed(audited.0), audited.1)))
                    }
                    (command, context, Some(group)) if is_recorded => {
                        Context::Audited(Box::new((signed(described(group.state(), kind, command)), context)))
                    }
                    (_, context, _) => context,
                };
                return Action::Propose { cell, request, command, context };
            }
            Action::Later(cell) if kind == pb::EvictSessionRequest::KIND => {
                if let Some(eviction) = cells.state(cell).evictions.back_mut() {
                    eviction.event.actor.clone_from(&actor);
                }
            }
            // The leader can propose nothing while it hands over.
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
