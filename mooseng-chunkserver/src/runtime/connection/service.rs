//! The state that all connections share.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use mooseng_env::{Clock, WarningLimit};
use mooseng_protocol::grpc::Gateway;
use mooseng_protocol::pb;
use mooseng_protocol::rpc_metrics::RpcMetrics;
use parking_lot::Mutex;

use crate::copy_events::CopyEvents;
use crate::disk_set::DiskSet;
use crate::per_disk::PerDisk;
use crate::runtime::audit::AuditLog;
use crate::runtime::backups::BackupService;
use crate::runtime::cluster_clock::ClusterClock;
use crate::runtime::copier::Copier;
use crate::runtime::counters::Counters;
use crate::runtime::credentials::Credentials;
use crate::runtime::io_pool::IoPool;
use crate::runtime::link_order::IncomingLinks;
use crate::runtime::peer_probes::PeerProbes;
use crate::runtime::pending_reply::DiskReplies;
use crate::runtime::round_trip::RoundTrip;
use crate::runtime::sizing::Machine;
use crate::runtime::write_chain::WriteChain;
use crate::scrub::scrubber::Scrubbers;
use crate::service::disk_changes::DiskChanges;
use crate::store::{Chunk, Store};
use crate::time::Now;

/// State shared by all connections.
#[derive(Debug)]
pub(crate) struct Service {
    pub(crate) store: Arc<Store>,
    /// The directories of the disks.
    pub(crate) disk_set: DiskSet,
    /// Events to report to the masters.
    pub(crate) events: Arc<CopyEvents>,
    pub(crate) scrubbers: Arc<Scrubbers>,
    pub(crate) machine: Machine,
    /// In the order of the store's disks.
    pub(crate) pools: PerDisk<IoPool>,
    /// In the same order.
    pub(crate) replies: PerDisk<DiskReplies>,
    pub(crate) chain: WriteChain,
    pub(crate) incoming_links: IncomingLinks,
    pub(crate) copier: Copier,
    pub(crate) backups: BackupService,
    pub(crate) peer_probes: PeerProbes,
    pub(crate) round_trip: Arc<RoundTrip>,
    pub(crate) credentials: Credentials,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) cluster_clock: ClusterClock,
    pub(crate) greeting: pb::HelloReply,
    /// Serves the connections that carry gRPC.
    pub(crate) gateway: Gateway,
    /// RPC metrics.
    pub(crate) rpc_metrics: Arc<RpcMetrics>,
    pub(crate) counters: Counters,
    pub(crate) slow_warnings: Arc<Mutex<WarningLimit>>,
    /// Administrators' requests, on their way to the event log.
    pub(crate) audit: AuditLog,
    /// Allowed difference in disk usage, in percentage points, as set by the leader; 0 for unlimited.
    pub(crate) balance_percent: AtomicU64,
}

impl Service {
    /// Returns the thread pool of a chunk's disk.
    pub(crate) fn pool(&self, chunk: &Chunk) -> Option<&IoPool> {
        self.pools.get(self.store.disk_index(chunk))
    }

    /// Returns the parts that take disks into and out of service.
    pub(crate) fn disk_changes(&self) -> DiskChanges<'_> {
        DiskChanges {
            store: &self.store,
            scrubbers: &self.scrubbers,
            disk_set: &self.disk_set,
            clock: &*self.clock,
        }
    }

    /// Returns the monotonic time and the masters' wall time.
    pub(crate) fn now(&self) -> Now {
        self.cluster_clock.now(&*self.clock)
    }
}
