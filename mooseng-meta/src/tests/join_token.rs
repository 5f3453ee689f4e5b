//! Tests of join tokens.

use mooseng_types::{FormatVersion, FsError, TimeNs};

use crate::command::{ClusterCommand, TokenCommand};
use crate::join_token::{JOIN_TOKENS_MAX, JoinToken, TokenUse};
use crate::testing::World;

const HOUR_S: i64 = 3600;

fn token(id: u64, uses_max: u32, created_s: i64) -> JoinToken {
    let [created, expires] = [created_s, created_s + HOUR_S].map(|at| TimeNs::from_timespec(at, 0));
    JoinToken { id, roles: 7, export: 0, created, expires, uses_max, revoked: false, uses: Vec::new() }
}

fn redeem(id: u64, machine: u8, master: u16) -> TokenCommand {
    TokenCommand::Redeem { id, by: TokenUse { node_key: [machine; 32], host: "h".into(), master } }
}

fn world() -> World {
    let mut world = World::new();
    world.refused(FsError::NotSupported, TokenCommand::Create(token(1, 1, 0)));
    world.done(ClusterCommand::RaiseLevel { level: FormatVersion::OPERATIONS });
    world
}

#[test]
fn token_serves_one_machine_any_number_of_times() {
    let mut world = world();
    world.refused(FsError::NotFound, redeem(1, 1, 0));
    world.done(TokenCommand::Create(token(1, 1, 0)));
    world.done(redeem(1, 1, 0));
    world.done(redeem(1, 1, 0));
    // A repeated creation must not make the token fresh again.
    world.done(TokenCommand::Create(token(1, 1, 0)));
    world.refused(FsError::InUse, redeem(1, 2, 0));
    world.done(TokenCommand::Revoke { id: 1 });
    world.refused(FsError::NotPermitted, redeem(1, 1, 0));
}

#[test]
fn concurrent_masters_get_different_numbers_and_keep_them() {
    let mut world = world();
    world.done(TokenCommand::Create(token(1, 2, 0)));
    world.done(TokenCommand::Create(token(2, 1, 0)));
    for command in [redeem(1, 1, 2), redeem(2, 2, 2), redeem(1, 3, 0), redeem(1, 1, 9), redeem(1, 3, 7)] {
        world.done(command);
    }
    let numbers =
        |id| world.state.access().join_token(id).unwrap().uses.iter().map(|it| it.master).collect::<Vec<_>>();
    assert_eq!((numbers(1), numbers(2)), (vec![2, 7], vec![3]));
}

#[test]
fn table_is_bounded_and_expired_tokens_make_way() {
    let mut world = world();
    (0..JOIN_TOKENS_MAX as u64).for_each(|id| world.done(TokenCommand::Create(token(id, 1, 0))));
    world.refused(FsError::NoSpace, TokenCommand::Create(token(1000, 1, HOUR_S - 1)));
    world.done(TokenCommand::Create(token(1000, 1, HOUR_S)));
    world.done(TokenCommand::Create(token(1001, 1, 25 * HOUR_S)));
    assert_eq!(world.state.access().join_tokens().len(), 2, "an expired token stays listed for a day");
    world.done(TokenCommand::Create(token(1002, 1, 26 * HOUR_S)));
    assert_eq!(world.state.access().join_token(1000), None);
}

#[test]
fn row_matches_golden_bytes() {
    let used = TokenUse { node_key: [9; 32], host: "h".into(), master: 2 };
    let [created, expires] = [1, 2].map(TimeNs::from_raw);
    let row = JoinToken { created, expires, uses: vec![used], ..token(300, 5, 0) }.encode();
    let head = [1, 0xac, 2, 7, 1, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 5, 0, 1];
    assert_eq!(row, [&head[..], &[9; 32], &[1, b'h', 2]].concat());
}

#[test]
fn token_keeps_its_export_from_format_version_18() {
    let (mut world, confined) = (world(), JoinToken { roles: 4, export: 300, ..token(1, 1, 0) });
    world.refused(FsError::NotSupported, TokenCommand::Create(confined.clone()));
    world.done(ClusterCommand::RaiseLevel { level: FormatVersion::SECURITY });
    world.done(TokenCommand::Create(confined.clone()));
    world.refused(FsError::Exists, TokenCommand::Create(JoinToken { export: 0, ..confined.clone() }));
    assert_eq!(confined.encode()[..5], [1, 1, 0x84, 0xac, 2]);
    assert_eq!(world.state.access().join_token(1), Some(confined));
}
