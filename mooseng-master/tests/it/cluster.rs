//! Test cluster: masters on the loopback interface, and a client that retries each request until it gets a reply.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use mooseng_env::reserved_port::ReservedPort;
use mooseng_env::{Clock, SystemClock, Threads};
use mooseng_master::cache_config::CacheConfig;
use mooseng_master::config::{Config, Peer};
use mooseng_master::server::{Ended, Inbox, Server};
use mooseng_protocol::handshake::Caller;
use mooseng_protocol::pb;
use mooseng_protocol::principal::{Keyring, Role};
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::status::CallError;
use mooseng_protocol::transport::FrameStream;
use mooseng_types::ClusterId;
use mooseng_types::format_version::SUPPORTED;

pub(crate) const CLUSTER: ClusterId = ClusterId::from_bytes([3; 16]);
pub(crate) const CLUSTER_KEY: [u8; 32] = [7; 32];
/// Only a step that hangs takes this long.
pub(crate) const LIMIT: Duration = Duration::from_secs(60);

struct Running {
    inbox: Arc<Inbox>,
    thread: JoinHandle<std::io::Result<Ended>>,
}

pub(crate) struct TestCluster {
    dir: tempfile::TempDir,
    peers: Vec<Peer>,
    ports: Vec<ReservedPort>,
    /// Groups that each master hosts.
    pub(crate) cells: u16,
    /// The clocks of the masters that do not use the system's.
    pub(crate) clocks: BTreeMap<u64, Arc<dyn Clock>>,
    /// The listen addresses that differ from the announced ones.
    pub(crate) listen: BTreeMap<u64, String>,
    running: BTreeMap<u64, Running>,
}

impl TestCluster {
    pub(crate) fn new(count: u64) -> Self {
        Self::with_cells(count, 1)
    }

    pub(crate) fn with_cells(count: u64, cells: u16) -> Self {
        Self::start_all(count, cells, BTreeMap::new())
    }

    /// Starts a master for each clock.
    pub(crate) fn with_clocks(clocks: &[Arc<impl Clock>]) -> Self {
        let by_id = (1..).zip(clocks).map(|(id, clock)| (id, Arc::clone(clock) as Arc<dyn Clock>));
        Self::start_all(clocks.len() as u64, 1, by_id.collect())
    }

    fn start_all(count: u64, cells: u16, clocks: BTreeMap<u64, Arc<dyn Clock>>) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut cluster = Self {
            dir,
            peers: Vec::new(),
            ports: Vec::new(),
            cells,
            clocks,
            listen: BTreeMap::new(),
            running: BTreeMap::new(),
        };
        (1..=count).for_each(|id| cluster.add_peer(id));
        (1..=count).for_each(|id| cluster.start(id));
        cluster
    }

    /// Starts another master, which sends a join request.
    pub(crate) fn start_another(&mut self) -> u64 {
        let id = self.peers.last().unwrap().id + 1;
        self.add_peer(id);
        self.start(id);
        id
    }

    fn add_peer(&mut self, id: u64) {
        let port = ReservedPort::new().unwrap();
        self.peers.push(Peer { id, name: format!("master-{id}"), address: port.address() });
        self.ports.push(port);
    }

    /// Gives a master another address, in the configuration of all that start later.
    pub(crate) fn set_address(&mut self, id: u64, address: String) {
        self.peers.iter_mut().find(|peer| peer.id == id).unwrap().address = address;
    }

    pub(crate) fn unused_address(&mut self) -> String {
        self.ports.push(ReservedPort::new().unwrap());
        self.ports.last().unwrap().address()
    }

    pub(crate) fn data(&self, id: u64) -> PathBuf {
        self.dir.path().join(format!("master-{id}"))
    }

    /// Erases the disk of a stopped master.
    pub(crate) fn wipe(&self, id: u64) {
        std::fs::remove_dir_all(self.data(id)).unwrap();
    }

    pub(crate) fn config(&self, id: u64) -> Config {
        let data = self.data(id);
        std::fs::create_dir_all(&data).unwrap();
        Config {
            name: format!("master-{id}"),
            number: u16::try_from(id).unwrap(),
            data,
            listen: self.listen.get(&id).cloned().unwrap_or_else(|| self.address(id)),
            grpc_listen: None,
            bootstrap: true,
            cluster: CLUSTER,
            secret: mooseng_env::secret::Secret::take(&mut CLUSTER_KEY.clone()),
            peers: self.peers.clone(),
            copies: 2,
            heartbeat: Duration::from_millis(50),
            election: Duration::from_millis(250),
            region: String::new(),
            rtt_max: Duration::ZERO,
            session_timeout: Duration::from_secs(30),
            cache: CacheConfig::new(1 << 20),
            log_keep_bytes: 4 << 10,
            levels: SUPPORTED,
            cells: self.cells,
            metrics_listen: String::new(),
            json_logs: false,
            certificate_file: None,
            accept_revoked_keys: false,
        }
    }

    pub(crate) fn start(&mut self, id: u64) {
        self.try_start(id).unwrap();
    }

    pub(crate) fn try_start(&mut self, id: u64) -> anyhow::Result<()> {
        let clock = self.clocks.get(&id).cloned().unwrap_or_else(|| Arc::new(SystemClock::default()));
        let threads = Arc::new(Threads::default());
        let server = Server::open(&self.config(id), clock, &threads)?;
        let inbox = server.inbox();
        let thread = std::thread::spawn(move || {
            let served = server.run();
            threads.join();
            served
        });
        self.running.insert(id, Running { inbox, thread });
        Ok(())
    }

    pub(crate) fn stop(&mut self, id: u64) {
        let running = self.running.remove(&id).unwrap();
        running.inbox.stop();
        running.thread.join().unwrap().unwrap();
    }

    /// Waits until a master detects that its log lacks acknowledged entries.
    pub(crate) fn loses_its_log(&mut self, id: u64) {
        let running = self.running.remove(&id).unwrap();
        assert_eq!(running.thread.join().unwrap().unwrap(), Ended::LostLog);
    }

    /// Waits for a master to exit on its own, and returns the reason.
    pub(crate) fn end_of(&mut self, id: u64) -> std::io::Error {
        self.running.remove(&id).unwrap().thread.join().unwrap().unwrap_err()
    }

    pub(crate) fn address(&self, id: u64) -> String {
        self.peers.iter().find(|peer| peer.id == id).unwrap().address.clone()
    }

    /// Waits until a condition holds.
    pub(crate) fn until(&self, what: &str, is_so: impl Fn() -> bool) {
        let start = Instant::now();
        while !is_so() {
            assert!(start.elapsed() < LIMIT, "{what}");
            SystemClock::default().sleep(Duration::from_millis(20));
        }
    }

    /// Returns a client that contacts only this master.
    pub(crate) fn client_of(&self, id: u64) -> Client {
        Client { addresses: vec![self.address(id)], id: 1, cell: 0, links: BTreeMap::new() }
    }

    pub(crate) fn client(&self) -> Client {
        Client {
            addresses: self.peers.iter().map(|peer| peer.address.clone()).collect(),
            id: 1,
            cell: 0,
            links: BTreeMap::new(),
        }
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        let left: Vec<u64> = self.running.keys().copied().collect();
        left.into_iter().for_each(|id| self.stop(id));
    }
}

/// Returns a test hello message for this role.
pub(crate) fn hello(role: Role) -> pb::Hello {
    let hello = pb::Hello::new(role.into(), "test", Some(CLUSTER), SUPPORTED);
    pb::Hello { client_id: vec![1; 16].into(), ..hello }
}

/// Returns a caller that sends `hello` and has its role's key.
pub(crate) fn saying(hello: pb::Hello) -> Caller {
    let role = Role::from_wire(hello.role()).unwrap();
    Caller::new(hello, Keyring::derive(&CLUSTER_KEY).of(role).clone(), mooseng_env::nonce)
}

pub(crate) fn caller(role: Role) -> Caller {
    saying(hello(role))
}

/// A client that sends each request in a permitted role.
pub(crate) struct Client {
    addresses: Vec<String>,
    /// The byte that is repeated to form its client id.
    id: u8,
    cell: u32,
    links: BTreeMap<Role, Link>,
}

/// One role's connection to the master that replied last.
#[derive(Default)]
struct Link {
    next: usize,
    stream: Option<FrameStream>,
}

impl Client {
    /// Binds its connections to a cell.
    pub(crate) fn in_cell(self, cell: u16) -> Self {
        Self { cell: cell.into(), links: BTreeMap::new(), ..self }
    }

    /// Switches to another client id.
    pub(crate) fn become_client(&mut self, id: u8) {
        if std::mem::replace(&mut self.id, id) != id {
            self.links.remove(&Role::Client);
        }
    }

    /// Retries `request` until any master replies.
    pub(crate) fn call<R: Rpc>(&mut self, request: &R) -> Result<R::Reply, CallError> {
        let start = Instant::now();
        loop {
            let error = match self.try_call(request) {
                Err(error) if error.is_retryable() => error,
                other => return other,
            };
            assert!(start.elapsed() < LIMIT, "no master answers: {error}");
            if !matches!(error, CallError::Unavailable { .. }) {
                let link = self.links.entry(R::SENDERS[0]).or_default();
                link.stream = None;
                link.next += 1;
            }
            // There is no event to wait for between attempts.
            SystemClock::default().sleep(Duration::from_millis(5));
        }
    }

    pub(crate) fn try_call<R: Rpc>(&mut self, request: &R) -> Result<R::Reply, CallError> {
        let second = Duration::from_secs(1);
        let link = self.links.entry(R::SENDERS[0]).or_default();
        if link.stream.is_none() {
            let address = &self.addresses[link.next % self.addresses.len()];
            let hello =
                pb::Hello { client_id: vec![self.id; 16].into(), cell: self.cell, ..hello(R::SENDERS[0]) };
            link.stream = Some(FrameStream::connect(address, &saying(hello), second)?.0);
        }
        link.stream.as_mut().unwrap().call(request, &[], second)
    }

    /// Polls the leader's status until `enough` returns true.
    pub(crate) fn wait_for(&mut self, what: &str, enough: impl Fn(&pb::ClusterStatusReply) -> bool) {
        let start = Instant::now();
        loop {
            self.call(&pb::StatFsRequest {}).unwrap();
            let status = self.call(&pb::ClusterStatusRequest {}).unwrap();
            if enough(&status) {
                return;
            }
            assert!(start.elapsed() < LIMIT, "{what}: {status:?}");
            SystemClock::default().sleep(Duration::from_millis(20));
        }
    }

    /// Returns the number of the current leader.
    pub(crate) fn leader(&mut self) -> u64 {
        self.call(&pb::StatFsRequest {}).unwrap();
        let status = self.call(&pb::ClusterStatusRequest {}).unwrap();
        status.masters.iter().find(|master| master.role == "leader").unwrap().id
    }
}
