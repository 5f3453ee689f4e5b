//! Tests of the order of contents and operations.

use mooseng_types::{FileKind, FileName, FsError, NewObject, SetAttr, TimeNs};

use super::super::CONTENT_WAIT;
use super::*;
use crate::common::types::{Caller, NewNode};
use crate::pure::cache::{MetaCache, RequestStamp};
use crate::pure::writeback::{EntryName, OpResult};

const MS: Duration = Duration::from_millis(1);
const DELAY: Duration = Duration::from_millis(20);
const DIRECTORY: u64 = 7;
const PACKED: u64 = 20 << 10;

fn id(raw: u64) -> InodeId {
    InodeId::from_raw(raw)
}

fn place(name: &str) -> EntryName {
    (id(DIRECTORY), FileName::parse(name.as_bytes()).unwrap())
}

struct Test {
    ops: OpQueue<&'static str>,
    cache: MetaCache,
    now: Duration,
}

impl Test {
    fn new() -> Self {
        let mut ops = OpQueue::new(DELAY);
        ops.order_contents(DELAY);
        Self { ops, cache: MetaCache::new(Duration::ZERO), now: Duration::from_secs(1) }
    }

    fn op(&mut self, file: u64, what: OpKind) {
        self.ops.changed(DelegatedOp { inode: id(file), made: TimeNs::from_raw(50), what }, self.now);
    }

    /// Creates and closes a file.
    fn write(&mut self, file: u64, bytes: u64) {
        let node =
            NewNode { kind: FileKind::File, mode: 0o644, rdev: 0, target: vec![], caller: Caller::default() };
        self.op(file, OpKind::Make { place: place("new"), node, open: Some(file) });
        self.ops.closed(id(file), bytes, self.now);
    }

    fn rename(&mut self, file: u64, replaced: Option<u64>) {
        self.op(file, OpKind::Move { from: place("new"), to: place("final"), replaced: replaced.map(id) });
    }

    fn unlink(&mut self, file: u64) {
        self.op(file, OpKind::Remove { place: place("old"), is_directory: false });
    }

    fn stored(&mut self, files: &[u64]) {
        files.iter().for_each(|file| self.ops.stored(id(*file), 200, self.now));
    }

    fn step(&mut self, goal: Goal) -> String {
        let list = |files: Vec<InodeId>| files.iter().map(|file| file.raw()).collect::<Vec<_>>();
        let entry = |entry: Entry| match entry {
            Entry::Content(file) => format!("content {}", file.raw()),
            Entry::Op(DelegatedOp { inode, what, .. }) => match what {
                OpKind::Make { .. } => format!("create {}", inode.raw()),
                OpKind::Move { replaced: None, .. } => format!("rename {}", inode.raw()),
                OpKind::Move { .. } => format!("replace {}", inode.raw()),
                OpKind::Remove { .. } => format!("unlink {}", inode.raw()),
                OpKind::Set { .. } => format!("set {}", inode.raw()),
            },
        };
        match self.ops.step(goal, self.now) {
            Step::Done => "done".to_owned(),
            Step::Wait(_) => "wait".to_owned(),
            Step::Store(files) => format!("store {:?}", list(files)),
            Step::FallBack(files) => format!("fall back {:?}", list(files)),
            Step::Send(batch) => batch.into_iter().map(entry).collect::<Vec<_>>().join(", "),
        }
    }

    fn flush(&mut self) -> String {
        self.step(self.ops.flush_goal())
    }

    /// The masters accept these contents and this many operations.
    fn answer(&mut self, contents: &[u64], count: usize) {
        contents.iter().for_each(|file| self.ops.saved(id(*file), self.now));
        self.reply(&vec![None; count]);
    }

    fn reply(&mut self, refusals: &[Option<FsError>]) {
        let result = |refused: &Option<FsError>| OpResult {
            refused: *refused,
            delegated: true,
            names_delegated: true,
        };
        let at = RequestStamp { stamp: 1, at: self.now };
        self.ops.on_reply(&mut self.cache, &refusals.iter().map(result).collect::<Vec<_>>(), at, at);
    }

    /// Two files were written and renamed, and the chunkservers have taken neither.
    fn blocked() -> Self {
        let mut test = Self::new();
        for file in [10, 11] {
            test.write(file, PACKED);
            test.rename(file, None);
        }
        assert_eq!([test.flush(), test.flush()], ["store [10, 11]", "create 10"]);
        test.answer(&[], 1);
        test
    }
}

#[test]
fn one_batch_has_creates_contents_and_renames_in_order() {
    let mut test = Test::new();
    for (file, bytes) in [(10, PACKED), (11, 0)] {
        test.write(file, bytes);
        test.rename(file, None);
    }
    assert_eq!(test.ops.step(Goal::Due, test.now), Step::Wait(Some(test.now + DELAY)));
    test.now += DELAY;
    assert_eq!(test.step(Goal::Due), "store [10, 11]");
    test.stored(&[11]);
    assert_eq!(test.step(Goal::Due), "wait", "the first create waits for the others");
    test.stored(&[10]);
    assert_eq!(test.step(Goal::Due), "create 10, content 10, rename 10, create 11, content 11, rename 11");
    test.answer(&[10, 11], 4);
    assert_eq!(test.step(Goal::Due), "done");
}

#[test]
fn next_round_is_stored_while_a_batch_is_in_flight() {
    let mut test = Test::new();
    test.write(9, 0);
    assert_eq!(test.flush(), "create 9", "a create needs no content");
    (10..72).for_each(|file| test.write(file, PACKED));
    assert_eq!(test.ops.take_due_contents(test.now), []);
    test.write(72, PACKED);
    assert_eq!(test.ops.take_due_contents(test.now).len(), 63);
    assert!(test.ops.is_queued(id(72)), "its attributes may follow");
    test.now += DELAY;
    assert_eq!(test.step(Goal::Due), "store [72]");
}

#[test]
fn unlink_follows_other_files_contents_but_not_its_own() {
    let mut test = Test::new();
    test.write(10, PACKED);
    test.unlink(10);
    test.unlink(3);
    assert_eq!([test.flush(), test.flush()], ["store [10]", "create 10, unlink 10"]);
    test.answer(&[], 2);
    assert_eq!(test.flush(), "wait");
    test.stored(&[10]);
    assert_eq!(test.flush(), "content 10, unlink 3");
}

#[test]
fn fallbacks_start_in_order_and_pass_the_renames_that_wait_for_them() {
    let mut test = Test::blocked();
    [10, 11].into_iter().for_each(|file| test.ops.fell_back(id(file)));
    assert_eq!([test.flush(), test.flush()], ["fall back [10]", "wait"]);
    assert_eq!(test.step(test.ops.file_goal(id(10))), "done");
    assert_eq!(test.step(test.ops.file_goal(id(11))), "wait", "the masters lack the file");
    test.ops.saved(id(10), test.now);
    assert_eq!(test.flush(), "rename 10, create 11");
    test.answer(&[], 2);
    assert_eq!([test.flush(), test.flush()], ["fall back [11]", "wait"]);
}

#[test]
fn refused_content_keeps_its_place_and_the_rest_is_sent_again() {
    let mut test = Test::blocked();
    test.stored(&[10, 11]);
    assert_eq!(test.flush(), "content 10, rename 10, create 11, content 11, rename 11");
    test.ops.fell_back(id(10));
    test.answer(&[], 0);
    assert_eq!([test.flush(), test.flush()], ["fall back [10]", "wait"]);
    test.ops.saved(id(10), test.now);
    assert_eq!(test.flush(), "rename 10, create 11, content 11, rename 11");
}

#[test]
fn silent_chunkservers_delay_all_renames_once() {
    let mut test = Test::blocked();
    test.now += CONTENT_WAIT - MS;
    assert_eq!(test.ops.step(test.ops.flush_goal(), test.now), Step::Wait(Some(test.now + MS)));
    test.now += MS;
    assert_eq!(test.flush(), "rename 10, create 11, rename 11");
}

#[test]
fn progress_and_slow_masters_restart_the_wait() {
    let mut test = Test::blocked();
    test.now += CONTENT_WAIT - MS;
    test.stored(&[10]);
    test.now += 2 * MS;
    assert_eq!(test.flush(), "content 10, rename 10, create 11");
    test.now += 2 * CONTENT_WAIT;
    test.answer(&[10], 2);
    assert_eq!(test.flush(), "wait");
}

#[test]
fn unrelated_requests_and_acknowledgements_pass_a_slow_content() {
    let mut test = Test::blocked();
    let passing = |object| Goal::Passing { count: 4, needs: Needs::Object(id(object)) };
    test.ops.queue_ack("recall");
    assert_eq!(test.step(passing(99)), "wait", "it is not slow yet");
    assert!(!test.ops.stop_awaiting_blocked(test.now) && !test.ops.may_set_file(test.now));
    test.now += PATIENCE;
    assert_eq!([99, DIRECTORY, 11].map(|object| test.step(passing(object))), ["done", "wait", "wait"]);
    assert!(test.ops.stop_awaiting_blocked(test.now) && test.ops.take_ready_acks().is_empty());
    test.now += BLOCKED_ACK_WAIT;
    test.ops.stop_awaiting_blocked(test.now);
    assert_eq!(test.ops.take_ready_acks(), ["recall"]);
    assert_eq!(test.ops.directories(), [id(DIRECTORY)].into());
}

#[test]
fn file_is_replaced_only_by_a_complete_one() {
    let mut test = Test::new();
    test.write(10, PACKED);
    assert_eq!([0; 2].map(|_| test.step(Goal::Stored(id(10)))), ["store [10]", "wait"]);
    assert!(!test.ops.has_secured(id(10)));
    test.stored(&[10]);
    assert!(test.step(Goal::Stored(id(10))) == "done" && test.ops.has_secured(id(10)));
    test.rename(10, Some(3));
    assert_eq!(test.flush(), "create 10, content 10, replace 10");
    test.ops.fell_back(id(10));
    test.answer(&[], 1);
    assert_eq!(test.flush(), "fall back [10]");
    test.ops.stalled(id(10));
    test.now += 100 * CONTENT_WAIT;
    assert_eq!(test.flush(), "wait");

    test.ops.lost(id(10), test.now);
    assert_eq!(test.flush(), "rename 10", "the masters refuse it, because the name is taken");
    test.reply(&[Some(FsError::Stale)]);
    assert!(test.ops.directories().contains(&InodeId::LOST_AND_FOUND) && test.ops.take_rejection(id(10)));
}

#[test]
fn background_retries_only_the_stalled_content_that_blocks_the_queue() {
    let mut test = Test::new();
    [10, 11].into_iter().for_each(|file| test.write(file, PACKED));
    test.rename(11, Some(3));
    assert_eq!([test.flush(), test.flush()], ["store [10, 11]", "create 10, create 11"]);
    test.answer(&[], 2);
    [10, 11].into_iter().for_each(|file| test.ops.fell_back(id(file)));
    assert_eq!(test.flush(), "fall back [10, 11]");
    test.ops.stalled(id(10));
    for _ in 0..2 {
        test.ops.stalled(id(11));
        assert_eq!(test.step(Goal::Due), "wait");
        test.now += RETRY_INTERVAL;
        assert_eq!([0; 2].map(|_| test.step(Goal::Due)), ["fall back [11]", "wait"]);
    }
    test.ops.saved(id(11), test.now);
    assert_eq!(test.flush(), "replace 11");
}

#[test]
fn synchronous_change_waits_for_earlier_contents_only() {
    let mut test = Test::new();
    test.write(10, 0);
    test.write(11, PACKED);
    let goal = test.ops.closed_goal(Some(id(11)));
    assert_eq!(test.step(goal), "store [10, 11]");
    test.stored(&[10]);
    test.now += 2 * CONTENT_WAIT;
    assert_eq!(test.step(goal), "create 10, content 10, create 11", "an inline content has no limit");
    test.write(12, 0);
    test.answer(&[10], 2);
    assert_eq!(test.step(goal), "done");
}

#[test]
fn batch_fits_into_a_log_entry() {
    let mut test = Test::new();
    (10..110).for_each(|file| test.write(file, 0));
    test.unlink(3);
    test.ops.take_due_contents(test.now).into_iter().for_each(|file| test.ops.stored(file, 4300, test.now));
    let batch = test.flush();
    assert_eq!((batch.matches("content").count(), batch.contains("unlink")), (36, false));
}

#[test]
fn fence_keeps_a_content_behind_its_diverted_create() {
    let mut test = Test::new();
    test.write(10, 0);
    test.op(DIRECTORY, OpKind::Set { change: SetAttr::default(), takes_rights_away: false });
    test.ops.fence(&mut test.cache, test.now);
    let goal = test.ops.closed_goal(None);
    assert_eq!(test.step(goal), "store [10]");
    test.stored(&[10]);
    assert_eq!(test.step(goal), "create 10, content 10");
}

#[test]
fn answer_is_amended_by_later_operations() {
    let mut test = Test::new();
    let new = NewObject { kind: FileKind::File, mode: 0o644, uid: 0, gid: 0, rdev: 0, target_bytes: 0 };
    test.write(10, 0);
    test.rename(10, None);
    test.write(11, 0);
    let amended = |test: &Test, file| {
        let attr = test.ops.amended(new.attr(id(file), (0, 0), TimeNs::from_raw(40)));
        (attr.ctime.raw(), attr.nlink)
    };
    assert_eq!([amended(&test, 10), amended(&test, 11)], [(50, 1), (40, 1)]);
    test.rename(11, Some(10));
    assert_eq!(amended(&test, 10), (50, 0));
}
