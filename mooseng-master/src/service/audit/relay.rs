//! Brings the actions that followers and chunkservers execute into the root cell's event log.
//!
//! A node sends its actions to the leader in batches, each with a random id. The event log keeps a key for each node,
//! its *subject*, whose value is the id of the last batch recorded. The node repeats a batch until that value matches.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use mooseng_env::Entropy;
use mooseng_meta::event::{Event, EventRecord, SubjectState};
use mooseng_meta::{ClusterCommand, MetaState};
use mooseng_protocol::audit::{self, ActionQueue, BATCH_MAX};
use mooseng_protocol::frame::Header;
use mooseng_protocol::pb;
use mooseng_types::{CellId, MasterId};

use super::bursts::Bursts;
use super::{cut, event};
use crate::conn::ConnId;
use crate::group::{Group, Now, Proposal, Ticket};
use crate::service::action::Envelope;
use crate::service::cell_messages::{CellMessages, Recipient};
use crate::service::outbox::Outbox;

/// The interval at which a master repeats its batch.
const RESEND_EVERY: Duration = Duration::from_millis(250);
/// The leader proposes at most one batch of a node in this time, unless the previous one has been applied.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a restart waits for its event.
const RESTART_DELAY_MAX: Duration = Duration::from_secs(1);
/// The most restart requests that wait.
const RESTARTS_MAX: usize = 16;

/// The events that are not in the log yet.
#[derive(Debug, Default)]
pub(crate) struct AuditState {
    pub(in crate::service) bursts: Bursts,
    queue: ActionQueue,
    next_send: Duration,
    /// By subject: the last batch that this master proposed, and when.
    proposed: BTreeMap<String, (u64, Duration)>,
    /// Restart requests, each with its instance and the time until which it waits.
    restarts: VecDeque<(ConnId, Header, u64, Duration)>,
}

/// Returns the key under which the log keeps a master's last batch.
pub(crate) fn master_subject(id: MasterId) -> String {
    format!("master/{}/audit", id.number())
}

fn is_recorded(state: &MetaState, subject: &str, id: u64) -> bool {
    state.event_log().event_subject(subject).is_some_and(|recorded| recorded == id.to_string())
}

impl AuditState {
    /// Queues an action of this master. It is dropped while the cluster has no security policy: the format version may
    /// then be so low that the leader would not understand it.
    pub(in crate::service) fn relay(&mut self, root: &Group, action: pb::AdminAction) {
        if root.state().policy_version().is_some() {
            self.queue.push(action);
        }
    }

    /// Restarts this master if `instance` is its process's id, once the event log has the request. An instance of 0
    /// only asks for that id, and is not recorded.
    pub(in crate::service) fn restart(
        &mut self,
        out: &mut Outbox,
        root: &Group,
        envelope: Envelope<'_>,
        instance: u64,
    ) {
        let Envelope { from, conn, header, now, .. } = envelope;
        if instance == 0 || self.restarts.len() >= RESTARTS_MAX {
            return out.restart(conn, header, instance);
        }
        let subject = root.config().name.clone();
        let actor = audit::actor(from);
        let message = format!("a restart of {subject} was requested");
        self.relay(root, pb::AdminAction { subject, message, actor });
        self.restarts.push_back((conn, header, instance, now.mono + RESTART_DELAY_MAX));
    }

    /// Sends this master's actions to the leader, and releases the restarts that have waited for them.
    pub(in crate::service) fn tick(
        &mut self,
        entropy: &dyn Entropy,
        messages: &mut CellMessages,
        out: &mut Outbox,
        root: &Group,
        now: Now,
    ) {
        for summary in self.bursts.close(now.mono) {
            self.relay(root, summary);
        }
        if let Some(batch) = self.queue.batch(|| entropy.next_u64()) {
            if is_recorded(root.state(), &master_subject(root.config().id), batch.id) {
                self.queue.recorded(batch.id);
                self.next_send = now.mono;
            } else if now.mono >= self.next_send {
                self.next_send = now.mono + RESEND_EVERY;
                messages.send(
                    Recipient::Leader(CellId::ROOT),
                    mooseng_protocol::schema::cell_message::Body::Actions(batch),
                );
            }
        }
        let is_done = self.queue.is_empty();
        while let Some((conn, header, instance, _)) =
            self.restarts.pop_front_if(|(.., until)| is_done || *until <= now.mono)
        {
            out.restart(conn, header, instance);
        }
    }

    /// Proposes a node's batch if this master leads. Returns whether the log has it already.
    pub(in crate::service) fn record_actions(
        &mut self,
        root: &mut Group,
        now: Duration,
        subject: String,
        batch: &pb::AdminActions,
    ) -> bool {
        if is_recorded(root.state(), &subject, batch.id) {
            return true;
        }
        self.proposed.retain(|subject, (id, at)| {
            now < *at + PROPOSAL_TIMEOUT && !is_recorded(root.state(), subject, *id)
        });
        // A leader that serves reads has applied what its predecessors proposed, so it cannot record their batch again.
        let may_record = root.state().policy_version().is_some() && root.must_serve_reads(now).is_ok();
        if !may_record || self.proposed.contains_key(&subject) {
            return false;
        }
        self.proposed.insert(subject.clone(), (batch.id, now));
        let record = |action: &pb::AdminAction| EventRecord {
            event: Some(Event {
                actor: cut(&action.actor),
                ..event("admin", &action.subject, &action.message)
            }),
            subject: None,
        };
        let mut records: Vec<_> = batch.actions.iter().take(BATCH_MAX).map(record).collect();
        records.push(EventRecord {
            event: None,
            subject: Some(SubjectState { key: subject, state: batch.id.to_string() }),
        });
        let command = ClusterCommand::RecordEvents { records }.into();
        root.enqueue(Proposal::own(command, Ticket::UNAWAITED));
        false
    }
}
