//! Assembles the chunkserver. Components start in order and stop in reverse order.

use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use mooseng_env::config::FurtherAddresses;
use mooseng_env::daemon::{open_files_limit, raise_open_files};
use mooseng_env::{Clock, Disk, Entropy as _, FsDisk, SystemClock, SystemEntropy, Threads, nonce};
use mooseng_protocol::grpc::{CHUNKSERVER_ADMIN, Gateway, Relay};
use mooseng_protocol::handshake::Caller;
use mooseng_protocol::pb;
use mooseng_protocol::principal::Role;
use mooseng_protocol::rpc_metrics::RpcMetrics;
use mooseng_protocol::tls::NodeTls;
use mooseng_protocol::transport::Socket;
use mooseng_types::ClusterId;
use parking_lot::Mutex;

use crate::config::Config;
use crate::control::cell_epochs::CellEpochs;
use crate::control::epoch::Epoch;
use crate::control::heartbeat::{Reporter, Topology};
use crate::control::marks::Marks;
use crate::control::master_list::MasterList;
use crate::copy_events::CopyEvents;
use crate::disk_set::DiskSet;
use crate::error::StartError;
use crate::identity::{ServerUuid, first_start, machine};
use crate::per_disk::PerDisk;
use crate::runtime::backups::BackupService;
use crate::runtime::cluster_clock::ClusterClock;
use crate::runtime::connection::Service;
use crate::runtime::connection_table::Connections;
use crate::runtime::copier::Copier;
use crate::runtime::counters::Counters;
use crate::runtime::credentials::Credentials;
use crate::runtime::descriptors::Descriptors;
use crate::runtime::dispatch::Dispatcher;
use crate::runtime::fetcher::Fetcher;
use crate::runtime::housekeeping::run_housekeeping;
use crate::runtime::io_pool::IoPool;
use crate::runtime::local_admin::LocalAdmin;
use crate::runtime::master_link::{self, LinkContext};
use crate::runtime::metrics::Monitor;
use crate::runtime::peer_probes::PeerProbes;
use crate::runtime::round_trip::RoundTrip;
use crate::runtime::sizing::Machine;
use crate::runtime::write_chain::{BulkLimits, WriteChain};
use crate::scrub::scrubber::Scrubbers;
use crate::store::{DiskState, Store};

/// Interval between checks for overdue downstream replies.
const CHAIN_ROUND: Duration = Duration::from_millis(250);

/// Connections that may wait to be accepted, as when all clients reconnect. `net.core.somaxconn` caps it.
const BACKLOG: i32 = 4096;

/// A running chunkserver. Dropping it stops it.
#[derive(Debug)]
pub struct ChunkServer {
    service: Arc<Service>,
    events: Arc<CopyEvents>,
    fetcher: Arc<Fetcher>,
    connections: Arc<Connections>,
    listener: Arc<TcpListener>,
    local_admin: Option<Arc<LocalAdmin>>,
    address: SocketAddr,
    heartbeat: Duration,
    threads: Threads,
    stopped: AtomicBool,
    refusal: Arc<Mutex<Option<StartError>>>,
}

/// What a server shares with the others in its process.
pub(crate) struct Share {
    /// How many there are, with itself.
    pub(crate) servers: usize,
    /// The certificate and the policy, if another has opened them.
    pub(crate) node: Option<Arc<NodeTls>>,
}

/// Raises the limit on open files, and returns the share of one of `servers`, as far as its memory allows.
fn claim_descriptors(machine: Machine, servers: usize) -> Descriptors {
    raise_open_files();
    let mut descriptors = Descriptors::of(open_files_limit()).divided_by(servers);
    descriptors.connections = descriptors.connections.min(machine.connections_max());
    descriptors
}

/// Reads the masters' epochs, which the backup service shares with the links to the masters.
fn load_epochs(disk: &Arc<dyn Disk>, config: &Config) -> Result<BackupService, StartError> {
    let epoch = Epoch::load(Arc::clone(disk), &config.data)?;
    Ok(BackupService::new(epoch, CellEpochs::load(Arc::clone(disk), &config.data)?))
}

impl ChunkServer {
    /// Starts a chunkserver. It is serving on return, and connects to the masters in the background.
    pub fn start(config: Config) -> Result<Self, StartError> {
        Self::start_with(config, FurtherAddresses::default())
    }

    /// As [`ChunkServer::start`], for a server with several addresses.
    pub fn start_with(config: Config, further: FurtherAddresses) -> Result<Self, StartError> {
        Self::start_beside(config, further, Share { servers: 1, node: None })
    }

    /// Starts one of the servers of a process.
    pub(crate) fn start_beside(
        mut config: Config,
        further: FurtherAddresses,
        share: Share,
    ) -> Result<Self, StartError> {
        config.normalize()?;
        config.check()?;
        let credentials = open_credentials(&config, share.node)?;
        let disk: Arc<dyn Disk> = Arc::new(FsDisk);
        let identity = first_start::open(&*disk, &SystemEntropy, &mut config)?;
        let uuid = identity.uuid;
        let cluster = identity.cluster;
        let (disk_set, states) =
            DiskSet::open(identity, Arc::clone(&disk), &SystemEntropy, &config.data, &config.disks)?;
        let (listener, address) = listen(&config.listen)?;
        let machine = Machine::shared_by(share.servers);
        let descriptors = claim_descriptors(machine, share.servers);

        let events = Arc::<CopyEvents>::default();
        let store = Arc::new(open_store(&config, &disk_set, states, &disk, cluster, Arc::clone(&events))?);
        store.limit_open_copies(descriptors.open_copies);
        let clock: Arc<dyn Clock> = Arc::new(SystemClock::default());
        let (hello, greeting) = introductions(&config, cluster)?;
        credentials.endpoint.node().set_cluster(cluster);
        let caller = credentials.caller(hello.clone(), Role::Chunkserver);
        caller.announce(config.advertised(address), further.storage_address, further.other_addresses);
        let rpc_metrics = Arc::<RpcMetrics>::default();
        let round_trip = Arc::<RoundTrip>::default();
        let limits = BulkLimits::new(machine.bulk_connections_per_link(), descriptors.connections);
        let service = Arc::new(Service {
            gateway: gateway(&config, &credentials, &rpc_metrics)?,
            scrubbers: Arc::new(Scrubbers::new(&store, config.scrub_period())),
            store,
            disk_set,
            events: Arc::clone(&events),
            machine,
            pools: start_pools(&config, machine)?,
            replies: config.disks.iter().map(|_| Default::default()).collect(),
            chain: WriteChain::new(uuid, caller.clone(), Arc::clone(&clock), Arc::clone(&round_trip), limits),
            incoming_links: Default::default(),
            copier: Copier::new(caller.clone(), machine.copier_bytes()),
            backups: load_epochs(&disk, &config)?,
            peer_probes: PeerProbes::new(caller.clone()),
            round_trip,
            credentials,
            clock,
            greeting,
            rpc_metrics,
            counters: Counters::default(),
            slow_warnings: Arc::default(),
            audit: Default::default(),
            cluster_clock: ClusterClock::default(),
            balance_percent: AtomicU64::new(0),
        });
        let fetcher = Fetcher::new(Arc::clone(&service), caller, config.fetches, config.fetch_bytes_per_s);
        let reporter = reporter(&service, &config, uuid, address);
        let masters = service.credentials.caller(hello, Role::Master);
        let masters = masters.enrolling(&host_of(&config, address));
        let context = Arc::new(link_context(&service, &fetcher, &config, address, reporter, masters));
        let server = Self {
            service,
            events,
            fetcher,
            connections: Arc::new(Connections::new(descriptors.connections)),
            listener: Arc::new(listener),
            local_admin: LocalAdmin::bind(&config, &context),
            address,
            heartbeat: context.heartbeat,
            threads: Threads::default(),
            stopped: AtomicBool::new(false),
            refusal: Arc::clone(&context.refusal),
        };
        server.spawn_all(&context).map_err(StartError::io("start threads"))?;
        tracing::info!(name = config.name, %address, copies = server.service.store.copies(), "serving");
        Ok(server)
    }

    /// Returns the RPC metrics since startup, including refusals.
    #[must_use]
    pub fn rpc_metrics(&self) -> &RpcMetrics {
        &self.service.rpc_metrics
    }

    /// Returns its certificate and policy.
    pub(crate) fn node(&self) -> Arc<NodeTls> {
        Arc::clone(self.service.credentials.endpoint.node())
    }

    /// Returns the source of the server's metrics and readiness.
    pub(crate) fn monitor(&self) -> Arc<Monitor> {
        let service = Arc::clone(&self.service);
        let fetcher = Arc::clone(&self.fetcher);
        Arc::new(Monitor { service, fetcher, heartbeat: self.heartbeat })
    }

    /// Waits until the server stops. Fails if it does so by itself, because the leader has refused it.
    pub(crate) fn wait(&self) -> Result<(), StartError> {
        while !self.events.stopping() {
            self.events.wait_for_stop(Duration::from_secs(3600));
        }
        self.refusal.lock().take().map_or(Ok(()), Err)
    }

    /// Returns the listen address.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Shuts down cleanly: refuses new requests, finishes those in flight, and makes every copy clean and durable.
    /// Idempotent.
    pub fn stop(&self) {
        if self.stopped.swap(true, Ordering::AcqRel) {
            return;
        }
        self.connections.stop(&self.listener);
        self.service.gateway.stop();
        self.fetcher.stop();
        self.events.stop();
        if let Some(admin) = &self.local_admin {
            admin.stop();
        }
        self.threads.join();
        self.service.chain.close();
        for pool in self.service.pools.iter() {
            pool.stop();
        }
        self.fetcher.clear();
        let now = self.service.clock.monotonic();
        self.service.store.close(now);
        for scrubber in self.service.scrubbers.iter() {
            scrubber.save(&self.service.store, now, true);
        }
        self.service.disk_set.release_all();
        tracing::info!("stopped");
    }

    fn spawn_all(&self, context: &Arc<LinkContext>) -> std::io::Result<()> {
        let service = Arc::clone(&self.service);
        let connections = Arc::clone(&self.connections);
        let listener = Arc::clone(&self.listener);
        self.threads.spawn("accept", move || accept(&service, &connections, &listener))?;
        let service = Arc::clone(&self.service);
        let events = Arc::clone(&self.events);
        let connections = Arc::clone(&self.connections);
        self.threads.spawn("housekeeping", move || run_housekeeping(&service, &connections, &events))?;
        let service = Arc::clone(&self.service);
        let events = Arc::clone(&self.events);
        self.threads.spawn("chain", move || {
            while !events.stopping() {
                service.chain.check_health();
                events.wait_for_stop(CHAIN_ROUND);
            }
        })?;
        let service = Arc::clone(&self.service);
        self.threads
            .spawn("peer-probes", move || service.peer_probes.run(&*service.clock, &service.events))?;
        if let Some(admin) = self.local_admin.clone() {
            self.threads.spawn("local-admin", move || admin.run())?;
        }
        let context = Arc::clone(context);
        self.threads.spawn("master-links", move || master_link::maintain_links(&context))
    }
}

impl Drop for ChunkServer {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Returns how this server describes itself as a caller and as a callee.
fn introductions(config: &Config, cluster: ClusterId) -> Result<(pb::Hello, pb::HelloReply), StartError> {
    let levels = config.levels()?;
    let region = || config.region.clone();
    let hello = pb::Hello::new(pb::Role::Chunkserver, &config.name, Some(cluster), levels);
    let greeting = pb::HelloReply::new(&config.name, cluster, levels);
    let version = mooseng_env::version::text().into();
    let host = mooseng_env::host::name();
    Ok((
        pb::Hello { region: region(), version, host, ..hello },
        pb::HelloReply { region: region(), ..greeting },
    ))
}

fn open_credentials(config: &Config, shared: Option<Arc<NodeTls>>) -> Result<Credentials, StartError> {
    let credentials = Credentials::open(config, shared)?;
    // An operator can correct the clock or replace the file while the server runs.
    if let Err(error) = credentials.check_expiry() {
        tracing::error!(%error, "this server cannot authenticate; starting anyway");
    }
    Ok(credentials)
}

fn gateway(config: &Config, own: &Credentials, metrics: &Arc<RpcMetrics>) -> Result<Gateway, StartError> {
    let keys = own.keys.as_ref();
    let node = Arc::clone(own.endpoint.node());
    Ok(Gateway::new(Relay::new(CHUNKSERVER_ADMIN, keys, node, config.levels()?, Arc::clone(metrics), nonce)))
}

/// Returns the advertised host, without the brackets of an IPv6 address.
fn host_of(config: &Config, own: SocketAddr) -> String {
    let address = config.advertised(own);
    address.rsplit_once(':').map_or(&*address, |(host, _)| host).trim_matches(['[', ']']).to_owned()
}

/// Builds the reporter for this server, which listens on `address`.
fn reporter(service: &Service, config: &Config, uuid: ServerUuid, address: SocketAddr) -> Reporter {
    Reporter {
        store: Arc::clone(&service.store),
        events: Arc::clone(&service.events),
        scrubbers: Arc::clone(&service.scrubbers),
        uuid: uuid.bytes(),
        name: config.name.clone(),
        topology: Topology::of(config),
        address: config.advertised(address),
        number: AtomicU32::new(0),
        marks: Marks::default(),
        rpc_metrics: Arc::clone(&service.rpc_metrics),
    }
}

fn link_context(
    service: &Arc<Service>,
    fetcher: &Arc<Fetcher>,
    config: &Config,
    address: SocketAddr,
    reporter: Reporter,
    caller: Caller,
) -> LinkContext {
    LinkContext {
        machine: machine::id(&reporter.address, address),
        reporter,
        caller,
        data: config.data.clone(),
        instance: SystemEntropy.next_u64().max(1),
        refusal: Arc::default(),
        dispatcher: Dispatcher::new(Arc::clone(service), Arc::clone(fetcher)),
        leader: Mutex::default(),
        heartbeat: Duration::from_millis(config.heartbeat_ms),
        configured: config.masters.iter().cloned().collect(),
        discovered: Mutex::new(MasterList::load(Arc::new(FsDisk), &config.data, &config.masters)),
        cell_epochs: Arc::clone(&service.backups.cell_epochs),
        epoch: Arc::clone(&service.backups.epoch),
    }
}

fn open_store(
    config: &Config,
    disk_set: &DiskSet,
    states: Vec<DiskState>,
    disk: &Arc<dyn Disk>,
    cluster: ClusterId,
    events: Arc<CopyEvents>,
) -> Result<Store, StartError> {
    let disks = config.disks.iter().zip(states).map(|(root, state)| (Arc::clone(disk), root.clone(), state));
    let store = Store::open_as(disks.collect(), cluster, config.reserve_bytes, events)
        .map_err(StartError::io("open the disks"))?;
    for disk in store.disks().iter() {
        if let Some(reason) = disk_set.why_missing(disk.root()) {
            disk.set_unusable(DiskState::ReadWrite, &reason);
        }
    }
    Ok(store)
}

fn start_pools(config: &Config, machine: Machine) -> Result<PerDisk<IoPool>, StartError> {
    let start = |(number, root): (usize, &PathBuf)| {
        IoPool::start(&format!("disk{number}"), machine.disk_at(root, config.disks.len(), config))
    };
    let pools: Result<_, _> = config.disks.iter().enumerate().map(start).collect();
    pools.map_err(StartError::io("start the disks' threads"))
}

fn listen(address: &str) -> Result<(TcpListener, SocketAddr), StartError> {
    // A second `listen` on a listening socket only changes its backlog.
    let raise_backlog = |listener| Ok(rustix::net::listen(&listener, BACKLOG).map(|()| listener)?);
    let bound = mooseng_env::config::listen_address(address)
        .and_then(mooseng_env::listener::bind)
        .and_then(raise_backlog);
    let bound = bound.and_then(|listener| listener.local_addr().map(|own| (listener, own)));
    // A later attempt may succeed, so this is not a configuration error.
    bound.map_err(StartError::io(&format!(
        "listen on {address} (stop what uses the port, or choose another address)"
    )))
}

fn accept(service: &Arc<Service>, connections: &Arc<Connections>, listener: &TcpListener) {
    loop {
        let accepted = listener.accept();
        if connections.is_stopping() {
            return;
        }
        match accepted {
            Ok((socket, peer)) => connections.begin(service, Arc::new(Socket::accepted(socket)), peer.ip()),
            Err(error) => {
                tracing::warn!(%error, "failed to accept a connection; retrying");
                // The likely cause is a lack of descriptors, so an immediate retry would only burn CPU.
                service.clock.sleep(Duration::from_millis(50));
            }
        }
    }
}
