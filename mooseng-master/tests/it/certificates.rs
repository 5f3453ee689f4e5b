//! Tests enrolment, renewal and revocation, and that no security state keeps a group from forming.

use std::sync::Arc;
use std::time::Duration;

use mooseng_master::recover;
use mooseng_protocol::handshake::{Caller, Endpoint};
use mooseng_protocol::pb::{self, change_security_request::Change};
use mooseng_protocol::principal::{Keyring, Role};
use mooseng_protocol::status::CallError;
use mooseng_protocol::tls::{self, Identity, IdentityFile, NodeTls};
use mooseng_protocol::transport::{Agent, FrameStream};

use crate::cluster::{CLUSTER_KEY, TestCluster, hello};

const LIMIT: Duration = Duration::from_secs(10);

/// Returns a client that has enrolled at master 1.
fn enrolled(cluster: &TestCluster) -> (Caller, Arc<NodeTls>) {
    let (node, key) = (NodeTls::in_memory(), Keyring::derive(&CLUSTER_KEY).of(Role::Client).clone());
    let endpoint = Endpoint::new(Arc::clone(&node));
    let caller =
        Caller::with_endpoint(hello(Role::Client), Some(key), endpoint, mooseng_env::nonce).enrolling("");
    cluster.until("the client enrols", || connect(cluster, 1, &caller).is_ok() && node.identity().is_some());
    (caller, node)
}

fn connect(cluster: &TestCluster, id: u64, caller: &Caller) -> Result<FrameStream, CallError> {
    FrameStream::connect(&cluster.address(id), caller, LIMIT).map(|(stream, _)| stream)
}

fn change(cluster: &TestCluster, change: Change) {
    let request = pb::ChangeSecurityRequest { change: Some(change), force: true, dry_run: false };
    cluster.client().call(&request).unwrap();
}

/// Returns the certificate in a master's identity file.
fn stored(cluster: &TestCluster, id: u64) -> Option<Identity> {
    Identity::of(&IdentityFile::load(&cluster.data(id).join("node.pem")).unwrap()?.chain).ok()
}

#[test]
fn revocation_closes_connections_at_a_follower_and_bars_the_key() {
    let cluster = TestCluster::new(3);
    let (caller, node) = enrolled(&cluster);
    let follower = cluster.client().leader() % 3 + 1;
    cluster.until("the follower has a certificate", || connect(&cluster, follower, &caller).is_ok());
    let mut stream = connect(&cluster, follower, &caller).unwrap();
    let revoke = pb::RevokeCertificateRequest {
        node: node.key().node().as_bytes().to_vec().into(),
        ..Default::default()
    };
    cluster.until("the leader knows the node", || cluster.client().call(&revoke).is_ok());
    let closed = stream.reader().receive_within(LIMIT).unwrap_err();
    assert!(!matches!(closed, mooseng_protocol::status::TransportError::TimedOut { .. }), "{closed}");
    let error = connect(&cluster, follower, &caller).unwrap_err();
    assert!(matches!(&error, CallError::Denied { reason, .. } if reason == "revoked"), "{error}");
}

#[test]
fn certificates_are_renewed_without_a_quorum_and_after_all_have_expired() {
    let mut cluster = TestCluster::new(3);
    let (name, value) = ("certificate_lifetime".into(), "6s".into());
    cluster.client().call(&pb::ChangeSettingRequest { name, value: Some(value) }).unwrap();
    change(&cluster, Change::RotateAuthority(pb::NewAuthority::default()));
    change(&cluster, Change::RevokeKey(pb::SharedKey::Server.into()));
    let is_short = |own: &Identity| own.expires.seconds_since(tls::now()) < 60;
    cluster
        .until("masters renew", || (1..=3).all(|id| stored(&cluster, id).is_some_and(|own| is_short(&own))));
    let (caller, node) = enrolled(&cluster);
    [2, 3].into_iter().for_each(|id| cluster.stop(id));
    let (first, address) = (node.identity().unwrap(), cluster.address(1));
    let agent = Agent::start(caller, move || vec![address.clone()]).unwrap();
    cluster.until("the agent renews", || node.identity().unwrap().expires > first.expires);
    assert_eq!(node.identity().unwrap().node, first.node);
    drop(agent);
    cluster.stop(1);
    cluster.until("all expire", || (1..=3).all(|id| stored(&cluster, id).unwrap().is_expired(tls::now())));
    (1..=3).for_each(|id| cluster.start(id));
    cluster.client().leader();
}

#[test]
fn absent_master_catches_up_after_its_authority_was_retired() {
    let mut cluster = TestCluster::new(3);
    cluster.until("master 3 has a certificate", || stored(&cluster, 3).is_some());
    cluster.stop(3);
    let old = stored(&cluster, 3).unwrap();
    for _ in 0..2 {
        change(&cluster, Change::RotateAuthority(pb::NewAuthority::default()));
        change(&cluster, Change::RetireAuthorities(true));
    }
    cluster.start(3);
    cluster.until("it renews", || stored(&cluster, 3).unwrap().authority != old.authority);
    cluster.stop(1);
    cluster.client().leader();
}

#[test]
fn certificate_follows_a_new_address() {
    let mut cluster = TestCluster::new(1);
    cluster.until("it has a certificate", || stored(&cluster, 1).is_some());
    cluster.stop(1);
    cluster.set_address(1, cluster.address(1).replace("127.0.0.1", "127.0.0.2"));
    cluster.start(1);
    // An `iPAddress` among the alternative names, in DER.
    let name = [0x87, 4, 127, 0, 0, 2];
    cluster.until("it names the address", || {
        let file = IdentityFile::load(&cluster.data(1).join("node.pem")).unwrap().unwrap();
        file.chain[0].windows(name.len()).any(|bytes| bytes == name)
    });
}

#[test]
fn restored_master_takes_back_the_policy_that_retired_its_authority() {
    for is_key_revoked in [false, true] {
        let mut cluster = TestCluster::new(1);
        let ((revoked, revoked_node), server_node) = (enrolled(&cluster), NodeTls::in_memory());
        let (address, backup) = (cluster.address(1), cluster.data(1).with_extension("backup"));
        cluster.stop(1);
        let copied = std::process::Command::new("cp").arg("-a").args([&cluster.data(1), &backup]).status();
        assert!(copied.unwrap().success());
        cluster.start(1);

        let node = revoked_node.key().node().as_bytes().to_vec().into();
        cluster.client().call(&pb::RevokeCertificateRequest { node, force: true, dry_run: false }).unwrap();
        change(&cluster, Change::RotateAuthority(pb::NewAuthority::default()));
        change(&cluster, Change::RetireAuthorities(true));
        let server = |key| {
            let endpoint = Endpoint::new(Arc::clone(&server_node));
            Caller::with_endpoint(hello(Role::Chunkserver), key, endpoint, mooseng_env::nonce).enrolling("")
        };
        let with_key = server(Some(Keyring::derive(&CLUSTER_KEY).of(Role::Chunkserver).clone()));
        cluster.until("the server enrols", || connect(&cluster, 1, &with_key).is_ok());
        if is_key_revoked {
            change(&cluster, Change::RevokeKey(pb::SharedKey::Server.into()));
            connect(&cluster, 1, &server(None)).unwrap();
        }
        let ((later, later_node), lost) = (enrolled(&cluster), server_node.policy().unwrap());
        assert!(
            later_node.policy().unwrap().message().record.is_empty(),
            "a client must not get the CA's key"
        );
        let send = |policy: &pb::SecurityPolicy| {
            FrameStream::send_record(&address, &tls::unverified_client_config(), policy, LIMIT)
        };
        assert!(matches!(send(lost.message()), Err(CallError::Rejected { .. })), "nothing was restored");

        cluster.stop(1);
        std::fs::remove_dir_all(cluster.data(1)).unwrap();
        std::fs::rename(backup, cluster.data(1)).unwrap();
        recover::recover(&cluster.config(1), &recover::plan(&cluster.config(1)).unwrap()).unwrap();
        cluster.start(1);
        cluster.client().leader();
        let forged = pb::SecurityPolicy { record: vec![1; 100_000].into(), ..lost.message().clone() };
        assert!(matches!(send(&forged), Err(CallError::Denied { .. })));
        let untrusted = connect(&cluster, 1, &server(None)).unwrap_err();
        assert_eq!(FrameStream::offer_policy(&address, &server_node, &untrusted, LIMIT), !is_key_revoked);
        cluster.until("the policy is reinstated", || {
            matches!(send(lost.message()), Err(CallError::Rejected { .. }))
        });
        for caller in [server(None), later] {
            cluster.until("a later certificate works", || connect(&cluster, 1, &caller).is_ok());
        }
        assert_eq!(server_node.policy().unwrap().message().authorities, lost.message().authorities);
        let error = connect(&cluster, 1, &revoked).unwrap_err();
        assert!(matches!(&error, CallError::Denied { reason, .. } if reason == "revoked"), "{error}");
    }
}
