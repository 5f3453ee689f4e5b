//! Tests of the security requests, their guards, health and the audit log, on the core of one master.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mooseng_protocol::frame::Header;
use mooseng_protocol::pb;
use mooseng_protocol::pb::change_security_request::Change;
use mooseng_protocol::principal::{Certified, Credential, Principal, Protection, Role};
use mooseng_protocol::rpc::{self, Rpc};
use mooseng_protocol::status::CallError;
use mooseng_protocol::tls::{Identity, NodeKey, Request, Subject};
use mooseng_types::format_version::SUPPORTED;
use mooseng_types::{FormatVersion, FormatVersions};

use crate::core::GroupConfig;
use crate::core::testing::{Leader, assert_provoked, core, frame_of, framed, principal};
use crate::group::testing::config;
use crate::raft::Recovered;

const SECOND: Duration = Duration::from_secs(1);
const DAY_S: i64 = 86_400;

fn leader_of(config: GroupConfig) -> Leader {
    let mut core = core(config, Recovered::default());
    core.enable_authority(&[0; 32]);
    Leader::with(core)
}

fn new_cluster() -> Leader {
    leader_of(config(1))
}

/// Returns a cluster that was bootstrapped at the previous format version, and has been upgraded.
fn upgraded_cluster() -> Leader {
    let levels = FormatVersions::from_wire(1, FormatVersion::CELLS.raw().into()).unwrap();
    let mut old = leader_of(GroupConfig { levels, ..config(1) });
    assert_eq!(old.core.policy(), None);
    old.core.flush(old.now.mono);
    old.pass(SECOND);
    let mut leader = old.restarted_with(config(1));
    leader.core.enable_authority(&[0; 32]);
    leader.pass(2 * SECOND);
    leader.call(1, &pb::UpgradeRequest::default()).unwrap();
    leader
}

fn with_key(role: Role, shared_key: pb::SharedKey, protection: Protection) -> Principal {
    let credential =
        Credential { certificate: None, shared_key, protection, address: Some([192, 0, 2, 7].into()) };
    Principal { credential, ..principal(role) }
}

fn admin() -> Principal {
    with_key(Role::Admin, pb::SharedKey::Admin, Protection::Encrypted)
}

fn holder(it: &Identity) -> Principal {
    let mut holder = with_key(it.subject.role, it.subject.enrolled_with, Protection::Encrypted);
    holder.credential.certificate = Some(Arc::new(Certified {
        node: *it.node.as_bytes(),
        name: it.subject.name.clone(),
        export: it.subject.export,
        issued_ns: it.issued.raw(),
        expires_ns: it.expires.raw(),
        authority: it.authority,
    }));
    holder
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T, CallError>, text: &str) {
    assert!(matches!(&result, Err(CallError::Rejected { message }) if message.contains(text)), "{result:?}");
}

impl Leader {
    fn ask_from<R: Rpc>(&mut self, from: &Principal, request: &R) -> Result<R::Reply, CallError> {
        let mut replies = self.send_as(from, 50, Header { kind: R::KIND, ..Header::default() }, request);
        for _ in 0..500 {
            if replies.is_empty() {
                replies = self.pass(SECOND / 100);
            }
        }
        Self::read::<R>(&replies[0].1)
    }

    fn change_security(&mut self, from: &Principal, change: Change) -> Result<pb::SecurityStatus, CallError> {
        self.ask_from(from, &pb::ChangeSecurityRequest { change: Some(change), ..Default::default() })
    }

    fn set_tls(&mut self, mode: pb::TlsMode) -> Result<pb::SecurityStatus, CallError> {
        self.change_security(&admin(), Change::Mode(mode.into()))
    }

    fn issue_for(&mut self, key: &NodeKey, role: Role, name: &str) -> Result<Identity, CallError> {
        let (request, name, role) = (key.request("").ok(), name.into(), role.name().into());
        let request = pb::IssueCertificateRequest { request, name, role, ..Default::default() };
        Ok(Identity::of(&self.ask_from(&admin(), &request)?.chain).unwrap())
    }

    fn issue(&mut self, role: Role, name: &str) -> Identity {
        self.issue_for(&NodeKey::generate().unwrap(), role, name).unwrap()
    }

    /// Does what the runtime does for a node that enrols.
    fn enrol(&mut self, role: Role, name: &str, enrolled_with: pb::SharedKey) -> Identity {
        let request = Request::parse(&NodeKey::generate().unwrap().request("").unwrap()).unwrap();
        let cluster = self.core.state().settings().unwrap().cluster;
        let subject = Subject { cluster, role, name: name.into(), export: 0, enrolled_with };
        let chain = self.core.issuer().unwrap().issue(
            &request,
            &subject,
            self.core.certificate_lifetime(),
            self.now.wall,
        );
        let identity = Identity::of(&chain.unwrap()).unwrap();
        self.core.certificate_seen(&identity);
        self.pass(SECOND);
        identity
    }

    fn revoke_node(&mut self, from: &Principal, it: &Identity) -> Result<pb::CertificateStatus, CallError> {
        let node = Bytes::copy_from_slice(it.node.as_bytes());
        self.ask_from(from, &pb::RevokeCertificateRequest { node, ..Default::default() })
    }

    fn certificate_states(&mut self) -> Vec<String> {
        let all = self.call(99, &pb::ListCertificatesRequest::default()).unwrap().certificates;
        let mut states: Vec<_> = all.iter().map(|it| format!("{} {}", it.name, it.state)).collect();
        states.sort();
        states
    }

    fn last_event(&mut self) -> pb::ClusterEvent {
        self.call(99, &pb::ListEventsRequest::default()).unwrap().events.pop().unwrap()
    }

    /// Opens a session, and closes its connection as the runtime does after a revocation.
    fn open_and_disconnect(&mut self, from: &Principal, client: u8) {
        self.core.admitted(framed(client.into()), from);
        self.open(client);
        self.core.closed(self.now, framed(client.into()));
    }
}

#[test]
fn first_policy_of_a_new_cluster_requires_tls_and_has_an_authority() {
    let mut leader = new_cluster();
    let policy = leader.core.policy().unwrap();
    assert_eq!((policy.mode(), policy.authorities.len()), (pb::TlsMode::Required, 1));
    assert_eq!(*leader.core.issuer().unwrap().certificate(), policy.authorities[0]);
    leader.core.flush(leader.now.mono);
    leader.pass(SECOND);
    assert_eq!(leader.restarted().core.policy(), Some(policy), "it is there before any election");
    assert!(Leader::new().core.policy().unwrap().authorities.is_empty(), "a simulation creates no keys");
}

#[test]
fn upgraded_cluster_switches_through_optional_once_no_peer_is_plaintext() {
    let mut leader = upgraded_cluster();
    leader.pass(SECOND);
    let policy = leader.core.policy().unwrap();
    assert_eq!((policy.mode(), policy.authorities.len()), (pb::TlsMode::Off, 0));
    assert_eq!(leader.health(), []);
    assert_refused(leader.set_tls(pb::TlsMode::Required), "tls set optional");
    assert_eq!(leader.set_tls(pb::TlsMode::Optional).unwrap().authorities.len(), 1);
    leader.core.admitted(framed(7), &with_key(Role::Client, pb::SharedKey::Client, Protection::Plaintext));
    assert_refused(
        leader.set_tls(pb::TlsMode::Required),
        "plaintext: client client (shared key) at 192.0.2.7",
    );
    leader.core.closed(leader.now, framed(7));
    let change = Some(Change::Mode(pb::TlsMode::Required.into()));
    let preview = leader.call(1, &pb::ChangeSecurityRequest { change, dry_run: true, force: false }).unwrap();
    assert_eq!(preview.policy.unwrap().mode(), pb::TlsMode::Required);
    assert_eq!(leader.core.policy().unwrap().mode(), pb::TlsMode::Optional);
    leader.set_tls(pb::TlsMode::Required).unwrap();
}

#[test]
fn chunkserver_without_a_certificate_blocks_required_and_the_server_key() {
    let mut leader = new_cluster();
    leader.set_tls(pb::TlsMode::Optional).unwrap();
    leader.core.welcome(framed(101), &pb::Hello::new(pb::Role::Chunkserver, "", None, SUPPORTED)).unwrap();
    let server = leader.serve_chunks(1);
    let revoke = || Change::RevokeKey(pb::SharedKey::Server.into());
    assert_refused(leader.set_tls(pb::TlsMode::Required), "have no certificate");
    assert_refused(leader.change_security(&admin(), revoke()), "may still need the server key");
    let certificate = leader.enrol(Role::Chunkserver, "s1", pb::SharedKey::Server);
    leader.core.admitted(framed(101), &holder(&certificate));
    leader.set_tls(pb::TlsMode::Required).unwrap();
    let beat = pb::HeartbeatRequest { server, policy: leader.core.policy_version(), ..Default::default() };
    assert_eq!(leader.call(101, &beat).unwrap().policy, beat.policy);
    leader.change_security(&admin(), revoke()).unwrap();
    assert_eq!(leader.certificate_states(), ["s1 valid"]);
}

#[test]
fn changes_that_lock_nodes_out_need_force() {
    let mut leader = new_cluster();
    let (alice, master) = (
        leader.issue(Role::Admin, "alice"),
        leader.enrol(Role::Master, &config(1).name, pb::SharedKey::None),
    );
    let revoke = |key: pb::SharedKey| Change::RevokeKey(key.into());
    assert_refused(leader.set_tls(pb::TlsMode::Off), "admin alice");
    assert_refused(
        leader.change_security(&admin(), revoke(pb::SharedKey::Admin)),
        "this request uses the admin key",
    );
    assert_refused(leader.revoke_node(&holder(&alice), &alice), "this request uses that certificate");
    assert_refused(leader.revoke_node(&admin(), &master), "is a voter");
    assert_refused(leader.change_security(&admin(), Change::AddPlaintextRegion("mars".into())), "no region");
    assert_refused(
        leader.change_security(&admin(), Change::RemovePlaintextRegion("mars".into())),
        "not a plaintext",
    );
    leader.core.admitted(framed(7), &with_key(Role::Client, pb::SharedKey::Client, Protection::Encrypted));
    assert_refused(leader.change_security(&admin(), revoke(pb::SharedKey::Client)), "use the client key");
    let change = Some(revoke(pb::SharedKey::Client));
    leader.call(1, &pb::ChangeSecurityRequest { change, force: true, dry_run: false }).unwrap();
    let status = leader.change_security(&holder(&alice), revoke(pb::SharedKey::Admin)).unwrap();
    assert_eq!(status.policy.unwrap().revoked_keys.len(), 2);
    assert_eq!(leader.last_event().actor, format!("admin alice (node {}) at 192.0.2.7", alice.node));
}

#[test]
fn old_authority_is_retired_once_its_certificates_are_replaced() {
    let mut leader = new_cluster();
    let key = NodeKey::generate().unwrap();
    let old = leader.issue_for(&key, Role::Client, "laptop").unwrap();
    leader.enrol(Role::Client, "gone", pb::SharedKey::Client);
    let new = pb::NewAuthority { certificate_pem: "c".into(), key_pem: "k".into() };
    let exposed = with_key(Role::Admin, pb::SharedKey::Admin, Protection::Plaintext);
    assert_refused(leader.change_security(&exposed, Change::RotateAuthority(new.clone())), "not encrypted");
    assert_refused(leader.change_security(&admin(), Change::RotateAuthority(new)), "");
    let rotated =
        leader.change_security(&admin(), Change::RotateAuthority(pb::NewAuthority::default())).unwrap();
    assert_eq!(Vec::from_iter(rotated.authorities.iter().map(|it| it.certificates)), [0, 2]);
    assert_refused(leader.change_security(&admin(), Change::RetireAuthorities(true)), "client laptop");
    assert_refused(leader.issue_for(&key, Role::Admin, "laptop"), "belongs to client laptop");
    leader.issue_for(&key, Role::Client, "laptop").unwrap();
    // A late sight of the old certificate must not undo the renewal.
    leader.core.admitted(framed(7), &holder(&old));
    leader.pass(SECOND);
    assert_eq!(
        leader.change_security(&admin(), Change::RetireAuthorities(true)).unwrap().authorities.len(),
        1
    );
    assert_eq!(leader.certificate_states(), ["gone revoked", "laptop valid"]);
    leader.revoke_node(&admin(), &old).unwrap();
    assert_refused(leader.issue_for(&key, Role::Client, "laptop"), "is revoked");
}

#[test]
fn renewal_by_a_new_authority_is_recorded_whatever_the_clocks() {
    let mut leader = new_cluster();
    let old = leader.issue(Role::Client, "laptop");
    leader.change_security(&admin(), Change::RotateAuthority(pb::NewAuthority::default())).unwrap();
    let authority = mooseng_protocol::tls::fingerprint(leader.core.issuer().unwrap().certificate());
    leader.core.certificate_seen(&Identity { authority, ..old });
    leader.pass(SECOND);
    leader.change_security(&admin(), Change::RetireAuthorities(true)).unwrap();
    assert_eq!(leader.certificate_states(), ["laptop valid"]);
}

#[test]
fn forced_rotation_replaces_an_authority_of_another_cluster_key() {
    let mut leader = new_cluster();
    leader.core.enable_authority(&[1; 32]);
    let rotate = Change::RotateAuthority(pb::NewAuthority::default());
    assert_refused(leader.change_security(&admin(), rotate.clone()), "--force");
    let forced = pb::ChangeSecurityRequest { change: Some(rotate), force: true, dry_run: false };
    leader.ask_from(&admin(), &forced).unwrap();
    leader.issue(Role::Client, "laptop");
}

#[test]
fn enrolment_of_a_command_line_writes_no_entry() {
    let mut leader = new_cluster();
    leader.pass(SECOND);
    let before = leader.core.state().applied_index();
    leader.enrol(Role::Admin, "mooseng", pb::SharedKey::Admin);
    assert_eq!(leader.core.state().applied_index(), before);
}

#[test]
fn session_ends_with_its_certificate_and_only_lapses_with_the_client_key() {
    let mut leader = new_cluster();
    let [revoked, kept] = ["revoked", "kept"].map(|name| leader.issue(Role::Client, name));
    leader.open_and_disconnect(&holder(&revoked), 1);
    leader.open_and_disconnect(&holder(&kept), 2);
    leader.open_and_disconnect(&with_key(Role::Client, pb::SharedKey::Client, Protection::Encrypted), 3);
    leader.revoke_node(&admin(), &revoked).unwrap();
    leader.change_security(&admin(), Change::RevokeKey(pb::SharedKey::Client.into())).unwrap();
    let sessions = |leader: &Leader| -> Vec<(u8, bool)> {
        let state = leader.core.state();
        state
            .session_table()
            .sessions()
            .iter()
            .map(|it| (it.client[0], state.session_table().session_is_active(it.session)))
            .collect()
    };
    leader.pass(2 * SECOND);
    assert_eq!(sessions(&leader), [(1, true), (2, true), (3, true)], "read leases may still be valid");
    leader.pass(2 * SECOND);
    assert_eq!(sessions(&leader), [(2, true), (3, false)]);
}

#[test]
fn health_follows_the_certificates_on_which_nodes_rely() {
    let mut leader = new_cluster();
    leader.issue(Role::Client, "laptop");
    leader.enrol(Role::Client, "ended-mount", pb::SharedKey::Client);
    let authority_s =
        leader.call(1, &pb::GetSecurityRequest {}).unwrap().authorities[0].expires_ns / 1_000_000_000;
    let authority_day = (authority_s - leader.now.wall.timespec().0) / DAY_S;
    let mut on_day = |day: i64| {
        leader.ahead_s = day * DAY_S;
        leader.pass(11 * SECOND);
        (leader.health(), leader.certificate_states())
    };
    let (before, expiring, expired) = (on_day(59).0, on_day(61).0, on_day(91).0);
    assert_provoked("CERTIFICATE_EXPIRING", &before, &expiring);
    assert_provoked("CERTIFICATE_EXPIRED", &expiring, &expired);
    assert!(expired.len() == 1 && expired[0].message.contains("client laptop expired"), "{expired:?}");
    assert_eq!(on_day(121), (vec![], vec![]), "the records are collected");
    let before = on_day(authority_day - 61).0;
    assert_provoked("CA_EXPIRING", &before, &on_day(authority_day - 59).0);
}

#[test]
fn actions_of_a_chunkserver_are_recorded_once() {
    let mut leader = new_cluster();
    let server = leader.serve_chunks(1);
    let action = pb::AdminAction { subject: "s1".into(), message: "paused".into(), actor: "é".repeat(600) };
    let actions = Some(pb::AdminActions { id: 7, actions: vec![action] });
    let beat = pb::HeartbeatRequest { server, actions, ..Default::default() };
    assert_eq!(leader.call(101, &beat).unwrap().recorded_actions, 0);
    for _ in 0..3 {
        leader.pass(SECOND);
        assert_eq!(leader.call(101, &beat).unwrap().recorded_actions, 7);
    }
    assert_eq!(leader.events("admin"), ["paused"]);
}

#[test]
fn restart_request_is_recorded() {
    let mut leader = new_cluster();
    let header = Header { kind: pb::RestartRequest::KIND, ..Header::default() };
    leader.send_as(&admin(), 1, header, &pb::RestartRequest { instance: 5 });
    leader.pass(SECOND / 10);
    let event = leader.last_event();
    assert!(event.message.starts_with("a restart of"), "{event:?}");
    assert_eq!(event.actor, "admin admin (shared key) at 192.0.2.7");
}

#[test]
fn class_changes_of_a_client_are_recorded_at_a_bounded_rate() {
    let mut leader = new_cluster();
    let client = with_key(Role::Client, pb::SharedKey::Client, Protection::Encrypted);
    for _ in 0..20 {
        leader
            .ask_from(&client, &pb::SetClassRequest { name: "2CP".into(), inodes: vec![1], dry_run: false })
            .unwrap();
    }
    assert_eq!(leader.events("admin").len(), 3);
    leader.pass(61 * SECOND);
    let event = leader.last_event();
    assert!(event.message.starts_with("17 more") && event.actor.starts_with("client "), "{event:?}");
}

#[test]
fn every_request_from_every_wrong_role_is_refused_and_counted() {
    let mut leader = new_cluster();
    let (before, mut count) = (leader.core.state().applied_index(), 0);
    for (&kind, role) in rpc::KINDS.iter().flat_map(|kind| Role::ALL.map(|role| (kind, role))) {
        if rpc::senders(kind).contains(&role) {
            continue;
        }
        leader.core.request(
            leader.now,
            &principal(role),
            framed(1),
            Header { kind, ..Header::default() },
            Bytes::new(),
        );
        let replies: Vec<_> = leader.core.take_effects().into_iter().filter_map(frame_of).collect();
        let reply = Leader::read::<pb::RaftFrame>(&replies[0].1);
        assert!(
            matches!(reply, Err(CallError::Forbidden { role: who, kind: what }) if (who, what) == (role, kind))
        );
        assert_eq!(replies.len(), 1);
        count += 1;
        assert_eq!(leader.core.service.metrics().rejections().requests(), count);
    }
    assert_eq!(leader.core.state().applied_index(), before);
}
