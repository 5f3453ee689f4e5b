//! The master's runtime: one thread that owns the core and all sockets.
//!
//! *Wait for events → feed the core → end the turn → perform the effects.* Everything that one turn reads becomes one
//! log batch and one message per peer. The log writer and the flusher are separate threads, which signal durability with
//! a flag and a wake-up. Only under light load and with a fast disk does this thread write the log itself, with a standby
//! thread ready to take over the loop (`direct_write`). It does wait for the store on a cache miss; `heartbeat_thread` sends the
//! heartbeats if that takes long.
//!
//! `turn` has the order of work, `input` feeds the core, and `effects` performs its effects.

mod authentication;
mod backlogs;
mod backup_views;
mod backups;
mod capacity;
mod connection;
mod connections;
mod direct_write;
mod disk_space;
mod effects;
mod facade;
mod fair_queue;
mod flusher;
pub(crate) mod grpc;
mod heartbeat_thread;
mod in_flight;
mod inbox;
mod input;
mod link;
mod listener;
mod maintenance;
mod metrics;
mod network;
mod outgoing;
mod peers;
mod ready;
mod remembered;
mod scan;
mod security;
mod snapshots;
mod storage;
mod stores;
mod stream;
mod turn;
mod warm_up;

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::SyncSender;
use std::time::Duration;

use anyhow::Context as _;
use mio::{Events, Poll, Token};
use mooseng_env::config::listen_address;
use mooseng_env::daemon::open_files_limit;
use mooseng_env::metrics::Source;
use mooseng_env::{Clock, Entropy, SystemEntropy, Threads, nonce};
use mooseng_meta::MetaState;
use mooseng_meta::cells::CELLS_MAX;
use mooseng_protocol::grpc::{ADMIN, Gateway, Relay};
use mooseng_protocol::rpc_metrics::RpcMetrics;
use mooseng_protocol::token::TokenKey;
use mooseng_types::CellId;

use self::backlogs::Backlogs;
use self::backup_views::BackupViews;
use self::backups::Backups;
use self::capacity::Capacity;
use self::connections::Connections;
use self::direct_write::LoadTracker;
use self::facade::Facade;
use self::flusher::Flush;
use self::heartbeat_thread::HeartbeatThread;
use self::listener::Listener;
use self::maintenance::Maintenance;
use self::metrics::Monitor;
use self::network::Network;
use self::peers::Peers;
use self::remembered::SavedAddresses;
use self::security::Security;
use self::snapshots::{Incoming, Snapshots};
use self::stores::Stores;
use self::warm_up::Hot;
use crate::cache_enhanced::RowCache;
use crate::config::Config;
use crate::core::{ConnId, CoreConfig, MasterCore, Now, StoreEffect};
use crate::data_dir::{Opened, SEGMENT_BYTES, open};
use crate::multiregion::raft_multiregion::{KEEP_FACTOR, exchange_limit};
use crate::raft::log::LogWriter;
use crate::raft::{Persist, Recovered};
use crate::store::StorePlace;

pub use self::inbox::{FacadeReply, Inbox};

const LISTENER: Token = Token(0);
const WAKER: Token = Token(1);
/// The token of the first connection.
const FIRST_CONNECTION: usize = 2;
/// The maximum number of events per poll.
const EVENTS_MAX: usize = 1024;
/// The size of one socket read.
const SCRATCH: usize = 64 << 10;
/// The number of full log segments that are kept in addition to those for lagging masters.
const FULL_SPARE: usize = 4;
/// How long a stopping master waits for a new leader and for its stores.
const HAND_OVER_MAX: Duration = Duration::from_secs(1);

/// A running master.
pub struct Server {
    core: MasterCore,
    /// The RPC metrics, recorded without involving the request handlers.
    metrics: Arc<RpcMetrics>,
    monitor: Arc<Monitor>,
    clock: Arc<dyn Clock>,
    poll: Poll,
    listener: Listener,
    connections: Connections,
    security: Security,
    heartbeats: HeartbeatThread,
    network: Network,
    remembered: SavedAddresses,
    /// Until when clients wait for a lease after a long turn.
    renewing_until: Duration,
    backlogs: Backlogs,
    log: LogWriter,
    /// A batch that this thread writes itself at the end of the turn.
    unwritten: Option<(CellId, Persist)>,
    load: LoadTracker,
    /// The error from a turn run by the standby thread.
    failed: Option<io::Error>,
    flusher: SyncSender<Flush>,
    stores: SyncSender<(CellId, StoreEffect)>,
    snapshots: Snapshots,
    backups: Backups,
    backup_views: BackupViews,
    place: StorePlace,
    cache: RowCache,
    /// When the cache size setting was last checked.
    cache_checked: Duration,
    /// The cache warm-up files of the stores.
    hot: Hot,
    /// Dropping this stops the cache warm-up thread.
    _warm_up: SyncSender<()>,
    data: PathBuf,
    maintenance: Maintenance,
    /// The cells whose stores were too damaged to be opened.
    storeless: Vec<CellId>,
    /// The stores of received snapshots that are not yet installed.
    incoming: BTreeMap<CellId, PathBuf>,
    inbox: Arc<Inbox>,
    threads: Arc<Threads>,
    facade: Facade,
    last_tick: Duration,
    scratch: Vec<u8>,
    ended: Ended,
    /// Dropped after the connections, on which its calls wait.
    gateway: Gateway,
}

/// The reason why a master stopped serving.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Ended {
    /// It was asked to stop.
    Stopped,
    /// Its log lacks acknowledged entries. When reopened, it is a new incarnation that asks to join.
    LostLog,
}

impl std::fmt::Debug for Server {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Server").field("core", &self.core).finish_non_exhaustive()
    }
}

impl Server {
    /// Opens the data directory, which this process has locked, and starts listening. Nothing is served before
    /// [`Server::run`].
    pub fn open(config: &Config, clock: Arc<dyn Clock>, threads: &Arc<Threads>) -> anyhow::Result<Self> {
        let opened = open(config, &SystemEntropy)?;
        let security = Security::open(config)?;
        Self::start(config, opened, security, clock, threads).with_context(|| {
            format!("listen on {}: is the port in use, or the address not of this machine?", config.listen)
        })
    }

    /// Binds the listener and starts the threads of log, store and snapshots in `threads`.
    fn start(
        config: &Config,
        opened: Opened,
        security: Security,
        clock: Arc<dyn Clock>,
        threads: &Arc<Threads>,
    ) -> io::Result<Self> {
        let Opened { id, root, others, closed, segments, place, cache, hot, lost_group, damaged } = opened;
        let poll = Poll::new()?;
        let listener = Listener::bind(listen_address(&config.listen)?, poll.registry(), LISTENER)?;
        let inbox = Arc::new(Inbox::new(mio::Waker::new(poll.registry(), WAKER)?));
        let done = Arc::clone(&inbox);
        let done = move |written| done.written(written);
        let log = LogWriter::start(threads, (segments, full_segments_max(config)), Arc::clone(&clock), done)?;
        let (flusher, flushes) = flusher::start(threads, &inbox, &clock, 1 + others.len() + CELLS_MAX)?;
        let stores = Stores {
            place: place.clone(),
            cache: cache.clone(),
            log: log.log(),
            clock: Arc::clone(&clock),
            inbox: Arc::clone(&inbox),
        };
        let to_peer = peers::caller(config, id, &security);
        let incoming = Incoming { place: place.clone(), cache: cache.clone(), levels: config.levels };
        let snapshots = Snapshots::start(threads, &inbox, &clock, to_peer.clone(), incoming)?;
        let hot = Arc::new(hot);
        let now = clock.monotonic();
        let mut core = new_core(config, &config.core(id, lost_group), root, others, now);
        for cell in closed {
            core.store_closed(Now { mono: now, wall: clock.wall() }, cell);
        }
        let metrics = core.service.metrics();
        let node = Arc::clone(security.node());
        let relay = Relay::new(ADMIN, Some(&security.keys), node, config.levels, Arc::clone(&metrics), nonce);
        let monitor = Monitor::new(Arc::clone(&clock), Arc::clone(&metrics), log.latency(), flushes);
        let backups = Backups::new(config, &to_peer, now);
        let peers = Peers::new(to_peer.clone());
        Ok(Self {
            gateway: Gateway::new(relay),
            network: Network::start(to_peer, threads, &inbox)?,
            heartbeats: HeartbeatThread::start(threads, Arc::clone(&clock), peers, &poll, config.heartbeat)?,
            metrics,
            monitor: Arc::new(monitor),
            core,
            clock,
            poll,
            listener,
            connections: Connections::new(FIRST_CONNECTION, Capacity::of(open_files_limit())),
            security,
            remembered: SavedAddresses::new(config),
            renewing_until: Duration::ZERO,
            backlogs: Backlogs::start(threads, &inbox, config.data.clone())?,
            log,
            unwritten: None,
            load: LoadTracker::default(),
            failed: None,
            flusher,
            stores: stores.start(threads)?,
            snapshots,
            backups,
            backup_views: BackupViews::default(),
            place,
            cache,
            cache_checked: now,
            _warm_up: warm_up::start(threads, &hot)?,
            hot,
            data: config.data.clone(),
            maintenance: Maintenance::start(threads, config.data.clone())?,
            storeless: damaged.iter().map(|damage| damage.cell).collect(),
            incoming: BTreeMap::new(),
            inbox,
            threads: Arc::clone(threads),
            facade: Facade::new(),
            last_tick: now,
            scratch: vec![0; SCRATCH],
            ended: Ended::Stopped,
        })
    }

    /// Returns the listen address.
    pub fn address(&self) -> io::Result<SocketAddr> {
        self.listener.address()
    }

    /// Returns the source of the master's metrics and readiness.
    #[must_use]
    pub fn monitor(&self) -> Arc<dyn Source> {
        Arc::clone(&self.monitor) as _
    }

    /// Returns the inbox through which other threads reach the loop.
    #[must_use]
    pub fn inbox(&self) -> Arc<Inbox> {
        Arc::clone(&self.inbox)
    }

    /// The relay of the gRPC gateway.
    pub(crate) fn relay(&self) -> Arc<Relay> {
        self.gateway.relay()
    }

    /// Serves until stopped, then transfers leadership and flushes the dirty rows to the store.
    pub fn run(self) -> io::Result<Ended> {
        let mut events = Events::with_capacity(EVENTS_MAX);
        let standby = direct_write::standby(&self.threads)?;
        let mut this = Box::new(self);
        while !this.inbox.stopping() {
            this = this.turn_and_write(&mut events, &standby)?;
        }
        this.end(&mut events)
    }

    fn end(mut self, events: &mut Events) -> io::Result<Ended> {
        self.load.end();
        let begun = self.now();
        let limit = exchange_limit(HAND_OVER_MAX, self.core.groups().root().rtt_max());
        if let Some(to) = self.core.hand_over(begun) {
            tracing::info!(%to, "transferring leadership");
            // Keep running until the new leaders are known, since they may need this master's vote.
            while self.core.awaits_leaders() && self.clock.monotonic().saturating_sub(begun.mono) < limit {
                self.turn(events)?;
            }
        }
        if self.ended == Ended::Stopped {
            // A flush in progress must finish before the remaining rows can be flushed.
            while self.core.is_flushing() && self.clock.monotonic().saturating_sub(begun.mono) < limit {
                self.turn(events)?;
            }
            let now = self.now();
            self.core.flush(now.mono);
            self.perform()?;
            warm_up::save(&self.hot);
        }
        Ok(self.ended)
        // Dropping the handles of the writer and the flusher stops these threads once their work is done.
    }

    fn now(&self) -> Now {
        Now { mono: self.clock.monotonic(), wall: self.clock.wall() }
    }
}

/// Returns the number of full log segments above which the groups must release the oldest.
fn full_segments_max(config: &Config) -> usize {
    let is_local = config.region.is_empty() && config.rtt_max.is_zero();
    let keep_bytes = config.log_keep_bytes.saturating_mul(if is_local { 1 } else { KEEP_FACTOR });
    keep_bytes.div_ceil(SEGMENT_BYTES as usize) + FULL_SPARE
}

fn conn_of(token: Token) -> ConnId {
    ConnId::Framed(token.0)
}

/// Creates the core from the recovered replicas.
fn new_core(
    config: &Config,
    core_config: &CoreConfig,
    root: (MetaState, Recovered),
    others: Vec<(MetaState, Recovered)>,
    now: Duration,
) -> MasterCore {
    let key = TokenKey::new(config.secret.bytes());
    let entropy: Arc<dyn Entropy> = Arc::new(SystemEntropy);
    let mut core = MasterCore::new(core_config, key, root, others, now, &entropy);
    core.enable_authority(config.secret.bytes());
    core.service.cluster.daemons.host = mooseng_env::host::name();
    core
}
