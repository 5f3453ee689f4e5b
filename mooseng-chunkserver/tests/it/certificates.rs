//! Chunkservers that have a certificate and no cluster key.

use std::net::TcpListener;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use mooseng_chunkserver::{ChunkServer, Config};
use mooseng_protocol::frame::{FLAG_REPLY, Header};
use mooseng_protocol::handshake::{Caller, Endpoint, Verifier};
use mooseng_protocol::pb;
use mooseng_protocol::principal::Role;
use mooseng_protocol::rpc::Rpc as _;
use mooseng_protocol::status::CallError;
use mooseng_protocol::tls::{self, Authority, IdentityFile, NodeKey, NodeTls, Request, Subject, Update};
use mooseng_protocol::token::TokenKey;
use mooseng_protocol::transport::{FrameStream, Socket};
use mooseng_types::{ChunkCause, ClusterId, FsError};

use crate::support::{
    CLUSTER, Server, TIMEOUT, caller, cluster, config, fault, hello, pattern, read_request, token, write,
    write_request,
};

const WRITABLE: u32 = 1;
const READ_ONLY: u32 = 2;

/// A CA, and a master that only hands out the policy.
struct Cluster {
    authority: Authority,
    master: Arc<Endpoint>,
    address: String,
}

fn token_key() -> TokenKey {
    TokenKey::from_derived(TokenKey::new(&[0x42; 32]).derived())
}

/// Returns a token for writing chunk 7, signed with the token key.
fn chunk_token() -> Bytes {
    let token = TokenKey::new(&[0x42; 32]).verify(&token(7, 1, 1, true), 0).unwrap();
    token_key().sign(&token).to_vec().into()
}

fn issue(authority: &Authority, key: &NodeKey, role: Role, export: u32) -> tls::Chain {
    let (cluster, name) = (ClusterId::parse(CLUSTER).unwrap(), "test".into());
    let subject = Subject { cluster, role, name, export, enrolled_with: pb::SharedKey::None };
    let request = Request::parse(&key.request("").unwrap()).unwrap();
    authority.issue(&request, &subject, Duration::from_secs(3600), tls::now()).unwrap()
}

fn endpoint(authority: &Authority, role: Role, export: u32, policy: pb::SecurityPolicy) -> Arc<Endpoint> {
    let node = NodeTls::in_memory();
    let chain = issue(authority, &node.key(), role, export);
    node.adopt(Update { chain, policy: Some(policy), token_key: None }).unwrap();
    Endpoint::new(node)
}

fn serve_as_master(master: &Endpoint, mut stream: FrameStream) -> Result<(), CallError> {
    let greet = |_: &pb::Hello, _: &_| {
        let policy = master.node().policy().map(|policy| policy.message().clone());
        Ok(pb::HelloReply { cluster_id: cluster().into(), policy, ..Default::default() })
    };
    let verifier = Verifier { keys: None, endpoint: master, region: "" };
    let Ok(_) = stream.accept(&verifier, mooseng_env::nonce(), greet) else { return Ok(()) };
    loop {
        let request = stream.reader().receive()?.header;
        let header = Header { flags: FLAG_REPLY, ..request };
        let policy = Some(master.node().policy_version().into());
        match request.kind {
            pb::HeartbeatRequest::KIND => {
                stream.writer().send(header, &pb::HeartbeatReply { policy, ..Default::default() }, &[])?;
            }
            _ => stream.writer().send(header, &pb::RegisterServerReply { server: 3 }, &[])?,
        }
    }
}

impl Cluster {
    fn new(principal_connections_max: u32) -> Self {
        let authority = Authority::generate(ClusterId::parse(CLUSTER).unwrap(), tls::now()).unwrap();
        let export = |export| pb::ExportAccess { export, read_only: export == READ_ONLY, networks: vec![] };
        let policy = pb::SecurityPolicy {
            version: Some(pb::PolicyVersion { epoch: 1, number: 1 }),
            mode: pb::TlsMode::Required.into(),
            authorities: vec![authority.certificate().clone()],
            exports: [WRITABLE, READ_ONLY].map(export).into(),
            principal_connections_max,
            ..Default::default()
        };
        let master = endpoint(&authority, Role::Master, 0, policy);
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let (address, serving) = (listener.local_addr().unwrap().to_string(), Arc::clone(&master));
        std::thread::spawn(move || {
            while let Ok((socket, _)) = listener.accept() {
                let Ok(stream) = FrameStream::new(Socket::accepted(socket)) else { continue };
                let master = Arc::clone(&serving);
                std::thread::spawn(move || drop(serve_as_master(&master, stream)));
            }
        });
        Self { authority, master, address }
    }

    fn policy(&self) -> pb::SecurityPolicy {
        self.master.node().policy().unwrap().message().clone()
    }

    fn change(&self, edit: impl FnOnce(&mut pb::SecurityPolicy)) {
        let mut policy = self.policy();
        policy.version.as_mut().unwrap().number += 1;
        edit(&mut policy);
        self.master.node().adopt(Update { policy: Some(policy), ..Update::default() }).unwrap();
    }

    fn config(&self, dir: &std::path::Path, role: Role) -> Config {
        let config =
            Config { certificate_file: dir.join("node.pem"), ..config(dir, vec![self.address.clone()]) };
        std::fs::remove_file(&config.key_file).unwrap();
        let key = NodeKey::generate().unwrap();
        let chain = issue(&self.authority, &key, role, 0);
        let file = IdentityFile { key, chain, policy: Some(self.policy()), token_key: Some(token_key()) };
        file.store(&config.certificate_file).unwrap();
        config
    }

    fn server(&self) -> Server {
        let dir = tempfile::tempdir().unwrap();
        Server { server: ChunkServer::start(self.config(dir.path(), Role::Chunkserver)).unwrap(), dir }
    }

    fn client(&self, export: u32) -> Caller {
        let endpoint = endpoint(&self.authority, Role::Client, export, self.policy());
        Caller::with_endpoint(hello(Role::Client), None, endpoint, mooseng_env::nonce).to(Role::Chunkserver)
    }
}

fn connect(server: &Server, caller: &Caller) -> Result<FrameStream, CallError> {
    FrameStream::connect(&server.address(), caller, TIMEOUT).map(|(stream, _)| stream)
}

fn put(stream: &mut FrameStream, bytes: &[u8], chain: &[String]) -> Result<(), CallError> {
    let at =
        |address: &String| pb::ServerAddress { server: 2, address: address.clone(), ..Default::default() };
    write(stream, &write_request(&chunk_token(), 7, 0, bytes, &Vec::from_iter(chain.iter().map(at))), bytes)
}

fn get(stream: &mut FrameStream) -> Result<Vec<u8>, CallError> {
    stream.call(
        &pb::ReadChunkRequest { token: chunk_token(), ..read_request(7, 1, 0, 1 << 20) },
        &[],
        TIMEOUT,
    )?;
    let mut bytes = vec![0; stream.reader().payload_left()];
    stream.reader().read_payload(&mut bytes)?;
    Ok(bytes)
}

fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let begun = Instant::now();
    while !condition() {
        assert!(begun.elapsed() < TIMEOUT, "timed out waiting until {what}");
        std::thread::park_timeout(Duration::from_millis(10));
    }
}

#[test]
fn chain_of_servers_without_keys_stores_data_and_resumes_sessions() {
    let cluster = Cluster::new(0);
    let (first, second, client) = (cluster.server(), cluster.server(), cluster.client(0));
    let (mut stream, bytes) = (connect(&first, &client).unwrap(), pattern(300_000, 1));
    put(&mut stream, &bytes, &[second.address()]).unwrap();
    assert!(stream.socket().is_encrypted() && get(&mut stream).unwrap() == bytes);
    assert!(get(&mut connect(&second, &client).unwrap()).unwrap() == bytes);
    assert!(connect(&second, &client).unwrap().socket().tls().unwrap().resumed);

    let earlier = write(&mut stream, &write_request(&token(7, 1, 1, true), 7, 0, b"x", &[]), b"x");
    assert_eq!(fault(&earlier.unwrap_err()), Some((0, ChunkCause::TokenExpired)));
    assert!(connect(&first, &caller(Role::Client)).is_err(), "the server cannot check a key");
}

#[test]
fn chain_does_not_continue_to_a_master() {
    let cluster = Cluster::new(0);
    let server = cluster.server();
    let mut stream = connect(&server, &cluster.client(0)).unwrap();
    let error = put(&mut stream, b"x", std::slice::from_ref(&cluster.address)).unwrap_err();
    assert!(error.to_string().contains("not trusted"), "{error}");
}

#[test]
fn read_only_export_changes_nothing_despite_write_token() {
    let cluster = Cluster::new(0);
    let server = cluster.server();
    let mut writer = connect(&server, &cluster.client(WRITABLE)).unwrap();
    put(&mut writer, b"original", &[]).unwrap();
    let mut reader = connect(&server, &cluster.client(READ_ONLY)).unwrap();
    let truncate = pb::TruncateChunkRequest { token: chunk_token(), chunk: 7, ..Default::default() };
    let sync = pb::SyncChunkRequest { token: chunk_token(), chunk: 7, ..Default::default() };
    for result in [
        put(&mut reader, b"changed!", &[]),
        reader.call(&truncate, &[], TIMEOUT).map(drop),
        reader.call(&sync, &[], TIMEOUT).map(drop),
        reader.call(&pb::CopyRangeRequest::default(), &[], TIMEOUT).map(drop),
    ] {
        assert!(matches!(result, Err(CallError::Refused(FsError::ReadOnly))), "{result:?}");
    }
    assert_eq!(server.server.rpc_metrics().rejections().requests(), 4);
    assert_eq!(get(&mut reader).unwrap(), b"original");

    cluster.change(|policy| policy.exports[0].read_only = true);
    wait_until("the open connection is read-only", || put(&mut writer, b"original", &[]).is_err());
    assert_eq!(get(&mut writer).unwrap(), b"original");
}

#[test]
fn new_policy_closes_refused_connections_and_survives_a_restart() {
    let cluster = Cluster::new(0);
    let server = cluster.server();
    let (revoked, removed) = (cluster.client(0), cluster.client(READ_ONLY));
    let mut innocent = connect(&server, &cluster.client(WRITABLE)).unwrap();
    put(&mut innocent, b"data", &[]).unwrap();
    let open = [&revoked, &removed].map(|caller| connect(&server, caller).unwrap());
    let node = revoked.endpoint().unwrap().node().key().node();
    cluster.change(|policy| {
        policy.revoked_nodes.push(node.as_bytes().to_vec().into());
        policy.exports.pop();
    });
    for mut stream in open {
        wait_until("the connection is closed", || get(&mut stream).is_err());
    }
    assert_eq!(get(&mut innocent).unwrap(), b"data");

    let Server { server, dir } = server;
    drop(server);
    let alone = Config { certificate_file: dir.path().join("node.pem"), ..config(dir.path(), vec![]) };
    let server = Server { server: ChunkServer::start(alone).unwrap(), dir };
    for caller in [revoked, removed] {
        let refused = connect(&server, &caller);
        assert!(matches!(refused, Err(CallError::Denied { .. })), "{refused:?}");
    }
    let denials = || server.server.rpc_metrics().rejections().denials().values().sum::<u64>();
    wait_until("both are counted", || denials() == 2);
}

#[test]
fn principal_at_its_limit_replaces_only_its_own_connections() {
    let cluster = Cluster::new(2);
    let (server, greedy) = (cluster.server(), cluster.client(0));
    let mut other = connect(&server, &cluster.client(0)).unwrap();
    put(&mut other, b"data", &[]).unwrap();
    let mut open = Vec::new();
    wait_until("idle connections make room", || {
        match connect(&server, &greedy) {
            Ok(stream) => open.push(stream),
            Err(error) => assert_eq!(fault(&error), Some((0, ChunkCause::Busy)), "{error}"),
        }
        open.len() == 5
    });
    let usable = open.iter_mut().filter_map(|stream| get(stream).ok()).count();
    assert!((1..=2).contains(&usable), "{usable}");
    assert_eq!(get(&mut other).unwrap(), b"data");
}

#[test]
fn certificate_replaces_the_key_only_with_the_right_role() {
    let (cluster, dir) = (Cluster::new(0), tempfile::tempdir().unwrap());
    for (role, code) in [(Role::Chunkserver, 0), (Role::Client, 2)] {
        let path = dir.path().join("config.toml");
        std::fs::write(&path, mooseng_env::config::show(&cluster.config(dir.path(), role))).unwrap();
        let mut command =
            std::process::Command::new(std::env::var("CARGO_BIN_EXE_mooseng-chunkserver").unwrap());
        let output = command.arg("--check-config").arg("--config").arg(path).output().unwrap();
        let errors = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(code), "{errors}");
        assert_eq!(errors.contains("is for the role client"), code == 2, "{errors}");
    }
}

#[test]
fn restore_reads_backups_only_with_their_secret_and_changes_none() {
    use mooseng_protocol::backup::{BackupKey, hash};
    use mooseng_protocol::principal::Keyring;

    let masters = Cluster::new(0);
    let server = masters.server();
    let connect = |server: &Server, role: Role, is_certified: bool| {
        let key = Keyring::for_restore(token_key().derived()).of(role).clone();
        let (key, endpoint) = if is_certified {
            (None, Arc::clone(&masters.master))
        } else {
            (Some(key), Endpoint::new(NodeTls::in_memory()))
        };
        let hello = pb::Hello::new(role.into(), "test", None, mooseng_types::format_version::SUPPORTED);
        let caller = Caller::with_endpoint(hello, key, endpoint, mooseng_env::nonce).to(Role::Chunkserver);
        FrameStream::connect(&server.server.address().to_string(), &caller, TIMEOUT).map(|it| it.0)
    };
    let [mut master, mut restore] = [true, false].map(|it| connect(&server, Role::Master, it).unwrap());
    let key = BackupKey::new(&[0x42; 32]);
    let archive = key.header(&pb::BackupHeader {
        id: "1".into(),
        cluster_id: cluster().into(),
        cells: vec![0],
        secret_hash: hash(&key.secret("1")),
        ..Default::default()
    });
    for (offset, data) in [(0, archive.clone()), (archive.len() as u64, Bytes::new())] {
        let write = pb::WriteBackupRequest { id: "1".into(), offset, data, space_percent: 5 };
        restore.call(&write, &[], TIMEOUT).unwrap_err();
        master.call(&write, &[], TIMEOUT).unwrap();
    }
    restore
        .call(&pb::PruneBackupsRequest { ids: vec!["1".into()], servers: vec![] }, &[], TIMEOUT)
        .unwrap_err();
    let mut read =
        |secret| restore.call(&pb::ReadBackupRequest { id: "1".into(), offset: 0, secret }, &[], TIMEOUT);
    read(key.secret("2")).unwrap_err();
    assert_eq!(read(key.secret("1")).unwrap().data, archive);
    for role in [Role::Admin, Role::Client, Role::Chunkserver] {
        assert!(connect(&server, role, false).is_err(), "{role}");
    }
    masters.change(|policy| policy.revoked_keys.push(pb::SharedKey::Server.into()));
    assert!(matches!(connect(&masters.server(), Role::Master, false), Err(CallError::Denied { .. })));
}
