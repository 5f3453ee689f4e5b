//! Lapsed sessions, revoked leases, and `lost+found`.

use std::sync::Arc;

use mooseng_types::{ChunkIndex, FileKind, FormatVersion, FsError, InodeId, SetAttr, TimeNs};

use crate::command::{AttrCommand, ClusterCommand, DelegatedOp, NameCommand, RenameMode};
use crate::reply::Reply;
use crate::state::MetaState;
use crate::testing::World;

fn world() -> World {
    let mut world = World::new();
    world.done(ClusterCommand::RaiseLevel { level: FormatVersion::RECLAIM });
    world
}

/// A second session, with the lease of a new file's first chunk, that has lapsed.
fn lapsed_writer(world: &mut World) -> (InodeId, crate::WriteGrant) {
    world.session = world.open(9);
    let file = world.make(InodeId::ROOT, "f", FileKind::File);
    let grant = world.grant(file, 0);
    world.done(ClusterCommand::LapseSession { session: world.session });
    (file, grant)
}

#[test]
fn lapsed_session_is_refused_until_reclaimed_and_keeps_lease() {
    let mut world = world();
    let (file, grant) = lapsed_writer(&mut world);
    let create = World::create(InodeId::ROOT, "g", FileKind::File);
    assert_eq!(world.numbered(1, 1, create.clone()), Reply::Refused(FsError::SessionExpired));
    world.flush();
    let reopened = MetaState::open(Arc::clone(world.state.store()), world.state.cell()).unwrap();
    assert!(
        reopened.session_table().session_exists(world.session)
            && !reopened.session_table().session_is_active(world.session)
    );

    assert_eq!(world.open(9), world.session);
    assert!(matches!(world.numbered(1, 1, create), Reply::Attr(_)), "the same number works");
    world.done(ClusterCommand::RevokeLease { inode: file, index: ChunkIndex::from_raw(0) });
    let again = world.grant(file, 0);
    assert_eq!((again.chunk, again.version), (grant.chunk, grant.version), "a late revocation has no effect");
}

#[test]
fn revoked_lease_is_available_to_others() {
    let mut world = world();
    let other = world.session;
    let (file, grant) = lapsed_writer(&mut world);
    world.refused(FsError::LeaseHeld, World::grant_by(other, file, 0, &[]));
    world.done(ClusterCommand::RevokeLease { inode: file, index: ChunkIndex::from_raw(0) });
    assert_ne!(world.granted(World::grant_by(other, file, 0, &[])).chunk, grant.chunk);
}

#[test]
fn lost_and_found_is_created_lazily_from_its_version() {
    let create = World::create(InodeId::LOST_AND_FOUND, "kept", FileKind::File);
    World::new().refused(FsError::NotFound, create.clone());
    let mut world = world();
    let rename = |name| NameCommand::Rename {
        parent: InodeId::ROOT,
        name: World::name(name),
        new_parent: InodeId::LOST_AND_FOUND,
        new_name: World::name(name),
        mode: RenameMode::Replace,
    };
    world.refused(FsError::NotFound, rename("absent"));
    world.make(InodeId::ROOT, "moved", FileKind::File);
    world.done(rename("moved"));
    let kept = world.attr(create);
    let directory = world.lookup(InodeId::ROOT, "lost+found").unwrap();
    assert_eq!((directory.mode, world.state.namespace().lost_and_found_entries()), (0o700, 2));
    assert_eq!(world.lookup(directory.inode, "kept").unwrap().inode, kept.inode);
    assert_eq!(crate::check(&world.state), []);
}

#[test]
fn lost_and_found_of_another_user_is_not_used() {
    let mut world = world();
    let inode = world.make(InodeId::ROOT, "lost+found", FileKind::Directory);
    world.attr(AttrCommand::SetAttr {
        inode,
        change: SetAttr { uid: Some(1234), ..SetAttr::default() },
        session: None,
    });
    world.refused(FsError::AccessDenied, World::create(InodeId::LOST_AND_FOUND, "kept", FileKind::File));
}

#[test]
fn superseded_delegated_chmod_is_refused() {
    let mut world = world();
    let inode = world.make(InodeId::ROOT, "f", FileKind::File);
    let change = SetAttr { mode: Some(0o400), ..SetAttr::default() };
    let chmod = AttrCommand::SetAttr { inode, change, session: None };
    world.refused(
        FsError::Stale,
        DelegatedOp::new(chmod.into(), (inode, None), TimeNs::from_raw(-1)).unwrap(),
    );
}
