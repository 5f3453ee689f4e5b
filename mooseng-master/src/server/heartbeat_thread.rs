//! The thread that sends heartbeats while the event loop is blocked, usually by reads of a slow store.
//!
//! It sends the [pulses](crate::raft::Pulse) that the loop last published. It gives up after [`BLOCKED_MAX`], so a
//! master that hangs loses its leadership.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::time::Duration;

use mio::Poll;
use mooseng_env::{Clock, Threads};
use mooseng_types::MasterId;
use parking_lot::{Mutex, MutexGuard};

use super::peers::Peers;
use crate::group::{GroupPulse, Groups, PeerMessages};
use crate::wire;

/// The longest turn of the loop during which the thread sends pulses, and so prevents an election.
const BLOCKED_MAX: Duration = Duration::from_secs(5);

/// A handle to the thread, and to the links that it shares with the loop. Dropping it stops the thread.
pub(super) struct HeartbeatThread {
    shared: Arc<Shared>,
    _stop: SyncSender<()>,
}

/// Neither lock is held across a read of a store.
struct Shared {
    peers: Mutex<Peers>,
    published: Mutex<Published>,
}

#[derive(Default)]
struct Published {
    at: Duration,
    pulses: Vec<GroupPulse>,
}

impl Published {
    /// Returns the messages to send now.
    fn due(&self, now: Duration, heartbeat: Duration) -> BTreeMap<MasterId, Vec<PeerMessages>> {
        let mut due = BTreeMap::<_, Vec<_>>::new();
        // The loop counts as blocked once it has published nothing for a heartbeat interval.
        if (heartbeat..BLOCKED_MAX).contains(&now.saturating_sub(self.at)) {
            for (to, batch) in self.pulses.iter().map(GroupPulse::batch) {
                due.entry(to).or_default().push(batch);
            }
        }
        due
    }
}

impl HeartbeatThread {
    pub(super) fn start(
        threads: &Threads,
        clock: Arc<dyn Clock>,
        peers: Peers,
        poll: &Poll,
        heartbeat: Duration,
    ) -> io::Result<Self> {
        let registry = poll.registry().try_clone()?;
        let (stop, stopped) = sync_channel::<()>(0);
        let shared = Arc::new(Shared { peers: Mutex::new(peers), published: Mutex::default() });
        // The links close with the loop, and not only when this thread has ended.
        let weak = Arc::downgrade(&shared);
        threads.spawn("pacemaker", move || {
            while stopped.recv_timeout(heartbeat / 2) == Err(RecvTimeoutError::Timeout)
                && let Some(shared) = weak.upgrade()
            {
                let due = shared.published.lock().due(clock.monotonic(), heartbeat);
                for (to, batch) in due {
                    let mut peers = shared.peers.lock();
                    for frame in &wire::frames(batch) {
                        peers.send(to, frame);
                    }
                    peers.flush(&registry);
                }
            }
        })?;
        Ok(Self { shared, _stop: stop })
    }

    /// Returns the links to the other masters.
    pub(super) fn peers(&self) -> MutexGuard<'_, Peers> {
        self.shared.peers.lock()
    }

    /// Reports that the loop runs, and what to send if it blocks.
    pub(super) fn publish(&self, now: Duration, groups: &Groups) {
        let mut published = self.shared.published.lock();
        published.at = now;
        published.pulses.clear();
        published.pulses.extend(groups.iter().flat_map(crate::group::Group::pulses));
    }
}
