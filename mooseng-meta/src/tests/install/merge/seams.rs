//! Merges that meet local writers, flags, forced recovery and the limit of a record.

use std::sync::Arc;

use bytes::Bytes;
use mooseng_types::{ChunkIndex, FileKind, FormatVersion, FsError, InodeFlags, InodeId, TimeNs};

use super::super::pair::{assert_clean, find, reap, restart, write};
use super::trio::{Trio, id};
use super::{paths, rename, with_files};
use crate::command::{
    AttrCommand, ClusterCommand, Command, ContentCommand, DeferredChange, DelegatedOp, NameCommand,
    RenameMode, XattrMode,
};
use crate::membership::Membership;
use crate::mirror::InboundPhase;
use crate::snapshot::{ExportCursor, RECORD_BYTES_MAX, Record};
use crate::store::{Batch, MemoryStore};
use crate::testing::World;
use crate::{MetaState, MetaStore, Reply, shared};

fn append(inode: InodeId) -> ContentCommand {
    ContentCommand::WriteInline { inode, offset: 0, append: true, data: Bytes::from_static(b"x") }
}

fn remove_all(world: &mut World) {
    let (root, directory) = (world.state.cell().root(), find(world, "d").unwrap());
    for entry in world.state.namespace().readdir(directory, 0, usize::MAX).unwrap().entries {
        world.done(NameCommand::Unlink { parent: directory, name: entry.name });
    }
    world.done(World::rmdir(root, "d"));
}

fn backup_of(world: &mut World) -> World {
    restart(world);
    let rows = world.stored().into_iter().map(|(key, value)| (key, Some(value.into()))).collect();
    let store = Arc::new(MemoryStore::new());
    store.write(&Batch { applied_index: world.state.applied_index(), rows });
    let state = MetaState::open(Arc::clone(&store) as Arc<dyn MetaStore>, world.state.cell()).unwrap();
    World { store, state, session: world.session }
}

fn collect_all(trio: &mut Trio) {
    trio.settle();
    (0..3).for_each(|member| trio.collect(member));
    assert!(trio.members.iter().all(|it| it.state.path_table().shared_counts().tombstones == 0));
}

#[test]
fn a_remote_immutable_flag_lets_the_holder_of_a_lease_commit() {
    let (mut trio, files) = with_files();
    let grant = trio.members[1].grant(files[1], 2);
    trio.members[0].attr(AttrCommand::SetFlags { inode: files[0], flags: InodeFlags::IMMUTABLE });
    trio.run_to((1, 0), None);

    let (second, size) = (&mut trio.members[1], ChunkIndex::from_raw(2).start() + 500);
    second.attr(second.commit(files[1], size, 2, &grant, true));
    second.refused(FsError::LeaseLost, second.commit(files[1], size, 2, &grant, true));
    second.refused(FsError::NotPermitted, World::grant_by(second.session, files[1], 2, &[]));
    assert_eq!(paths(&mut trio), ["", "/d", "/d/f", "/d/g"]);
    let first = &trio.members[0];
    let attr = first.state.namespace().attributes(find(first, "d/f").unwrap()).unwrap();
    assert_eq!((attr.size, attr.flags().restrictions()), (size, InodeFlags::IMMUTABLE));
}

#[test]
fn a_remote_removal_overrides_a_concurrent_immutable_flag() {
    let (mut trio, files) = with_files();
    trio.members[1].attr(AttrCommand::SetFlags { inode: files[1], flags: InodeFlags::IMMUTABLE });
    remove_all(&mut trio.members[0]);
    assert_eq!(paths(&mut trio), [""]);
    reap(&mut trio.members[1]);
    assert_clean(&trio.members[1]);
}

#[test]
fn a_lapsed_writer_undoes_a_remote_removal_only_if_it_returns() {
    for returns in [false, true] {
        let (mut trio, files) = with_files();
        for member in &mut trio.members {
            member.done(ClusterCommand::RaiseLevel { level: FormatVersion::RESILIENCE });
        }
        let second = &mut trio.members[1];
        let session = second.open(9);
        second.session = session;
        let grant = second.grant(files[1], 0);
        second.done(ClusterCommand::LapseSession { session });
        trio.settle();
        remove_all(&mut trio.members[0]);
        assert_eq!(paths(&mut trio), [""]);

        let second = &mut trio.members[1];
        reap(second);
        if returns {
            second.open(9);
            second.attr(second.commit(files[1], 500, 0, &grant, true));
        } else {
            second.done(ClusterCommand::CloseSession { session });
        }
        assert_eq!(paths(&mut trio).iter().any(|path| path == "/d/f"), returns);
    }
}

#[test]
fn a_second_commit_of_one_lease_is_shipped() {
    let (mut trio, files) = with_files();
    let start = ChunkIndex::from_raw(3).start();
    let grant = trio.members[0].grant(files[0], 3);
    trio.run_to((1, 0), None);
    for (length, release) in [(10, false), (20, true)] {
        let first = &mut trio.members[0];
        first.attr(first.commit(files[0], start + length, 3, &grant, release));
        // Otherwise a round could ship bytes that change under their tag.
        assert_eq!(first.state.cuts().cut_blockers(1).is_empty(), release);
    }
    assert_eq!(paths(&mut trio), ["", "/d", "/d/f", "/d/g"]);
    let third = &trio.members[2];
    assert_eq!(third.state.namespace().attributes(find(third, "d/f").unwrap()).unwrap().size, start + 20);
}

#[test]
fn overtaken_delegated_changes_end_in_lost_and_found_or_as_versions() {
    let (mut trio, _) = with_files();
    let (second, then) = (&mut trio.members[1], TimeNs::from_raw(1));
    let directory = find(second, "d").unwrap();
    let [old, new] = ["old", "new"].map(|name| second.make(directory, name, FileKind::File));
    trio.settle();
    let first = &mut trio.members[0];
    first.attr(append(find(first, "d/old").unwrap()));
    trio.run_to((1, 0), None);

    let second = &mut trio.members[1];
    let delegated =
        |change: NameCommand, inodes| DelegatedOp::new(Command::from(change), inodes, then).unwrap();
    let moved = |new_parent, to| NameCommand::Rename {
        parent: directory,
        name: World::name("new"),
        new_parent,
        new_name: World::name(to),
        mode: RenameMode::Replace,
    };
    second.refused(FsError::Stale, delegated(moved(directory, "old"), (new, Some(old))));
    second.refused(FsError::Stale, delegated(moved(directory, "old"), (new, None)));
    second.done(delegated(moved(InodeId::LOST_AND_FOUND, "old.1"), (new, None)));
    second.done(delegated(World::unlink(directory, "old"), (old, None)));
    second.attr(DeferredChange::new(append(old), then, Some(0)).unwrap());
    assert_eq!(
        paths(&mut trio),
        ["", "/d", "/d/f", "/d/g", "/d/old", "/d/old.conflict", "/lost+found", "/lost+found/old.1"]
    );
}

#[test]
fn a_full_round_after_forced_recovery_removes_only_what_the_source_knows() {
    let (mut trio, _) = with_files();
    let backup = backup_of(&mut trio.members[1]);
    let second = &mut trio.members[1];
    second.make(id(1).root(), "shipped", FileKind::File);
    remove_all(&mut trio.members[0]);
    collect_all(&mut trio);

    trio.members[1] = backup;
    let second = &mut trio.members[1];
    second.state.force_recover(
        second.state.applied_index() + 1,
        9,
        Membership { epoch: 9, members: Vec::new() },
    );
    second.make(find(second, "d").unwrap(), "new", FileKind::File);
    trio.forget_rounds_from(1);
    assert_eq!(paths(&mut trio), ["", "/d", "/d/new", "/shipped"]);
}

#[test]
fn a_missing_directory_record_causes_one_full_round() {
    let (mut trio, _) = with_files();
    let backup = backup_of(&mut trio.members[1]);
    rename(&mut trio.members[0], "f", "h", RenameMode::Replace);
    remove_all(&mut trio.members[0]);
    collect_all(&mut trio);
    trio.members[1] = backup;
    let second = &mut trio.members[1];
    second.state.force_recover(
        second.state.applied_index() + 1,
        9,
        Membership { epoch: 9, members: Vec::new() },
    );
    trio.forget_rounds_from(1);
    trio.run_to((0, 1), None);
    assert!(!trio.step((0, 1), 8, false));

    // The difference has the file, but not its unchanged directory, whose tombstone the subscriber has collected.
    let second = &mut trio.members[1];
    write(second, find(second, "d/g").unwrap(), 0, 200);
    trio.run_to((0, 1), None);
    assert_eq!(trio.members[0].state.imports().source(id(1)).unwrap().installed, None);
    trio.run_to((0, 1), None);
    assert!(find(&trio.members[0], "d/g").is_ok());
    assert_eq!(paths(&mut trio), ["", "/d", "/d/g"]);
}

#[test]
fn an_oversized_entry_is_named_and_ships_after_its_resolution() {
    let (mut trio, _) = with_files();
    let directory = find(&trio.members[0], "d").unwrap();
    let value = Bytes::from(vec![1; shared::XATTR_BYTES_MAX - 16]);
    // A write to a displaced file adds a concurrent version.
    let mut displaced = Vec::new();
    for _ in 0..=RECORD_BYTES_MAX / value.len() {
        let first = &mut trio.members[0];
        let inode = first.make(directory, "big", FileKind::File);
        first.done(AttrCommand::SetXattr {
            inode,
            name: "user.a".into(),
            value: value.clone(),
            mode: XattrMode::Any,
        });
        trio.run_to((1, 0), None);
        let second = &mut trio.members[1];
        second.done(World::unlink(find(second, "d").unwrap(), "big"));
        trio.run_to((0, 1), None);
        displaced.push(inode);
    }
    displaced.iter().for_each(|inode| _ = trio.members[0].attr(append(*inode)));
    assert_clean(&trio.members[0]);

    trio.run_to((1, 0), Some(InboundPhase::Staging));
    let page = trio.members[0].state.cuts().export(id(1), &ExportCursor::default(), 1 << 16).unwrap();
    let sent: Vec<_> = page.records.iter().map(Record::encode_to_ship).collect();
    assert!(sent.iter().all(|bytes| bytes.len() <= RECORD_BYTES_MAX + 1));
    let named = |member: &World| -> Vec<_> {
        let refused = sent.iter().filter(|bytes| Record::decode(bytes).is_err());
        refused.map(|bytes| member.state.path_table().oversized_path(bytes)).collect()
    };
    assert_eq!(named(&trio.members[1]), [Some(b"d/big".to_vec())]);
    assert_eq!(named(&World::new()), [Some(b".../big".to_vec())]);
    assert_eq!(trio.members[1].state.path_table().oversized_path(&sent[0]), None);

    let discard = crate::InstallCommand { source: id(0), step: crate::InstallStep::Discard };
    assert_eq!(trio.members[1].run(discard), Reply::Done);
    let first = &mut trio.members[0];
    let conflict =
        first.state.path_table().conflict(&first.state.path_table().key_at(b"d/big").unwrap()).unwrap();
    let mut discard: Vec<_> = conflict.versions.iter().map(|(dot, _, attr)| (*dot, attr.inode)).collect();
    let (name, keep) = (World::name("big"), discard.pop());
    first.done(NameCommand::Resolve(Box::new(crate::conflict::Resolution {
        parent: directory,
        name,
        keep,
        discard,
    })));
    assert_eq!(paths(&mut trio), ["", "/d", "/d/big", "/d/f", "/d/g"]);
}
