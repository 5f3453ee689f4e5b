//! Tests of timelines. A restore is a second world that repeats the beginning of the first.

use mooseng_types::{ChunkId, FileKind, FormatVersion, FsError, InodeId};

use crate::testing::World;
use crate::timeline::{Mark, Start};
use crate::{ClusterCommand, Membership, MetaState, TimelineCommand};

const NO_CHUNK: ChunkId = ChunkId::from_raw(0);

fn backup() -> World {
    let mut world = World::new();
    world.done(ClusterCommand::RaiseLevel { level: FormatVersion::RESILIENCE });
    world
}

fn begin(world: &mut World, id: u64, start: Start) {
    let number = world.state.timelines().timeline().number + 1;
    world.done(TimelineCommand::Begin { number, id: id << 32 | id << 8, start, ended: Vec::new() });
}

fn write(world: &mut World, name: &str) -> (InodeId, ChunkId) {
    let inode = world.make(InodeId::ROOT, name, FileKind::File);
    (inode, world.grant(inode, 0).chunk)
}

#[test]
fn own_history_proves_no_rollback() {
    let (mut world, mut seen) = (backup(), Vec::new());
    for (id, start) in [(1, Start::Witnessed), (2, Start::Unwitnessed), (3, Start::Witnessed)] {
        let chunk = write(&mut world, &id.to_string()).1;
        seen.push((world.state.mark(), chunk, world.state.timelines().origin_of(chunk)));
        begin(&mut world, id, start);
    }
    world.refused(
        FsError::Stale,
        TimelineCommand::Begin { number: 3, id: 4, start: Start::Witnessed, ended: Vec::new() },
    );
    world.flush();
    let state = MetaState::open(std::sync::Arc::clone(world.state.store()), world.state.cell()).unwrap();
    assert_eq!(state.mark(), world.state.mark());
    assert!(!state.timelines().timeline().holds_deletions);
    for (mark, chunk, origin) in seen {
        assert_eq!(Mark::decode(&mark.encode()), Ok(mark));
        assert_eq!(
            (state.rollback_shown_by(mark, chunk), state.timelines().origin_of(chunk)),
            (None, origin)
        );
    }
}

#[test]
fn repeated_restores_reuse_no_id() {
    let mut lost = backup();
    let mut chunk = write(&mut lost, "f").1;
    for _ in 0..3 {
        let (mut restored, mark) = (backup(), lost.state.mark());
        let seen = restored.state.rollback_shown_by(mark, chunk).unwrap();
        begin(&mut restored, 1, Start::Rollback(seen));
        assert!(restored.state.mark().issued.iter().zip(mark.issued).all(|(new, old)| *new > old));
        assert!(restored.state.timelines().timeline().holds_deletions);
        restored.done(TimelineCommand::Confirm);
        assert!(!restored.state.timelines().timeline().holds_deletions);
        assert_eq!(restored.state.rollback_shown_by(mark, chunk), None, "each server would raise it again");
        chunk = write(&mut restored, "f").1;
        lost = restored;
    }
}

#[test]
fn late_server_proves_a_rollback_that_the_counters_have_overtaken() {
    let mut lost = backup();
    let first = (write(&mut lost, "f"), lost.state.mark());
    begin(&mut lost, 1, Start::Witnessed);
    let second = (write(&mut lost, "g"), lost.state.mark());
    for is_recovered in [false, true] {
        let mut restored = backup();
        if is_recovered {
            restored.state.force_recover(1 << 40, 9, Membership { epoch: 2, members: Vec::new() });
            assert!(restored.state.timelines().timeline().holds_deletions);
        } else {
            begin(&mut restored, 2, Start::Unwitnessed);
            for name in ["a", "b", "c", "d"] {
                let (inode, chunk) = write(&mut restored, name);
                assert!(inode > second.0.0 && chunk > second.0.1);
                assert_ne!(
                    restored.state.timelines().origin_of(chunk),
                    lost.state.timelines().origin_of(chunk)
                );
            }
        }
        for ((_, chunk), mark) in [first, second] {
            assert!(restored.state.rollback_shown_by(mark, NO_CHUNK).is_some());
            assert!(restored.state.rollback_shown_by(Mark::default(), chunk).is_some());
        }
    }
}
