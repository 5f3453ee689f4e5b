//! Tests of certificates, admission and the node state.

mod admission;
mod authorities;
mod files;
mod verification;

use std::sync::Arc;
use std::time::Duration;

use mooseng_types::ClusterId;
use rustls::pki_types::CertificateDer;

use super::*;
use crate::pb::{self, SharedKey, TlsMode};
use crate::role::Role;

const CLUSTER: ClusterId = ClusterId::from_bytes([1; 16]);
const DAY_S: i64 = 86_400;
const LIFETIME: Duration = Duration::from_secs(90 * DAY_S as u64);

fn in_days(days: i64) -> TimeNs {
    TimeNs::from_timespec(now().timespec().0 + days * DAY_S, 0)
}

fn authority() -> Authority {
    Authority::generate(CLUSTER, in_days(-1000)).unwrap()
}

fn subject(role: Role) -> Subject {
    Subject { cluster: CLUSTER, role, name: "node".into(), export: 0, enrolled_with: SharedKey::None }
}

fn issue(authority: &Authority, key: &NodeKey, subject: &Subject, at: TimeNs) -> Chain {
    let request = Request::parse(&key.request("moose.example:9421").unwrap()).unwrap();
    authority.issue(&request, subject, LIFETIME, at).unwrap()
}

fn chain(authority: &Authority, role: Role) -> Chain {
    issue(authority, &NodeKey::generate().unwrap(), &subject(role), now())
}

fn policy(number: u64, authorities: &[&Authority]) -> pb::SecurityPolicy {
    pb::SecurityPolicy {
        version: Some(pb::PolicyVersion { epoch: 1, number }),
        mode: TlsMode::Required.into(),
        authorities: authorities.iter().map(|authority| authority.certificate().clone()).collect(),
        ..Default::default()
    }
}

fn with_policy(policy: pb::SecurityPolicy) -> Update {
    Update { policy: Some(policy), ..Update::default() }
}

fn with_chain(chain: Chain) -> Update {
    Update { chain, ..Update::default() }
}

/// A node with a certificate of `authority`, which it trusts.
fn enrolled(authority: &Authority, role: Role, options: NodeOptions) -> Arc<NodeTls> {
    let node = NodeTls::open(options).unwrap();
    let chain = issue(authority, &node.key(), &subject(role), now());
    node.adopt(Update { chain, ..with_policy(policy(1, &[authority])) }).unwrap();
    node
}

fn node(authority: &Authority, role: Role) -> Arc<NodeTls> {
    enrolled(authority, role, NodeOptions::default())
}

fn der(chain: &Chain) -> Vec<CertificateDer<'_>> {
    chain.iter().map(|der| der[..].into()).collect()
}

#[test]
fn certificate_states_its_subject() {
    let (authority, key, at) = (authority(), NodeKey::generate().unwrap(), in_days(0));
    let name = format!("b\u{e4}r,OU=admin\n{}", "x".repeat(100));
    let asked = Subject { name, export: 7, enrolled_with: SharedKey::Client, ..subject(Role::Client) };
    let name = format!("b\u{e4}r,OU=admin{}", "x".repeat(52));
    let wanted = Identity {
        subject: Subject { name, ..asked.clone() },
        node: key.node(),
        issued: at,
        expires: at.plus_ms(LIFETIME.as_millis() as u64),
        authority: fingerprint(authority.certificate()),
    };
    assert_eq!(Identity::of(&issue(&authority, &key, &asked, at)).unwrap(), wanted);
    assert_eq!(NodeId::parse(&key.node().to_string()), Some(key.node()));
    assert!(Identity::of(std::slice::from_ref(authority.certificate())).is_err());
}

#[test]
fn renewal_is_due_after_a_third_or_a_rotation() {
    let (old, new) = (authority(), authority());
    let identity = Identity::of(&chain(&old, Role::Client)).unwrap();
    let due = |authorities: &[&Authority], days| {
        identity.renewal_due(Some(&Policy::new(policy(1, authorities))), in_days(days))
    };
    assert_eq!([due(&[&old], 29), due(&[&old], 31), due(&[&new, &old], 0)], [false, true, true]);
    assert_eq!([59, 61].map(|days| identity.is_overdue(in_days(days))), [false, true]);
    assert_eq!([89, 91].map(|days| identity.is_expired(in_days(days))), [false, true]);
}

#[test]
fn changed_request_is_refused() {
    let request = NodeKey::generate().unwrap().request("").unwrap();
    let node = Request::parse(&request).unwrap().node();
    for at in 0..request.csr.len() {
        let mut csr = request.csr.to_vec();
        csr[at] ^= 1;
        // The signature does not cover the encoding around it, so only the key matters.
        let parsed = Request::parse(&pb::CertificateRequest { csr: csr.into(), host: String::new() });
        assert!(parsed.map_or(true, |parsed| parsed.node() == node), "{at}");
    }
    assert!(Request::parse(&pb::CertificateRequest::default()).is_err());
}

#[test]
fn node_adopts_only_what_is_newer_and_notifies() {
    let (old, new) = (authority(), authority());
    let node = node(&old, Role::Client);
    let (sender, calls) = std::sync::mpsc::sync_channel(8);
    node.on_change(Box::new(move || sender.send(()).is_ok()));
    let generation = node.generation();
    assert!(node.adopt(with_policy(policy(5, &[&new, &old]))).unwrap());
    assert!(!node.adopt(with_policy(policy(4, &[&old]))).unwrap());
    assert!(node.renewal_due(now()));
    let renewal = |authority| with_chain(issue(authority, &node.key(), &subject(Role::Client), now()));
    assert!(node.adopt(renewal(&new)).unwrap());
    assert!(!node.adopt(renewal(&old)).unwrap(), "a lagging master must not undo a rotation");
    assert!(node.adopt(with_chain(chain(&new, Role::Client))).is_err(), "the certificate is for another key");
    assert_eq!((node.generation() - generation, calls.try_iter().count()), (2, 2));
    assert!(!node.renewal_due(now()));
}
