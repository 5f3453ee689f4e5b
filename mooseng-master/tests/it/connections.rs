//! Tests a master process with few descriptors, whose connections clients and unauthenticated peers use up.

use std::net::TcpStream;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use mooseng_env::reserved_port::ReservedPort;
use mooseng_env::{Clock as _, SystemClock};
use mooseng_protocol::pb;
use mooseng_protocol::principal::Role;
use mooseng_protocol::status::CallError;
use mooseng_protocol::transport::FrameStream;

use crate::cluster::{CLUSTER, CLUSTER_KEY, caller, hello, saying};

const LIMIT: Duration = Duration::from_secs(20);
const DESCRIPTORS: usize = 256;

struct Master {
    child: Child,
    port: ReservedPort,
    _dir: tempfile::TempDir,
}

impl Master {
    fn start() -> Self {
        let (dir, port) = (tempfile::tempdir().unwrap(), ReservedPort::new().unwrap());
        std::fs::write(dir.path().join("key"), format!("{:02x}", CLUSTER_KEY[0]).repeat(32)).unwrap();
        let (at, listen) = (dir.path().display(), port.address());
        let config = format!(
            "data = '{at}/data'\nlisten = '{listen}'\ncluster_id = '{CLUSTER}'\nkey_file = '{at}/key'\nmetrics_listen = ''\n"
        );
        std::fs::write(dir.path().join("config.toml"), config).unwrap();
        let child = Command::new("sh")
            .args(["-c", &format!("ulimit -n {DESCRIPTORS} && exec \"$0\" --config config.toml")])
            .arg(std::env::var("CARGO_BIN_EXE_mooseng-master").unwrap())
            .current_dir(dir.path())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let master = Self { child, port, _dir: dir };
        retry(|| master.connect(Role::Client)?.call(&pb::StatFsRequest {}, &[], LIMIT));
        master
    }

    fn connect(&self, role: Role) -> Result<FrameStream, CallError> {
        Ok(FrameStream::connect(&self.port.address(), &caller(role), LIMIT)?.0)
    }
}

impl Drop for Master {
    fn drop(&mut self) {
        // This fails only if the process has already exited.
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

fn retry<T>(attempt: impl Fn() -> Result<T, CallError>) -> T {
    let start = Instant::now();
    loop {
        match attempt() {
            Ok(done) => return done,
            Err(error) => assert!(start.elapsed() < LIMIT, "{error}"),
        }
        SystemClock::default().sleep(Duration::from_millis(20));
    }
}

#[test]
fn clients_and_unauthenticated_peers_do_not_lock_out_servers() {
    let master = Master::start();
    let address = master.port.address();
    let session = saying(pb::Hello { node_id: 7, ..hello(Role::Client) });
    let mut clients = Vec::new();
    let refusal = loop {
        match FrameStream::connect(&address, &session, LIMIT) {
            Ok((stream, _)) => clients.push(stream),
            Err(error) => break error,
        }
    };
    assert!(matches!(&refusal, CallError::Unavailable { message } if message.contains("limit")), "{refusal}");
    let crowd: Vec<_> = (0..2 * DESCRIPTORS).map(|_| TcpStream::connect(&address).unwrap()).collect();
    for role in [Role::Master, Role::Chunkserver] {
        master.connect(role).unwrap();
    }
    let status = master.connect(Role::Admin).unwrap().call(&pb::ClusterStatusRequest {}, &[], LIMIT).unwrap();
    let displaced = status.door.unwrap().strangers as usize;
    assert!(displaced >= crowd.len() - DESCRIPTORS / 16, "{displaced}");
    clients
        .iter_mut()
        .for_each(|stream| drop(stream.call(&pb::ClusterStatusRequest {}, &[], LIMIT).unwrap()));
}
