//! A client whose credential the masters refuse.

use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use mooseng_client::{Client, ClientConfig, ClientError, ClientOptions};
use mooseng_protocol::principal::{Keyring, Role};
use mooseng_protocol::status::CallError;
use mooseng_protocol::tls::{self, Authority, IdentityFile, NodeKey, Request, Subject};
use mooseng_protocol::transport::{FrameStream, Socket};
use mooseng_types::{ClusterId, InodeId, TimeNs};

use crate::fake::{CLUSTER_KEY, World};
use crate::{config, create, fake, name, pattern, read_all};

const WAIT_LIMIT: Duration = Duration::from_secs(30);

/// A master that can refuse its callers. Otherwise it relays them to a fake master.
struct Refuser {
    address: String,
    /// The relayed connections; `None` while it refuses.
    relayed: Arc<Mutex<Option<Vec<TcpStream>>>>,
}

impl Refuser {
    fn start(master: String) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let (address, relayed) =
            (listener.local_addr().unwrap().to_string(), Arc::new(Mutex::new(Some(vec![]))));
        let shared = Arc::clone(&relayed);
        std::thread::spawn(move || {
            while let Ok((caller, _)) = listener.accept() {
                match shared.lock().unwrap().as_mut() {
                    Some(relayed) => relayed.push(relay(caller, &master)),
                    None => drop(std::thread::spawn(|| refuse(caller))),
                }
            }
        });
        Self { address, relayed }
    }

    fn set_refusing(&self, is_refusing: bool) {
        let open = std::mem::replace(&mut *self.relayed.lock().unwrap(), (!is_refusing).then(Vec::new));
        open.into_iter().flatten().for_each(|caller| drop(caller.shutdown(Shutdown::Both)));
    }
}

fn relay(caller: TcpStream, master: &str) -> TcpStream {
    let master = TcpStream::connect(master).unwrap();
    for (from, to) in [(&caller, &master), (&master, &caller)] {
        let (mut from, mut to) = (from.try_clone().unwrap(), to.try_clone().unwrap());
        to.set_nodelay(true).unwrap();
        std::thread::spawn(move || drop((std::io::copy(&mut from, &mut to), to.shutdown(Shutdown::Both))));
    }
    caller
}

fn refuse(caller: TcpStream) {
    let Ok(mut stream) = FrameStream::new(Socket::accepted(caller)) else { return };
    let denied =
        CallError::Denied { reason: "revoked_key".into(), message: "the client key is revoked".into() };
    drop(stream.welcome(&Keyring::derive(&CLUSTER_KEY), mooseng_env::nonce(), |_| Err(denied)));
}

fn hard(masters: Vec<String>) -> ClientConfig {
    ClientConfig { retry_ms: ClientConfig::RETRY_FOREVER, ..config(masters) }
}

#[test]
fn refused_client_fails_to_start_with_the_cause() {
    let master = Refuser::start(World::new(1).master());
    master.set_refusing(true);
    let error = Client::connect(hard(vec![master.address]), fake::key()).unwrap_err();
    assert!(matches!(&error, ClientError::Denied { reason } if reason.contains("is revoked")), "{error}");
}

#[test]
fn one_refusing_master_does_not_lock_out() {
    let world = World::new(1);
    let behind = Refuser::start(world.master());
    behind.set_refusing(true);
    let client = Client::connect(hard(vec![behind.address, world.master()]), fake::key()).unwrap();
    create(&client, "file");
}

#[test]
fn locked_out_client_fails_calls_and_keeps_accepted_data() {
    let world = World::new(2);
    let master = Refuser::start(world.master());
    let client = Client::connect(hard(vec![master.address.clone()]), fake::key()).unwrap();
    let ((attr, file), data) = (create(&client, "file"), pattern(300_000, 1));
    client.write(&file, 0, &data).unwrap();
    master.set_refusing(true);
    std::thread::scope(|scope| {
        let flush = scope.spawn(|| client.flush(&file));
        let error = client.lookup(InodeId::ROOT, &name("other")).unwrap_err();
        assert!(matches!(error, ClientError::Denied { .. }) && error.errno() == 13, "{error}");
        assert!(!flush.is_finished(), "the data is neither saved nor given up");
        master.set_refusing(false);
        flush.join().unwrap().unwrap();
    });
    client.release(&file);
    assert_eq!(read_all(&crate::client(&world), attr.inode), data);
    let begun = Instant::now();
    while client.lookup(InodeId::ROOT, &name("file")).is_err() {
        assert!(begun.elapsed() < WAIT_LIMIT, "the client stays locked out");
    }
}

#[test]
fn unusable_certificate_is_reported_before_connecting() {
    let dir = tempfile::tempdir().unwrap();
    let (cluster, long_ago) = (ClusterId::parse(&"ab".repeat(16)).unwrap(), TimeNs::from_raw(1 << 60));
    for (role, export, issued, has_key, expected) in [
        (Role::Client, 0, long_ago, false, "has expired"),
        // The key must not turn an export's certificate into one for everything.
        (Role::Client, 4, long_ago, true, "has expired"),
        (Role::Admin, 0, tls::now(), true, "is for the role admin"),
    ] {
        let key = NodeKey::generate().unwrap();
        let subject = Subject { cluster, role, name: "x".into(), export, enrolled_with: Default::default() };
        let request = Request::parse(&key.request("").unwrap()).unwrap();
        let authority = Authority::generate(cluster, issued).unwrap();
        let chain = authority.issue(&request, &subject, Duration::from_secs(3600), issued).unwrap();
        let mut options = ClientOptions::from(hard(vec![World::new(0).master()]));
        options.certificate_file = dir.path().join("client.pem");
        IdentityFile { key, chain, policy: None, token_key: None }.store(&options.certificate_file).unwrap();
        let connected = match has_key {
            true => Client::connect_with_options(options, fake::key()),
            false => Client::connect_with_certificate(options),
        };
        let error = connected.unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}
