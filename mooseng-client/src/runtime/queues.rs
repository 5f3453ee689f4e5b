//! The queues and thread pools of one client's background work.

use std::sync::Arc;
use std::time::Duration;

use mooseng_env::Clock;

use super::deferred_commits::SharedCommits;
use super::dirty_files::DirtyFileQueue;
use super::flusher::WriteBackQueue;
use super::master::MasterClient;
use super::reservations::SharedReservations;
use super::transfers::Transfers;
use super::workers::Workers;
use super::write_recalls::WriteRecallPool;
use crate::common::config::ClientOptions;

/// Idle files cleaned up concurrently. Recalls are separate, because another client waits for them.
const CLEANERS: usize = 4;
/// Idle files queued for cleanup; the rest are found again at the next tick.
const CLEANUPS_QUEUED: usize = 1024;
/// Concurrent control connection attempts, so that an unresponsive minority of masters causes no delay.
const CONNECTORS: usize = 3;
/// Queued connection attempts; the rest are found again at the next check.
const CONNECTS_QUEUED: usize = 16;

/// The queues. Their jobs come from the layer above.
#[derive(Debug)]
pub(crate) struct Queues {
    pub(crate) flushers: Arc<Transfers>,
    pub(crate) fetchers: Arc<Transfers>,
    pub(crate) cleaners: Arc<Workers>,
    pub(crate) dirty_files: Arc<DirtyFileQueue>,
    pub(crate) deferred_commits: Arc<SharedCommits>,
    pub(crate) write_back: Arc<WriteBackQueue>,
    pub(crate) reservations: Arc<SharedReservations>,
    pub(crate) write_recalls: WriteRecallPool,
    pub(crate) connectors: Workers,
}

impl Queues {
    pub(crate) fn new(options: &ClientOptions, masters: &Arc<MasterClient>, clock: &Arc<dyn Clock>) -> Self {
        let failure = masters.failure();
        let timers = masters.timers();
        let dirty_expire = Duration::from_millis(options.dirty_expire_ms);
        Self {
            flushers: Transfers::new("flush", timers, options.config.write_buffer_bytes, failure),
            fetchers: Transfers::new("fetch", timers, options.config.read_ahead_bytes, failure),
            cleaners: Arc::new(Workers::new("clean", CLEANERS, CLEANUPS_QUEUED, failure)),
            dirty_files: Arc::new(DirtyFileQueue::new(
                options.config.close_delay(),
                Arc::clone(clock),
                failure,
            )),
            deferred_commits: SharedCommits::new(Arc::clone(clock)),
            write_back: Arc::new(WriteBackQueue::new(dirty_expire, Arc::clone(clock), failure)),
            reservations: SharedReservations::new(Arc::clone(masters)),
            write_recalls: WriteRecallPool::new(Arc::clone(clock), failure),
            connectors: Workers::new("connect", CONNECTORS, CONNECTS_QUEUED, failure),
        }
    }

    /// Adds threads to the pools that stalled files have occupied. To be called about once a second.
    pub(crate) fn add_spare_threads(&self, has_stalls: bool) {
        let pools =
            [&self.flushers.workers, &self.cleaners, &self.dirty_files.savers, &self.reservations.workers];
        for pool in pools {
            pool.add_spare_threads(has_stalls);
        }
        self.write_recalls.add_spare_threads(has_stalls);
        self.write_back.add_spare_threads(has_stalls);
    }
}
