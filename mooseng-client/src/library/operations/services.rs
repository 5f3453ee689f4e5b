//! The runtime that the parts of a client are built from. Each part keeps only what it uses.

use std::sync::Arc;
use std::time::Duration;

use mooseng_env::Clock;

use super::Resources;
use crate::Result;
use crate::common::config::ClientConfig;
use crate::runtime::cell_link::CellLink;
use crate::runtime::chunkserver::ChunkClient;
use crate::runtime::master::MasterClient;
use crate::runtime::meta_cache::SharedCache;
use crate::runtime::op_queue::SharedOpQueue;
use crate::runtime::queues::Queues;
use crate::runtime::stale_pages::StalePages;
use crate::runtime::wire::Identity;

/// The runtime of one session.
pub(super) struct Services {
    pub(super) config: Arc<ClientConfig>,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) masters: Arc<MasterClient>,
    pub(super) chunks: Arc<ChunkClient>,
    pub(super) meta_cache: Arc<SharedCache>,
    pub(super) stale_pages: Arc<StalePages>,
    pub(super) queues: Queues,
}

impl Services {
    /// Opens a session in a cell, trying its `masters` for at most `time_limit`.
    pub(super) fn connect(
        shared: &Resources,
        cell: Arc<CellLink>,
        masters: &[String],
        time_limit: Duration,
    ) -> Result<Self> {
        let mut options = shared.options.clone();
        options.config.masters = masters.to_vec();
        let config = shared.options.config.clone();
        let clock = Arc::clone(&shared.clock);
        let begun = clock.unsuspended();
        let identity = Identity { cell, ..shared.identity.clone() };
        let metrics = Arc::clone(&shared.metrics);
        let meta_cache =
            Arc::new(SharedCache::new(config.cache_ttl(), Arc::clone(&clock)).with_ledger(&identity.ledger));
        let op_queue = SharedOpQueue::new(
            config.name_delay(),
            Arc::clone(&meta_cache),
            Arc::clone(&identity.throttle),
            Arc::clone(&clock),
        );
        let masters = Arc::new(MasterClient::connect(
            &options,
            identity.clone(),
            time_limit,
            Arc::clone(&metrics),
            op_queue,
            Arc::clone(&clock),
            Arc::clone(&shared.entropy),
        )?);
        meta_cache.begin(masters.session().read_lease, begun);
        let chunks =
            ChunkClient::new(identity, metrics, Arc::clone(&clock), Arc::clone(&shared.read_memory), &config);
        chunks.set_timers(masters.timers());
        Ok(Self {
            chunks: Arc::new(chunks),
            stale_pages: Arc::default(),
            queues: Queues::new(&options, &masters, &clock),
            config: Arc::new(config),
            clock,
            masters,
            meta_cache,
        })
    }
}
