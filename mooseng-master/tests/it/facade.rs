//! Tests the gRPC facade of a real master process: replies equal to those over frames, health checks and clean
//! shutdown.

use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use mooseng_env::reserved_port::ReservedPort;
use mooseng_env::{Clock as _, SystemClock};
use mooseng_protocol::grpc::METADATA;
use mooseng_protocol::pb;
use mooseng_protocol::pb::admin_client::AdminClient;
use mooseng_protocol::pb::metadata_client::MetadataClient;
use mooseng_protocol::rpc::Rpc as _;
use mooseng_protocol::rpc_metrics::Snapshot;
use mooseng_types::FileKind;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Status};

const LIMIT: Duration = Duration::from_secs(20);

struct Master {
    child: Child,
    _dir: tempfile::TempDir,
    _ports: [ReservedPort; 2],
    grpc: String,
}

impl Master {
    fn start(settings: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let ports = [(); 2].map(|()| ReservedPort::new().unwrap());
        let [listen, grpc] = ports.each_ref().map(ReservedPort::address);
        let key = dir.path().join("key");
        std::fs::write(&key, "ab".repeat(32)).unwrap();
        let config = format!(
            "data = \"{0}/data\"\nlisten = \"{listen}\"\ngrpc_listen = \"{grpc}\"\ncluster_id = \"{1}\"\nkey_file = \"{0}/key\"\n{settings}",
            dir.path().display(),
            "12".repeat(16),
        );
        let path = dir.path().join("config.toml");
        std::fs::write(&path, config).unwrap();
        let child = Command::new(std::env::var("CARGO_BIN_EXE_mooseng-master").unwrap())
            .arg("--config")
            .arg(&path)
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        Self { child, _dir: dir, _ports: ports, grpc }
    }

    async fn channel(&self) -> Channel {
        let (start, clock) = (Instant::now(), SystemClock::default());
        loop {
            match Channel::from_shared(format!("http://{}", self.grpc)).unwrap().connect().await {
                Ok(channel) => return channel,
                Err(error) => assert!(start.elapsed() < LIMIT, "no gRPC: {error}"),
            }
            clock.sleep(Duration::from_millis(20));
        }
    }
}

impl Drop for Master {
    fn drop(&mut self) {
        // This fails only if the process has already exited.
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

/// Retries while the single master is being elected and bootstrapped.
async fn settled<T, F: Future<Output = Result<T, Status>>>(mut call: impl FnMut() -> F) -> Result<T, Status> {
    let (start, clock) = (Instant::now(), SystemClock::default());
    loop {
        match call().await {
            Err(status) if status.code() == Code::Unavailable && start.elapsed() < LIMIT => {}
            other => return other,
        }
        clock.sleep(Duration::from_millis(20));
    }
}

async fn works(master: &Master) {
    let channel = master.channel().await;
    let metadata = MetadataClient::new(channel.clone());
    let open = pb::OpenSessionRequest {
        client_id: vec![1; 16].into(),
        name: "grpc".into(),
        replaces: false,
        cell: 0,
        read_epoch: 0,
    };
    let session = settled(|| {
        let (mut metadata, open) = (metadata.clone(), open.clone());
        async move { metadata.open_session(open).await }
    });
    let session = session.await.unwrap().into_inner().session;
    let mut metadata = metadata;
    let mkdir = |seq| pb::CreateRequest {
        meta: Some(pb::RequestMeta { session, seq, acked_below: 1 }),
        parent: 1,
        name: "dir".into(),
        kind: FileKind::Directory.raw().into(),
        mode: 0o755,
        ..Default::default()
    };
    let made = metadata.create(mkdir(1)).await.unwrap().into_inner().attr.unwrap();
    let again = metadata.create(mkdir(1)).await.unwrap().into_inner().attr.unwrap();
    assert_eq!(again, pb::Attr { bare: false, ..made }, "done once");
    assert_eq!(metadata.create(mkdir(2)).await.unwrap_err().code(), Code::AlreadyExists);
    let lookup = pb::LookupRequest { parent: 1, name: "dir".into(), ..Default::default() };
    assert_eq!(metadata.lookup(lookup).await.unwrap().into_inner().attr.unwrap(), made);
    let missing = pb::LookupRequest { parent: 1, name: "none".into(), ..Default::default() };
    assert_eq!(metadata.lookup(missing).await.unwrap_err().code(), Code::NotFound);
    let status = AdminClient::new(channel.clone()).cluster_status(pb::ClusterStatusRequest {}).await.unwrap();
    let status = status.into_inner();
    assert_eq!(status.masters[0].role, "leader");
    let metrics = Snapshot::from(status.door.unwrap());
    let passed = |kind| metrics.of(kind).map(|row| (row.requests, row.refused, row.in_flight()));
    assert_eq!(passed(pb::CreateRequest::KIND), Some((3, 1, 0)));
    assert_eq!(passed(pb::LookupRequest::KIND), Some((2, 1, 0)));
    // The facade is unauthenticated, so callers have only the client role.
    let remove = pb::RemoveMasterRequest { master: "1".into(), dry_run: false };
    let refused = AdminClient::new(channel).remove_master(remove).await.unwrap_err();
    assert_eq!(refused.code(), Code::PermissionDenied);
}

#[test]
fn grpc_matches_framed_replies() {
    // The last format version without TLS.
    let master = Master::start("format_version_max = 17");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(works(&master));
}

#[test]
fn new_cluster_refuses_the_plaintext_listener() {
    let master = Master::start("");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let channel = master.channel().await;
        let open = pb::OpenSessionRequest { client_id: vec![1; 16].into(), ..Default::default() };
        // This call sends its headers before the bootstrap, and its message after it.
        let (message, body) = tokio::sync::mpsc::channel(1);
        let mut raw = tonic::client::Grpc::new(channel.clone());
        let mut straddling = tokio::task::JoinSet::new();
        straddling.spawn(async move {
            raw.ready().await.unwrap();
            let path = format!("/{METADATA}/OpenSession").parse().unwrap();
            let codec = tonic_prost::ProstCodec::<pb::OpenSessionRequest, pb::OpenSessionReply>::default();
            raw.client_streaming(tonic::Request::new(ReceiverStream::new(body)), path, codec).await
        });
        let opened = settled(|| {
            let (mut metadata, open) = (MetadataClient::new(channel.clone()), open.clone());
            async move { metadata.open_session(open).await }
        });
        let refused = opened.await.unwrap_err();
        assert_eq!(refused.code(), Code::Unauthenticated, "{refused}");
        // The call has ended already if the bootstrap was faster than its headers.
        drop(message.send(open).await);
        drop(message);
        let refused = straddling.join_next().await.unwrap().unwrap().unwrap_err();
        assert_eq!(refused.code(), Code::Unauthenticated, "{refused}");
    });
}
