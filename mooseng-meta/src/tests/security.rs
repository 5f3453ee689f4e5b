//! Tests of the security policy and the records of certificates.

use std::sync::Arc;

use mooseng_types::{CellId, FormatVersion, FsError, TimeNs};

use crate::command::{ClusterCommand, SecurityCommand};
use crate::security::{
    Authority, NODE_BATCH_MAX, NODES_MAX, NodeCertificate, NodeId, NodeRole, REVOKED_NODES_MAX, SharedKey,
    TlsMode,
};
use crate::state::MetaState;
use crate::testing::World;

const NEVER: TimeNs = TimeNs::from_raw(i64::MAX);

fn world() -> World {
    let mut world = World::new();
    world.refused(FsError::NotSupported, SecurityCommand::SetMode(TlsMode::Required));
    assert_eq!(world.state.policy_version(), None);
    world.done(ClusterCommand::RaiseLevel { level: FormatVersion::SECURITY });
    world
}

fn id(number: usize) -> NodeId {
    (number as u128).to_be_bytes()
}

fn node(number: usize, enrolled_with: Option<SharedKey>, expires: TimeNs) -> NodeCertificate {
    let (name, role, issued) = (format!("n{number}"), NodeRole::Client, TimeNs::from_raw(0));
    NodeCertificate {
        node: id(number),
        name,
        role,
        export: 0,
        enrolled_with,
        issued,
        expires,
        authority: [1; 32],
    }
}

fn rotation(world: &World, tag: u8) -> SecurityCommand {
    let authority = Authority { certificate: vec![tag].into(), sealed_key: vec![tag].into(), since: 0 };
    SecurityCommand::AddAuthority { authority, after: world.state.access().security().issuer() }
}

#[test]
fn version_rises_exactly_when_the_policy_changes_and_survives_a_restart() {
    let mut world = world();
    assert_eq!(world.state.access().security().mode, TlsMode::Off);
    world.done(rotation(&world, 1));
    for command in [
        SecurityCommand::SetMode(TlsMode::Optional),
        SecurityCommand::SetPlaintext { region: "east".into(), is_plaintext: true },
        SecurityCommand::SetKey { key: SharedKey::Client, is_revoked: true },
        SecurityCommand::RevokeNode(id(1)),
    ] {
        let before = world.state.access().security().number;
        world.done(command.clone());
        world.done(command);
        assert_eq!(world.state.access().security().number, before + 1);
    }
    let before = world.state.access().security().number;
    world.done(SecurityCommand::RecordNodes(vec![node(2, None, NEVER)]));
    world.done(ClusterCommand::SetValue { name: "balance".into(), value: Some("off".into()) });
    assert_eq!(world.state.access().security().number, before);
    world.done(ClusterCommand::SetValue { name: "certificate_lifetime".into(), value: Some("1h".into()) });
    assert_eq!(world.state.access().security().number, before + 1);
    world.flush();
    let reopened = MetaState::open(Arc::clone(world.state.store()), CellId::ROOT).unwrap();
    assert_eq!(reopened.access().security(), world.state.access().security());
    assert_eq!(reopened.access().node_certificates(), world.state.access().node_certificates());
    assert_eq!(crate::check(&reopened), []);
}

#[test]
fn of_two_concurrent_rotations_one_is_refused() {
    let mut world = world();
    world.done(rotation(&world, 1));
    let (first, second, keep) =
        (rotation(&world, 2), rotation(&world, 3), world.state.access().security().issuer());
    world.done(first);
    world.refused(FsError::Exists, second);
    world.refused(FsError::Exists, SecurityCommand::RetireAuthorities { keep });
    assert!(world.state.access().security().authorities[1].sealed_key.is_empty());
}

#[test]
fn revocation_is_dropped_only_when_it_readmits_no_peer() {
    let mut world = world();
    let past = TimeNs::from_raw(1);
    world.done(rotation(&world, 1));
    let nodes = [(1, None), (2, Some(SharedKey::Client)), (3, None), (5, None)];
    world.done(SecurityCommand::RecordNodes(nodes.map(|(number, key)| node(number, key, past)).into()));
    // Node 2 can enrol again, node 3 may have a certificate of the new authority, and node 4 is unknown.
    [1, 2, 4].into_iter().for_each(|number| world.done(SecurityCommand::RevokeNode(id(number))));
    world.done(rotation(&world, 2));
    world.done(SecurityCommand::RevokeNode(id(3)));
    world.done(SecurityCommand::ExpireNodes { expired_before: NEVER });
    assert_eq!(Vec::from_iter(world.state.access().node_certificates().keys().copied()), [1, 2, 3].map(id));
    world.done(SecurityCommand::RetireAuthorities { keep: world.state.access().security().issuer() });
    assert_eq!(
        Vec::from_iter(world.state.access().security().revoked_nodes.keys().copied()),
        [2, 3, 4].map(id)
    );
}

#[test]
fn tables_are_bounded() {
    let mut world = world();
    let kept = (1..NODES_MAX).map(|number| node(number, None, NEVER));
    let all: Vec<_> = kept.chain([node(0, Some(SharedKey::Client), NEVER)]).collect();
    all.chunks(NODE_BATCH_MAX).for_each(|batch| {
        assert_eq!(world.run(SecurityCommand::RecordNodes(batch.into())), crate::Reply::Done)
    });
    world.done(SecurityCommand::RecordNodes(vec![node(NODES_MAX, None, NEVER)]));
    assert!(!world.state.access().node_certificates().contains_key(&id(0)));
    world.refused(FsError::NoSpace, SecurityCommand::RecordNodes(vec![node(0, None, NEVER)]));
    let mut world = self::world();
    (0..REVOKED_NODES_MAX).for_each(|number| world.done(SecurityCommand::RevokeNode(id(number))));
    world.refused(FsError::NoSpace, SecurityCommand::RevokeNode(id(REVOKED_NODES_MAX)));
}
