//! The fetches that are progressing. Heartbeats list them, so that the leader starts no second transfer over a slow link.

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_protocol::limits::FETCHING_MAX;
use mooseng_types::ReplicaId;
use parking_lot::Mutex;

/// A fetch that has received no piece for this long is stuck, as behind a hung disk.
const IDLE_MAX: Duration = Duration::from_secs(60);

/// When each running fetch last received a piece.
#[derive(Debug, Default)]
pub(crate) struct FetchProgress(Mutex<BTreeMap<ReplicaId, Duration>>);

impl FetchProgress {
    pub(super) fn received(&self, replica: ReplicaId, now: Duration) {
        self.0.lock().insert(replica, now);
    }

    pub(super) fn ended(&self, replica: ReplicaId) {
        self.0.lock().remove(&replica);
    }

    /// Returns the ids of the chunks for a heartbeat.
    pub(crate) fn chunks(&self, now: Duration) -> Vec<u64> {
        let mut received_at = self.0.lock();
        received_at.retain(|_, at| now < *at + IDLE_MAX);
        received_at.keys().take(FETCHING_MAX).map(|replica| replica.chunk().raw()).collect()
    }
}
