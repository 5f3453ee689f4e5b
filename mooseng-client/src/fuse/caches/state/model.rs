//! Checks every interleaving of a few calls and recalls against a model of the kernel's cache.

mod cache;
mod kernel;
mod mount;
mod world;

use std::collections::BTreeSet;
use std::ops::Range;

use ahash::HashSet;

use self::Call::{Open, Read, ReadAgain, RemoteResize, RemoteTouch, Stat, Touch, Truncate, Write};
use self::cache::FOLIO;
use self::world::{Step, Thread, World};

/// What a local write covers: a part of the first folio.
const WRITTEN: Range<u64> = 0..3;
/// The length of the longest file.
const LONG: u64 = 12;
/// A length within the first folio.
const SHORT: u64 = 3;

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum Call {
    Read(Range<u64>),
    /// A read after everything else has ended.
    ReadAgain(Range<u64>),
    Stat,
    /// The thread's later reads use the new descriptor.
    Open,
    Touch,
    Truncate(u64),
    Write,
    /// Another mount extends or truncates the file, and syncs.
    RemoteResize(u64),
    RemoteTouch,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Fault {
    /// A read has returned other bytes than the file had throughout.
    WrongBytes,
    /// A read that overlaps a change of the content has returned padding.
    ZerosDuringChange,
    /// The kernel's cache is still wrong after everything has ended.
    StaysWrong,
    /// `stat` has reported bytes that a mapping cannot reach.
    UnmappableLength,
    Error,
    Deadlock,
}

/// The steps that the mount can omit, to show that each is needed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Rule {
    OpenBypasses,
    RaiseBeforeReply,
    ReadsInOrder,
    RefuseReadAhead,
    DropEndLater,
    RaiseAwaitsReply,
    ReadAwaitsReply,
    TruncationAwaitsRaise,
}

/// How long the programs take, compared with `APPLY_TIME`, the delay of a drop after a short read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Pace {
    Any,
    /// The programs end before a delayed drop begins.
    Fast,
}

/// Calls on a file of `size` bytes: first those of `before`, and then the `programs` at once.
struct Race {
    size: u64,
    before: Vec<Call>,
    programs: Vec<Vec<Call>>,
    pace: Pace,
}

impl Race {
    fn new<const N: usize>(size: u64, before: &[Call], programs: [&[Call]; N]) -> Self {
        Self {
            size,
            before: before.to_vec(),
            programs: programs.map(<[Call]>::to_vec).into(),
            pace: Pace::Any,
        }
    }

    /// Returns the faults of all interleavings, with folios of one page and of two.
    fn faults(&self, omitted: Option<Rule>) -> Vec<Fault> {
        let mut faults = BTreeSet::new();
        for page_size in [FOLIO, FOLIO / 2] {
            let mut worlds = vec![World::new(self.size, page_size, self.pace, omitted)];
            let last = vec![vec![ReadAgain(0..FOLIO), ReadAgain(FOLIO..2 * FOLIO)]];
            for programs in [&vec![self.before.clone()], &self.programs, &last] {
                worlds = explore(worlds, programs, &mut faults);
            }
        }
        faults.into_iter().collect()
    }

    /// Asserts that the race has only these faults, and more without each of the rules.
    #[track_caller]
    fn check(&self, allowed: &[Fault], needed: &[Rule]) {
        assert_eq!(self.faults(None), allowed);
        for rule in needed {
            let faults = self.faults(Some(*rule));
            assert!(faults.iter().any(|fault| !allowed.contains(fault)), "{rule:?} is not needed");
        }
    }
}

/// Runs the programs from each world, and returns the worlds in which they and the mount have finished.
fn explore(mut unvisited: Vec<World>, programs: &[Vec<Call>], faults: &mut BTreeSet<Fault>) -> Vec<World> {
    for world in &mut unvisited {
        for (id, calls) in (1..).zip(programs) {
            let steps = calls.iter().cloned().map(Step::Begin).collect();
            world.threads.push(Thread { id, steps, is_void: true, ..Thread::default() });
        }
        world.threads.retain(|thread| !thread.steps.is_empty());
    }
    let mut visited = HashSet::default();
    let mut finished = Vec::new();
    while let Some(mut world) = unvisited.pop() {
        faults.extend(world.fault.take());
        if !visited.insert(world.clone()) {
            continue;
        }
        let successors = world.successors();
        if !successors.is_empty() {
            unvisited.extend(successors);
        } else if world.threads.is_empty() {
            finished.push(world);
        } else {
            faults.insert(Fault::Deadlock);
        }
    }
    finished
}

#[test]
fn readers_see_a_finished_change() {
    for size in [SHORT, FOLIO, 9] {
        Race::new(6, &[Read(0..6), RemoteResize(size)], [&[Read(0..LONG)], &[Stat, Read(0..FOLIO)]])
            .check(&[], &[]);
    }
}

#[test]
fn read_below_the_old_length_finds_the_new_end() {
    Race::new(LONG, &[RemoteResize(SHORT)], [&[Read(0..LONG)]]).check(&[], &[Rule::ReadsInOrder]);
}

#[test]
fn read_of_a_partly_written_last_page_finds_the_new_end() {
    Race::new(8, &[RemoteResize(SHORT), Write], [&[Read(0..8)]]).check(&[], &[Rule::RefuseReadAhead]);
}

#[test]
fn late_read_ahead_does_not_overtake_the_read_of_the_end() {
    let mut race = Race::new(LONG, &[RemoteResize(SHORT), Write], [&[Read(8..9), Read(0..8)]]);
    race.pace = Pace::Fast;
    race.check(&[], &[Rule::ReadAwaitsReply]);
}

#[test]
fn open_sees_a_truncation_beside_further_changes() {
    Race::new(8, &[RemoteResize(SHORT)], [&[Open, Read(0..8)], &[RemoteTouch, RemoteTouch]])
        .check(&[], &[Rule::OpenBypasses]);
}

#[test]
fn open_sees_an_append_beside_further_changes() {
    Race::new(SHORT, &[Read(0..SHORT), RemoteResize(6)], [&[Open, Read(0..6)], &[RemoteTouch, RemoteTouch]])
        .check(&[], &[]);
}

#[test]
fn length_from_stat_can_be_mapped_beside_further_appends() {
    Race::new(SHORT, &[RemoteResize(6)], [&[Stat], &[Stat], &[RemoteResize(9)]])
        .check(&[], &[Rule::RaiseBeforeReply]);
}

#[test]
fn touch_does_not_undo_a_raise() {
    Race::new(SHORT, &[], [&[Touch], &[RemoteResize(FOLIO), Read(0..8)]])
        .check(&[], &[Rule::RaiseAwaitsReply]);
}

#[test]
fn raise_does_not_undo_a_local_truncation() {
    Race::new(SHORT, &[RemoteResize(8)], [&[Stat], &[Truncate(SHORT), Read(0..8)]])
        .check(&[], &[Rule::TruncationAwaitsRaise]);
}

#[test]
fn zeros_after_a_truncation_need_a_further_change_and_do_not_stay() {
    Race::new(8, &[RemoteResize(SHORT)], [&[Read(0..8)], &[RemoteTouch]]).check(&[Fault::WrongBytes], &[]);
    Race::new(8, &[RemoteResize(7)], [&[Read(FOLIO..8)], &[Write]])
        .check(&[Fault::ZerosDuringChange], &[Rule::DropEndLater]);
}

#[test]
fn raise_after_a_rewrite_can_leave_zeros_that_do_not_stay() {
    Race::new(8, &[], [&[RemoteResize(0), RemoteResize(SHORT), Read(0..8)], &[Stat, Stat]])
        .check(&[Fault::WrongBytes], &[]);
}

#[test]
fn reader_of_a_growing_end_can_get_zeros() {
    Race::new(SHORT, &[], [&[Read(0..FOLIO)], &[RemoteResize(FOLIO), Stat]])
        .check(&[Fault::ZerosDuringChange], &[]);
}
