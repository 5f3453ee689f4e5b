//! Tests of file changes that are written back after a delay.

use bytes::Bytes;
use mooseng_types::{FileKind, FormatVersion, FsError, InodeId, SetAttr, SetTime, TimeNs};

use crate::command::{AttrCommand, ClusterCommand, Command, CommandBatch, ContentCommand, DeferredChange};
use crate::testing::World;

const SHOWN: TimeNs = TimeNs::from_raw(5_000);

fn world() -> (World, InodeId) {
    let mut world = World::new();
    world.done(ClusterCommand::RaiseLevel { level: FormatVersion::DELEGATIONS });
    let file = world.make(InodeId::ROOT, "f", FileKind::File);
    (world, file)
}

fn write(inode: InodeId, data: &'static [u8]) -> ContentCommand {
    ContentCommand::WriteInline { inode, offset: 0, append: false, data: Bytes::from_static(data) }
}

fn deferred(change: impl Into<Command>, content: Option<u64>) -> DeferredChange {
    DeferredChange::new(change, SHOWN, content).unwrap()
}

#[test]
fn deferred_change_keeps_client_timestamps() {
    let (mut world, file) = world();
    let mtime = SetAttr { mtime: Some(SetTime::At(TimeNs::from_raw(7))), ..SetAttr::default() };
    let set = AttrCommand::SetAttr { inode: file, change: mtime, session: None };
    let changes = vec![deferred(write(file, b"new"), Some(0)).into(), deferred(set, None).into()];
    world.run(CommandBatch::new(changes).unwrap());
    let attr = world.state.namespace().attributes(file).unwrap();
    assert_eq!((attr.size, attr.mtime, attr.ctime), (3, TimeNs::from_raw(7), SHOWN));
}

#[test]
fn deferred_change_does_not_set_ctime_back() {
    let (mut world, file) = world();
    world.done(ClusterCommand::RaiseLevel { level: FormatVersion::INTEGRITY });
    world.attr(deferred(write(file, b"a"), None));
    let (known, earlier) = (world.state.namespace().attributes(file).unwrap().ctime, TimeNs::from_raw(1));
    let attr = world.attr(DeferredChange::new(write(file, b"b"), earlier, None).unwrap());
    assert_eq!((attr.mtime, attr.ctime), (earlier, known));
    assert_eq!(world.state.namespace().attributes(file).unwrap().ctime, known);
}

#[test]
fn deferred_change_does_not_overwrite_newer_content() {
    let (mut world, file) = world();
    world.attr(write(file, b"newer"));
    world.refused(FsError::Stale, deferred(write(file, b"old"), Some(0)));
    assert_eq!(world.state.namespace().inline(file).as_deref(), Some(&b"newer"[..]));
    assert_eq!(world.attr(deferred(write(file, b"next"), Some(1))).content_version, 2);
}

#[test]
fn deferred_change_is_limited_by_kind_and_version() {
    let (_, file) = world();
    let cut = SetAttr { size: Some(0), ..SetAttr::default() };
    let cut = AttrCommand::SetAttr { inode: file, change: cut, session: None };
    assert_eq!(DeferredChange::new(cut, SHOWN, None), Err(FsError::Invalid));
    assert_eq!(DeferredChange::new(deferred(write(file, b"a"), None), SHOWN, None), Err(FsError::Invalid));
    let batch = CommandBatch::new(vec![write(file, b"a").into(), deferred(write(file, b"a"), None).into()]);
    assert_eq!(Command::from(batch.unwrap()).format_version(), FormatVersion::DELEGATIONS);
}
