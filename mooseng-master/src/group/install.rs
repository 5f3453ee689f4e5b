//! Installs a snapshot from another master in place of the local state.

use std::sync::Arc;
use std::time::Duration;

use mooseng_meta::{MetaState, MetaStore};
use mooseng_types::MasterId;

use super::divergence::digests::Digests;
use super::{Effect, Event, Group};
use crate::raft::Message;

/// A snapshot that another master has sent.
#[derive(Debug)]
pub(super) enum Received {
    /// The snapshot waits until the store that it replaces is idle.
    Waiting(Box<Message>, Arc<dyn MetaStore>),
    /// The snapshot has been offered to the consensus core.
    Ready(Box<MetaState>),
}

impl Group {
    /// Handles a snapshot whose rows have all been received into a separate store. It replaces the local state if it is
    /// newer.
    pub fn snapshot_received(&mut self, now: Duration, message: Message, store: Arc<dyn MetaStore>) {
        if self.node.has_accepted_snapshot() {
            // These rows must not be mistaken for those of the snapshot about to be installed.
            tracing::warn!("dropped a snapshot that arrived while another is being installed");
            return;
        }
        if self.flushing.is_in_progress() {
            // The old store is still being written; the new one takes its place after that.
            self.received = Some(Received::Waiting(Box::new(message), store));
            return;
        }
        let index = message.snapshot_index();
        match MetaState::open(store, self.state.cell()) {
            Ok(state) if state.applied_index() == index && index > 0 => {
                self.received = Some(Received::Ready(Box::new(state)));
                self.node.snapshot_received(now, message);
                if !self.node.has_accepted_snapshot() {
                    // The snapshot contains nothing new.
                    self.received = None;
                }
            }
            Ok(_) => tracing::warn!(index, "dropped a snapshot whose rows do not match its log index"),
            Err(error) => tracing::warn!(%error, "failed to open a received snapshot; dropping it"),
        }
    }

    /// Reports whether the rows of an outgoing snapshot reached the peer.
    pub fn snapshot_sent(&mut self, peer: MasterId, arrived: bool) {
        self.storage.snapshot_sent(peer);
        self.node.snapshot_sent(peer, arrived);
    }

    /// Handles the snapshot that has waited for a flush to end, if there is one.
    pub(super) fn retry_received(&mut self, now: Duration) {
        if let Some(Received::Waiting(message, store)) =
            self.received.take_if(|received| matches!(received, Received::Waiting(..)))
        {
            self.snapshot_received(now, *message, store);
        }
    }

    /// Installs the snapshot at `index`, which the consensus core has accepted.
    pub(super) fn install(&mut self, index: u64) {
        let Some(Received::Ready(state)) = self.received.take() else {
            tracing::error!(index, "the rows of an accepted snapshot are missing; aborting");
            std::process::abort();
        };
        tracing::info!(index, "a snapshot has brought this master up to date");
        self.state = *state;
        self.storage.is_storeless = false;
        self.members = self.state.membership().clone();
        self.membership.reported_members.clear();
        self.digests = Digests::new();
        self.flushing.durable = index;
        self.flushing.purged = index;
        self.events.push(Event::Installed);
        self.node.set_snapshot_point(Some(index));
        self.effects.push(Effect::Relink);
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::{NOW, advance, config, group, snapshot};
    use crate::raft::Recovered;

    #[test]
    fn accepted_snapshot_installs_its_own_rows() {
        let mut group = group(config(1), Recovered::default());
        // A former leader's snapshot arrives in the same turn and must be ignored.
        for (index, term) in [(41, 3), (57, 2)] {
            let (message, store) = snapshot(index, term);
            group.snapshot_received(NOW.mono, message, store);
        }
        advance(&mut group, NOW);
        assert_eq!((group.node().commit_index(), group.state().applied_index()), (41, 41));
    }
}
