//! Keeps the administrators' requests that this server has executed until the leader has them in its event log. They
//! travel with the heartbeats, and are lost if the process dies first.

use std::time::Duration;

use mooseng_env::{Entropy as _, SystemEntropy};
use mooseng_protocol::audit::{self, ActionQueue};
use mooseng_protocol::pb;
use mooseng_protocol::principal::Principal;
use parking_lot::{Condvar, Mutex};

/// How long a restart waits for a heartbeat to deliver its event.
const DELIVERY_WAIT_MAX: Duration = Duration::from_millis(1500);

/// The actions that wait for the leader.
#[derive(Debug, Default)]
pub(crate) struct AuditLog {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    queue: ActionQueue,
    /// Whether the leader has received the current batch.
    is_delivered: bool,
    /// Whether the leader is known to record actions, which it is if its reply states a security policy.
    is_wanted: bool,
}

/// Returns the event of a request to the server with this name. `what` follows that name.
pub(crate) fn action(server: &str, from: &Principal, what: &str) -> pb::AdminAction {
    pb::AdminAction {
        subject: server.into(),
        message: format!("{server}: {what}"),
        actor: audit::actor(from),
    }
}

impl AuditLog {
    /// Queues an action that has been executed, if there is one.
    pub(crate) fn record(&self, action: Option<pb::AdminAction>) {
        if let Some(action) = action {
            self.state.lock().queue.push(action);
        }
    }

    /// Waits briefly until the leader has received all actions. Returns at once if it is not known to record them.
    pub(crate) fn await_delivery(&self) {
        let is_pending = |state: &mut State| {
            state.is_wanted && !state.queue.is_empty() && (state.queue.unsent() > 0 || !state.is_delivered)
        };
        self.changed.wait_while_for(&mut self.state.lock(), is_pending, DELIVERY_WAIT_MAX);
    }

    /// Returns the batch for the next heartbeat.
    pub(crate) fn batch(&self) -> Option<pb::AdminActions> {
        let State { queue, is_delivered, .. } = &mut *self.state.lock();
        // The closure runs only when a new batch begins, and returns its id.
        queue.batch(|| {
            *is_delivered = false;
            SystemEntropy.next_u64()
        })
    }

    /// Handles the reply to a heartbeat that carried the batch `sent`.
    pub(crate) fn replied(&self, sent: Option<u64>, reply: &pb::HeartbeatReply) {
        let mut state = self.state.lock();
        // This is the leader of the root cell.
        if reply.leader && !reply.follows_root {
            state.is_wanted = reply.policy.is_some();
            state.is_delivered |= sent.is_some();
            // A leader that records no actions never confirms a batch, so the batch is dropped instead of repeated.
            if let Some(id) = sent
                && !state.is_wanted
            {
                state.queue.recorded(id);
            }
        }
        state.queue.recorded(reply.recorded_actions);
        self.changed.notify_all();
    }
}
