//! One master and one chunkserver, as processes.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use mooseng_client::{Client, ClientConfig, ClientOptions};
use mooseng_env::reserved_port::ReservedPort;
use mooseng_env::{Clock as _, SystemClock, nonce};
use mooseng_protocol::handshake::{Caller, Endpoint};
use mooseng_protocol::pb;
use mooseng_protocol::principal::{Keyring, Role};
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::status::CallError;
use mooseng_protocol::tls::{NodeOptions, NodeTls};
use mooseng_protocol::transport::FrameStream;
use mooseng_types::format_version::SUPPORTED;

pub(crate) const LIMIT: Duration = Duration::from_secs(60);
const CLUSTER_KEY: [u8; 32] = [0x5a; 32];

pub(crate) struct Cluster {
    pub(crate) master: String,
    pub(crate) chunkserver: String,
    daemons: Vec<Child>,
    dir: tempfile::TempDir,
    _ports: [ReservedPort; 2],
}

/// Waits until `find` returns something.
pub(crate) fn until<T>(what: &str, mut find: impl FnMut() -> Option<T>) -> T {
    let clock = SystemClock::default();
    loop {
        if let Some(found) = find() {
            return found;
        }
        assert!(clock.monotonic() < LIMIT, "waited in vain for {what}");
        clock.sleep(Duration::from_millis(20));
    }
}

fn mooseng() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_mooseng"));
    command.env_clear().stdin(Stdio::null());
    command
}

impl Cluster {
    pub(crate) fn start() -> Self {
        let ports = [(); 2].map(|()| ReservedPort::new().unwrap());
        let [master, chunkserver] = ports.each_ref().map(ReservedPort::address);
        let mut cluster = Self {
            master,
            chunkserver,
            daemons: Vec::new(),
            dir: tempfile::tempdir().unwrap(),
            _ports: ports,
        };
        let (key, disk) = (cluster.path("cluster.key"), cluster.path("disk"));
        fs::write(&key, "5a".repeat(32)).unwrap();
        fs::set_permissions(&key, fs::Permissions::from_mode(0o600)).unwrap();
        fs::create_dir(&disk).unwrap();
        let Self { master, chunkserver, .. } = &cluster;
        let configs = [
            (
                "master",
                format!(
                    "listen = '{master}'\nid = 1\ncopies = 1\npeers = [{{ id = 1, name = 'master', address = '{master}' }}]"
                ),
            ),
            ("chunkserver", format!("listen = '{chunkserver}'\nmasters = ['{master}']\ndisks = [{disk:?}]")),
        ];
        for (name, own) in configs {
            let (data, config) = (cluster.path(name), cluster.path(&format!("{name}.toml")));
            let id = "0123456789abcdef".repeat(2);
            fs::create_dir(&data).unwrap();
            fs::write(
                &config,
                format!("name = '{name}'\ndata = {data:?}\ncluster_id = '{id}'\nkey_file = {key:?}\n{own}"),
            )
            .unwrap();
            let log = fs::File::create(cluster.path(&format!("{name}.log"))).unwrap();
            cluster
                .daemons
                .push(mooseng().args(["daemon", name, "--config"]).arg(config).stderr(log).spawn().unwrap());
        }
        assert!(
            mooseng()
                .args(["key", "admin", "--from"])
                .arg(key)
                .arg("--to")
                .arg(cluster.path("admin.key"))
                .status()
                .unwrap()
                .success()
        );
        until("the CA and the chunkserver", || {
            cluster.assert_running();
            let has_ca =
                !cluster.admin(&cluster.master, &pb::GetSecurityRequest {}).ok()?.authorities.is_empty();
            let space = cluster.call(Role::Client, &cluster.master, &pb::StatFsRequest {}).ok()?.total_bytes;
            (has_ca && space > 0).then_some(())
        });
        cluster
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(crate) fn assert_running(&mut self) {
        assert!(
            self.daemons.iter_mut().all(|daemon| daemon.try_wait().unwrap().is_none()),
            "a daemon has ended"
        );
    }

    /// Runs an administrative command, which must succeed.
    pub(crate) fn run(&self, words: &str) {
        let mut command = mooseng();
        command.current_dir(self.dir.path()).args(["--master", &self.master, "--key-file", "admin.key"]);
        let output = command.args(words.split_whitespace()).output().unwrap();
        assert!(output.status.success(), "{words}: {output:?}");
    }

    /// Exports a directory.
    pub(crate) fn export(&self, name: &str, path: &str, flags: &str) {
        self.run(&format!("export create {name} {path} --output {name}.pem {flags}"));
    }

    fn role_at(&self, address: &str) -> Role {
        if address == self.master { Role::Master } else { Role::Chunkserver }
    }

    fn call<R: Rpc>(&self, role: Role, address: &str, request: &R) -> Result<R::Reply, CallError> {
        let key = Keyring::derive(&CLUSTER_KEY).of(role).clone();
        let hello = pb::Hello::new(role.into(), "test", None, SUPPORTED);
        let caller = Caller::with_endpoint(hello, Some(key), Endpoint::new(NodeTls::in_memory()), nonce);
        FrameStream::connect(address, &caller.to(self.role_at(address)), LIMIT)?.0.call(request, &[], LIMIT)
    }

    pub(crate) fn admin<R: Rpc>(&self, address: &str, request: &R) -> Result<R::Reply, CallError> {
        self.call(Role::Admin, address, request)
    }

    /// Returns how many requests the master and the chunkserver have counted as forbidden.
    pub(crate) fn refusals(&self) -> u64 {
        let master = self.admin(&self.master, &pb::ClusterStatusRequest {}).unwrap().door;
        let chunkserver = self.admin(&self.chunkserver, &pb::ListDisksRequest {}).unwrap().rpc_metrics;
        master.unwrap().forbidden + chunkserver.unwrap().forbidden
    }

    fn options(&self) -> ClientOptions {
        ClientConfig { masters: vec![self.master.clone()], retry_ms: 30_000, ..ClientConfig::default() }
            .into()
    }

    /// Returns a client of the whole namespace.
    pub(crate) fn full_client(&self) -> Arc<Client> {
        Client::connect_with_options(self.options(), Keyring::derive(&CLUSTER_KEY).of(Role::Client).clone())
            .unwrap()
    }

    /// Returns a client that has only the certificate of an export.
    pub(crate) fn client(&self, export: &str) -> Arc<Client> {
        let mut options = self.options();
        options.certificate_file = self.path(&format!("{export}.pem"));
        Client::connect_with_certificate(options).unwrap()
    }

    /// Connects with the certificate of an export, or else with the client key, without the library's own checks.
    pub(crate) fn connect(&self, address: &str, export: Option<&str>, client_id: &[u8]) -> FrameStream {
        let file = export.map(|export| self.path(&format!("{export}.pem")));
        let key = export.is_none().then(|| Keyring::derive(&CLUSTER_KEY).of(Role::Client).clone());
        let node = NodeTls::open(NodeOptions { file, ..NodeOptions::default() }).unwrap();
        let hello = pb::Hello::new(pb::Role::Client, "test", None, SUPPORTED);
        let hello = pb::Hello { client_id: client_id.to_vec().into(), ..hello };
        let caller = Caller::with_endpoint(hello, key, Endpoint::new(node), nonce).to(self.role_at(address));
        // The chunkserver learns of a new export with its next heartbeat.
        until("a connection", || FrameStream::connect(address, &caller, LIMIT).ok()).0
    }
}

#[test]
fn chunkserver_serves_with_only_an_issued_certificate() {
    let mut cluster = Cluster::start();
    cluster.run("cert issue second --role chunkserver --output second.pem");
    let [file, key, data, disk, config] =
        ["second.pem", "absent.key", "second", "second-disk", "second.toml"].map(|name| cluster.path(name));
    [&data, &disk].into_iter().try_for_each(fs::create_dir).unwrap();
    let port = ReservedPort::new().unwrap();
    let listen = port.address();
    let (master, id) = (cluster.master.clone(), "0123456789abcdef".repeat(2));
    let text = format!(
        "name = 'second'\ndata = {data:?}\ncluster_id = '{id}'\nkey_file = {key:?}\ncertificate_file = {file:?}\n\
         listen = '{listen}'\nmasters = ['{master}']\ndisks = [{disk:?}]"
    );
    fs::write(&config, text).unwrap();
    let mut daemon = mooseng();
    daemon.args(["daemon", "chunkserver", "--config"]).arg(config).stderr(Stdio::null());
    cluster.daemons.push(daemon.spawn().unwrap());
    until("the second chunkserver", || {
        cluster.assert_running();
        let servers = cluster.admin(&master, &pb::ClusterStatusRequest {}).ok()?.servers;
        servers.iter().any(|it| it.address == listen).then_some(())
    });
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for daemon in &mut self.daemons {
            drop(daemon.kill().and_then(|()| daemon.wait()));
        }
        if std::thread::panicking() {
            for name in ["master.log", "chunkserver.log"] {
                let log = fs::read(self.path(name)).unwrap_or_default();
                drop(std::io::Write::write_all(
                    &mut std::io::stderr(),
                    &log[log.len().saturating_sub(3000)..],
                ));
            }
        }
    }
}
