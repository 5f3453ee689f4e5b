//! The memory and the connections that all server-side copies share. `connection/copy.rs` runs the copies.

use std::sync::Arc;
use std::time::Duration;

use mooseng_env::BufferPool;
use mooseng_protocol::handshake::Caller;
use mooseng_protocol::transport::FrameStream;
use parking_lot::{Mutex, MutexGuard};

/// How long a failed source is asked last, and how long an unused connection is kept.
const REMEMBERED: Duration = Duration::from_secs(10);
/// Maximum number of failed sources, and of unused connections.
pub(super) const PEERS_MAX: usize = 64;

/// The state that all copies share.
#[derive(Debug)]
pub(crate) struct Copier {
    pub(super) caller: Caller,
    pub(super) memory: Arc<BufferPool>,
    peers: Mutex<Peers>,
}

/// Other servers by address, each with the time at which it was recorded.
#[derive(Debug, Default)]
pub(super) struct Peers {
    pub(super) idle: Vec<(String, Duration, FrameStream)>,
    pub(super) failed: Vec<(String, Duration)>,
}

impl Copier {
    pub(crate) fn new(caller: Caller, memory_bytes: usize) -> Self {
        Self { caller, memory: BufferPool::new(memory_bytes), peers: Mutex::default() }
    }

    /// Frees unused memory and connections, and forgets old failures.
    pub(crate) fn trim(&self, now: Duration) {
        self.memory.trim();
        let mut peers = self.peers();
        peers.idle.retain(|(_, since, _)| now < *since + REMEMBERED);
        peers.failed.retain(|(_, since)| now < *since + REMEMBERED);
    }

    pub(super) fn peers(&self) -> MutexGuard<'_, Peers> {
        self.peers.lock()
    }
}
