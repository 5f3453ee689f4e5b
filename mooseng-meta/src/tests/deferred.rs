//! Tests of file changes that are written back after a delay.

use bytes::Bytes;
use mooseng_types::{FileKind, FsError, InodeId, Level, SetAttr, SetTime, TimeNs};

use crate::command::{AttrCommand, ClusterCommand, Command, CommandBatch, ContentCommand, LateChange};
use crate::testing::World;

const SHOWN: TimeNs = TimeNs::from_raw(5_000);

fn world() -> (World, InodeId) {
    let mut world = World::new();
    world.done(ClusterCommand::RaiseLevel { level: Level::DELEGATIONS });
    let file = world.make(InodeId::ROOT, "f", FileKind::File);
    (world, file)
}

fn write(inode: InodeId, data: &'static [u8]) -> ContentCommand {
    ContentCommand::WriteInline { inode, offset: 0, append: false, data: Bytes::from_static(data) }
}

fn late(change: impl Into<Command>, content: Option<u64>) -> LateChange {
    LateChange::new(change, SHOWN, content).unwrap()
}

#[test]
fn a_late_change_has_the_times_that_programs_have_seen() {
    let (mut world, file) = world();
    let mtime = SetAttr { mtime: Some(SetTime::At(TimeNs::from_raw(7))), ..SetAttr::default() };
    let set = AttrCommand::SetAttr { inode: file, change: mtime, session: None };
    let changes = vec![late(write(file, b"new"), Some(0)).into(), late(set, None).into()];
    world.run(CommandBatch::new(changes).unwrap());
    let attr = world.state.getattr(file).unwrap();
    assert_eq!((attr.size, attr.mtime, attr.ctime), (3, TimeNs::from_raw(7), SHOWN));
}

#[test]
fn what_somebody_else_has_written_meanwhile_is_not_overwritten_by_what_comes_late() {
    let (mut world, file) = world();
    world.attr(write(file, b"newer"));
    world.refused(FsError::Stale, late(write(file, b"old"), Some(0)));
    assert_eq!(world.state.inline(file).as_deref(), Some(&b"newer"[..]));
    assert_eq!(world.attr(late(write(file, b"next"), Some(1))).content_version, 2);
}

#[test]
fn only_what_changes_a_file_and_not_its_length_comes_late_and_no_earlier_release_is_sent_any() {
    let (_, file) = world();
    let cut = SetAttr { size: Some(0), ..SetAttr::default() };
    let cut = AttrCommand::SetAttr { inode: file, change: cut, session: None };
    assert_eq!(LateChange::new(cut, SHOWN, None), Err(FsError::Invalid));
    assert_eq!(LateChange::new(late(write(file, b"a"), None), SHOWN, None), Err(FsError::Invalid));
    let batch = CommandBatch::new(vec![write(file, b"a").into(), late(write(file, b"a"), None).into()]);
    assert_eq!(Command::from(batch.unwrap()).level(), Level::DELEGATIONS);
}
