//! Open tails: what they hold up, and their recovery.

use std::sync::Arc;

use mooseng_types::{FileKind, FormatVersion, FsError, InodeId};

use crate::WriteGrant;
use crate::command::{ClusterCommand, ContentCommand, RepairCommand};
use crate::state::MetaState;
use crate::testing::World;

/// Commits 10 bytes, and returns the recovery of 30.
fn open_tail(world: &mut World, inode: InodeId, grant: &WriteGrant) -> RepairCommand {
    let mut commit = world.commit(inode, 10, 0, grant, false);
    if let ContentCommand::CommitWrite { chunks, .. } = &mut commit {
        chunks[0].opens_tail = true;
    }
    world.attr(commit);
    RepairCommand::RecoverTail {
        inode,
        opened: world.state.session_table().tails()[&inode].opened,
        length: 30,
    }
}

fn leased_file() -> (World, InodeId, WriteGrant) {
    let mut world = World::new();
    world.done(ClusterCommand::RaiseLevel { level: FormatVersion::RESILIENCE });
    let file = world.make(InodeId::ROOT, "log", FileKind::File);
    let grant = world.grant(file, 0);
    (world, file, grant)
}

#[test]
fn tail_outlives_its_writer_and_holds_up_all_that_needs_the_length() {
    let (mut world, file, grant) = leased_file();
    let recovery = open_tail(&mut world, file, &grant);
    world.refused(FsError::LeaseHeld, World::grant_by(world.session, file, 0, &[]));
    world.done(ClusterCommand::CloseSession { session: world.session });
    world.session = world.open(9);
    world.flush();
    let reopened = MetaState::open(Arc::clone(world.state.store()), world.state.cell()).unwrap();
    assert_eq!(reopened.session_table().tails(), world.state.session_table().tails());
    let blockers = |state: &MetaState| {
        (state.cuts().cut_blockers(9).len(), state.trees().snapshot_blockers(InodeId::ROOT, 9).len())
    };
    assert_eq!(blockers(&world.state), (1, 1));
    world.refused(FsError::LeaseHeld, World::truncate(file, 20, None));
    world.refused(FsError::Stale, RepairCommand::BeginSettle { chunk: grant.chunk, granted: grant.version });

    world.done(recovery);
    assert_eq!((blockers(&world.state), world.state.totals().used_bytes), ((0, 0), 30));
    let next = world.grant(file, 0);
    assert_eq!((next.valid_length, next.attr.size), (30, 30));
    assert_eq!(crate::check::check(&world.state), []);
}

#[test]
fn commit_voids_an_earlier_measurement() {
    let (mut world, file, grant) = leased_file();
    let [first, second] = [(); 2].map(|()| open_tail(&mut world, file, &grant));
    world.refused(FsError::Stale, first);
    world.attr(world.commit(file, 20, 0, &grant, false));
    world.refused(FsError::Stale, second);
}
