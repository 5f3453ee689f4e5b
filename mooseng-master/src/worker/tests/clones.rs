//! Tests that a clone of a chunkserver is refused, and that a restart or a new address is not.

use mooseng_protocol::schema;

use super::*;
use crate::core::testing::assert_provoked;

const SECOND: Duration = Duration::from_secs(1);

fn register(
    leader: &mut Leader,
    conn: u64,
    address: &str,
    instance: u64,
) -> Result<schema::RegisterServerReply, CallError> {
    let (uuid, address) = (vec![1; 16].into(), address.into());
    leader.call(conn, &schema::RegisterServerRequest { uuid, address, instance, ..Default::default() })
}

fn with_original() -> Leader {
    let mut leader = Leader::new();
    assert_eq!(register(&mut leader, 101, "s1:1", 7).unwrap().server, 1);
    pass_with(&mut leader, &[1], 20 * SECOND);
    leader
}

#[test]
fn clone_is_refused_and_named_whatever_its_address() {
    for address in ["s9:1", "s1:1"] {
        let mut leader = with_original();
        let before = leader.health();
        assert!(matches!(register(&mut leader, 109, address, 8), Err(CallError::Unavailable { .. })));
        assert!(leader.call(109, &pb::HeartbeatRequest { server: 1, ..Default::default() }).is_err());
        pass_with(&mut leader, &[1], 3 * SECOND);
        let refusal = register(&mut leader, 110, address, 8).unwrap().refusal;
        assert!(refusal.contains("runs at s1:1"), "{refusal}");
        assert_provoked("SERVER_CLONED", &before, &leader.health());
        assert_eq!(leader.core.state().servers()[0].address, "s1:1");
    }
}

#[test]
fn clone_of_an_earlier_release_gets_an_error() {
    let mut leader = with_original();
    register(&mut leader, 109, "s9:1", 0).unwrap_err();
    pass_with(&mut leader, &[1], 3 * SECOND);
    assert!(matches!(register(&mut leader, 109, "s9:1", 0), Err(CallError::Rejected { .. })));
}

#[test]
fn server_moves_although_its_old_connection_never_closes() {
    let mut leader = with_original();
    register(&mut leader, 109, "s9:1", 8).unwrap_err();
    leader.pass(3 * SECOND);
    let reply = register(&mut leader, 109, "s9:1", 8).unwrap();
    assert_eq!((reply.server, reply.refusal.as_str()), (1, ""));
    assert_eq!(leader.core.state().servers()[0].address, "s9:1");
    assert!(leader.health().iter().all(|it| it.id != "SERVER_CLONED"));
}

#[test]
fn reinstalled_server_of_an_earlier_release_keeps_its_number() {
    let (uuid, name, address) = (vec![1; 16].into(), "new".into(), "s1:1".into());
    let request = pb::RegisterServerRequest { uuid, name, address, ..Default::default() };
    assert_eq!(with_original().call(109, &request).unwrap().server, 1);
}
