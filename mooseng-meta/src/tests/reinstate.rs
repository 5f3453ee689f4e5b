//! Tests of the credentials after a restore. The backup is a second world that repeats the beginning of the first.

use mooseng_types::{Export, FormatVersion, FsError, InodeId, Squash, TimeNs};

use crate::command::{ClusterCommand, ExportCommand, TokenCommand};
use crate::join_token::JoinToken;
use crate::security::{Authority, SharedKey, TlsMode};
use crate::testing::World;
use crate::timeline::Start;
use crate::{Membership, SecurityCommand, TimelineCommand};

fn export(world: &mut World, name: &str, change: fn(&mut Export)) {
    let known = world.state.access().export_by_name(name).map(|it| Export::clone(it));
    let mut export = known.unwrap_or_else(|| Export::new(name, b"/", InodeId::ROOT));
    change(&mut export);
    world.done(ExportCommand::Put(Box::new(export)));
}

fn remove(world: &mut World, name: &str) {
    world.done(ExportCommand::Remove(world.state.access().export_by_name(name).unwrap().id));
}

fn rotate(world: &mut World, name: &'static str) {
    let authority = Authority { certificate: name.into(), sealed_key: name.into(), since: 0 };
    world.done(SecurityCommand::AddAuthority { authority, after: world.state.access().security().issuer() });
}

fn backup() -> World {
    let mut world = World::new();
    world.done(ClusterCommand::RaiseLevel { level: FormatVersion::RESILIENCE });
    rotate(&mut world, "first");
    (1..=3).for_each(|id| set_s3_key(&mut world, id, true));
    world.done(SecurityCommand::SetKey { key: SharedKey::Client, is_revoked: true });
    ["kept", "removed", "rekeyed", "restricted"]
        .into_iter()
        .for_each(|name| export(&mut world, name, |_| {}));
    let [created, expires] = [0, i64::MAX].map(TimeNs::from_raw);
    world.done(TokenCommand::Create(JoinToken {
        id: 1,
        roles: 7,
        export: 0,
        created,
        expires,
        uses_max: 1,
        revoked: false,
        uses: Vec::new(),
    }));
    world
}

fn recovered() -> World {
    let mut world = backup();
    world.state.force_recover(1 << 40, 9, Membership { epoch: 2, members: Vec::new() });
    world
}

fn lost() -> World {
    let mut world = backup();
    rotate(&mut world, "lost");
    world.done(SecurityCommand::RetireAuthorities { keep: world.state.access().security().issuer() });
    world.done(SecurityCommand::RevokeNode([1; 16]));
    world.done(SecurityCommand::SetMode(TlsMode::Required));
    world.done(SecurityCommand::SetKey { key: SharedKey::Client, is_revoked: false });
    remove(&mut world, "removed");
    remove(&mut world, "rekeyed");
    export(&mut world, "rekeyed", |_| {});
    export(&mut world, "restricted", |it| {
        (it.squash, it.networks) = (Squash::All, vec!["10.0.0.0/8".parse().unwrap()])
    });
    world
}

fn policy_of(world: &World) -> TimelineCommand {
    TimelineCommand::ReinstatePolicy(Box::new(world.state.policy_rows()))
}

#[test]
fn newest_lost_policy_is_reinstated_until_the_confirmation() {
    let (mut lost, mut restored) = (lost(), recovered());
    assert!(restored.state.access().join_token(1).unwrap().revoked);
    let older = policy_of(&lost);
    lost.done(SecurityCommand::RevokeNode([2; 16]));
    assert!(restored.state.lacks_policy(&lost.state.policy_rows()));
    restored.done(older.clone());
    restored.done(policy_of(&lost));
    restored.refused(FsError::Stale, older);
    let mut expected = lost.state.access().security().clone();
    expected.number += 1;
    assert_eq!(*restored.state.access().security(), expected);
    assert!(restored.state.access().exports().eq(lost.state.access().exports()));
    assert!(!restored.state.lacks_policy(&restored.state.policy_rows()));

    restored.done(TimelineCommand::Confirm);
    lost.done(SecurityCommand::SetMode(TlsMode::Off));
    restored.refused(FsError::Stale, policy_of(&lost));
}

#[test]
fn late_policy_undoes_no_restriction_from_after_the_restore() {
    let (lost, mut detected) = (lost(), backup());
    let start = Start::Rollback(lost.state.mark());
    detected.done(TimelineCommand::Begin { number: 1, id: 1, start, ended: Vec::new() });
    for mut restored in [recovered(), detected] {
        assert!(restored.state.access().join_token(1).unwrap().revoked);
        restored.done(SecurityCommand::RevokeNode([3; 16]));
        rotate(&mut restored, "own");
        remove(&mut restored, "kept");
        export(&mut restored, "new", |_| {});
        export(&mut restored, "restricted", |it| it.read_only = true);
        restored.done(policy_of(&lost));

        let (state, security) = (&restored.state, restored.state.access().security());
        assert!(security.revoked_nodes.keys().eq(&[[1; 16], [3; 16]]));
        assert!(security.authorities.iter().map(|it| &it.certificate).eq(["own", "lost"]));
        assert_eq!((security.mode, security.revoked_keys.len()), (TlsMode::Required, 1));
        assert!(state.access().exports().map(|it| &it.name).eq(["restricted", "rekeyed", "new"]));
        let both = state.access().export_by_name("restricted").unwrap();
        assert_eq!((both.read_only, both.squash, both.networks.len()), (true, Squash::All, 1));
        assert_eq!(crate::check(state), []);
    }
}

fn set_s3_key(world: &mut World, id: u64, is_valid: bool) {
    let key = crate::S3Key { id, export: None, uid: 1, gid: 2, created: TimeNs::default(), since: 0 };
    world.done(ExportCommand::SetS3Key { key, is_valid });
}

#[test]
fn s3_key_survives_a_restore_unless_either_history_has_revoked_it() {
    let (mut lost, mut restored) = (lost(), recovered());
    set_s3_key(&mut restored, 1, false);
    set_s3_key(&mut restored, 9, true);
    for (id, is_valid, left) in [(2, false, &[3, 9][..]), (4, true, &[3, 4, 9]), (4, false, &[3, 9])] {
        set_s3_key(&mut lost, id, is_valid);
        restored.done(policy_of(&lost));
        assert_eq!(restored.state.access().s3_keys().iter().map(|it| it.id).collect::<Vec<_>>(), left);
    }
}
