//! Tests verification of copies: on command, by scrubbing and during a fetch.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use mooseng_erasure::Sketcher;
use mooseng_protocol::checksum;
use mooseng_types::ReplicaId;

use super::{ROOT, flip, get, id, memory, open, pattern, present_event, put, token, verified_event, version};
use crate::control::command;
use crate::copy_events::{CopyEvent, CopyEvents, PendingReport};
use crate::scrub::scrubber::Scrubbers;
use crate::store::{Chunk, StagedCopy, Store};
use crate::time::Now;

const DAY: Duration = Duration::from_secs(86_400);
const BYTES: usize = 2_500_000;

fn now(s: u64) -> Now {
    Now { mono: Duration::from_secs(s), unix_s: 1_790_000_000 + s }
}

fn fill(store: &Store, replica: ReplicaId) -> Arc<Chunk> {
    let chunk = store.find_or_place(replica).unwrap();
    put(&chunk, &token(replica, 1, 1, true), 0, &pattern(BYTES, 1)).unwrap();
    chunk.clean_if_idle(Duration::from_secs(900), Duration::ZERO).unwrap();
    chunk
}

fn reported(events: &CopyEvents) -> Vec<(ReplicaId, CopyEvent)> {
    match events.take(100) {
        PendingReport::Incremental(reported) => reported,
        PendingReport::Full => panic!("overflowed"),
    }
}

fn data(chunk: u64) -> std::path::PathBuf {
    Path::new(ROOT).join(format!("{chunk:02x}/{chunk:016x}.data"))
}

/// Runs until idle and returns the number of steps.
fn run(scrubbers: &Scrubbers, store: &Store, events: &CopyEvents, at: Now) -> usize {
    let scrubber = scrubbers.get(0).unwrap();
    (0..1000).position(|_| !scrubber.step(store, events, at)).unwrap()
}

#[test]
fn verified_flag_is_reported_once_and_cleared_by_write() {
    let (_, _, store, events) = memory(u64::MAX);
    let chunk = fill(&store, id(1));
    let scrubbers = Scrubbers::new(&store, None);
    events.take_all();
    for replica in [id(1), id(2)] {
        command::verify(&store, &events, &scrubbers, replica);
    }
    assert_eq!(reported(&events), [(id(2), CopyEvent::Lost)], "it is not here");
    assert_eq!(run(&scrubbers, &store, &events, now(0)), 4, "three pieces, and the end");
    assert_eq!(reported(&events), [(id(1), verified_event(1))]);
    put(&chunk, &token(id(1), 1, 2, false), 5, b"changed").unwrap();
    put(&chunk, &token(id(1), 1, 2, false), 5, b"and again").unwrap();
    assert_eq!(reported(&events), [(id(1), present_event(2, false))], "a write clears the verified flag");
    command::verify(&store, &events, &scrubbers, id(1));
    run(&scrubbers, &store, &events, now(0));
    assert_eq!(
        reported(&events),
        [(id(1), verified_event(2))],
        "also while its checksums are in memory only"
    );
}

#[test]
fn scrub_reports_shard_sketch_until_shard_changes() {
    let (_, _, store, events) = memory(u64::MAX);
    let replica = ReplicaId::new(id(1).chunk(), 3).unwrap();
    let (whole, chunk) = (fill(&store, id(1)), fill(&store, replica));
    let scrubbers = Scrubbers::new(&store, Some(DAY));
    assert_eq!((reported(&events).len(), chunk.sketch()), (2, None));
    run(&scrubbers, &store, &events, now(0));
    run(&scrubbers, &store, &events, now(80_000));
    assert_eq!(reported(&events), [(replica, verified_event(1))], "full copies are not compared");
    let mut sketcher = Sketcher::default();
    sketcher.add(&pattern(BYTES, 1));
    assert_eq!((chunk.sketch(), whole.sketch()), (Some(sketcher.finish()), None));
    assert_eq!(store.list().iter().map(|copy| copy.sketch).collect::<Vec<_>>(), [None, chunk.sketch()]);
    put(&chunk, &token(replica, 1, 1, false), 5, b"changed").unwrap();
    assert_eq!(chunk.sketch(), None);
}

#[test]
fn verification_finds_damage_at_any_offset() {
    let (_, disk, store, events) = memory(u64::MAX);
    let scrubbers = Scrubbers::new(&store, None);
    for (chunk, at) in [(1, 0), (2, 1 << 20), (3, BYTES as u64 - 1)] {
        drop(fill(&store, id(chunk)));
        flip(&*disk, &data(chunk), at);
        command::verify(&store, &events, &scrubbers, id(chunk));
        run(&scrubbers, &store, &events, now(0));
        assert_eq!(reported(&events), [(id(chunk), CopyEvent::Lost)]);
        command::verify(&store, &events, &scrubbers, id(chunk));
        run(&scrubbers, &store, &events, now(0));
        assert_eq!(
            reported(&events),
            [(id(chunk), CopyEvent::Lost)],
            "each command is answered with a report"
        );
    }
    assert_eq!(disk.list(&Path::new(ROOT).join("damaged")).unwrap().len(), 6);
    assert!(store.list().is_empty());
}

#[test]
fn changing_copy_is_retried_then_reported_unverified() {
    let (_, disk, store, events) = memory(u64::MAX);
    let chunk = fill(&store, id(1));
    let scrubbers = Scrubbers::new(&store, None);
    let scrubber = scrubbers.get(0).unwrap();
    let write = |n: u8| put(&chunk, &token(id(1), 1, 1, false), 0, &[n]).unwrap();
    command::verify(&store, &events, &scrubbers, id(1));
    scrubber.step(&store, &events, now(0));
    write(1);
    run(&scrubbers, &store, &events, now(0));
    assert_eq!(reported(&events), [(id(1), verified_event(1))], "the second time");

    command::verify(&store, &events, &scrubbers, id(1));
    let mut steps = 0;
    while scrubber.step(&store, &events, now(0)) {
        write(steps);
        steps += 1;
        assert!(steps < 20);
    }
    assert_eq!(reported(&events), [(id(1), present_event(1, false))]);
    // A copy replaced or deleted meanwhile is not reported as verified.
    command::verify(&store, &events, &scrubbers, id(1));
    scrubber.step(&store, &events, now(0));
    command::delete(&store, &events, id(1));
    run(&scrubbers, &store, &events, now(0));
    assert_eq!(reported(&events), [(id(1), CopyEvent::Lost)]);
    assert!(disk.list(&Path::new(ROOT).join("damaged")).unwrap().is_empty());
}

#[test]
fn fetched_copy_is_reported_verified_once() {
    let (_, _, store, events) = memory(u64::MAX);
    let chunk = store.find_or_place_for_fetch(id(1)).unwrap();
    let fetch = |bytes: &[u8]| {
        let mut incoming = StagedCopy::begin(Arc::clone(&chunk)).unwrap();
        incoming.append(bytes, &checksum::of_range(id(1), 0, bytes)).unwrap();
        incoming.publish(version(3), false).unwrap();
    };
    fetch(b"whole");
    fetch(b"again");
    assert_eq!(reported(&events), [(id(1), verified_event(3))]);
    fetch(b"again");
    assert_eq!(reported(&events), [(id(1), present_event(3, false))], "nothing was read since");
    put(&chunk, &token(id(1), 1, 4, false), 0, b"x").unwrap();
    assert_eq!(reported(&events), [(id(1), present_event(4, false))]);
}

#[test]
fn scrub_finds_damage_resumes_and_closes_copies() {
    let (_, disk, store, events) = memory(u64::MAX);
    for chunk in 1..=4 {
        fill(&store, id(chunk));
    }
    drop(store);
    flip(&*disk, &data(2), 2_000_000);
    let (store, _) = open(&disk, Path::new(ROOT));
    let scrubbers = Scrubbers::new(&store, Some(DAY));
    run(&scrubbers, &store, &events, now(0));
    let progress = |scrubbers: &Scrubbers| scrubbers.get(0).unwrap().progress();
    assert_eq!((progress(&scrubbers).position, progress(&scrubbers).permille()), (Some(id(1)), 250));
    assert!(store.find(id(1)).unwrap().lock().open.is_none(), "it was closed again");
    scrubbers.get(0).unwrap().save(&store, now(0).mono, true);
    drop(store);

    let (store, events) = open(&disk, Path::new(ROOT));
    let scrubbers = Scrubbers::new(&store, Some(DAY));
    for hour in 1..24 {
        run(&scrubbers, &store, &events, now(3600 * hour));
    }
    assert_eq!(reported(&events), [(id(2), CopyEvent::Lost)], "good copies are not reported");
    let done = progress(&scrubbers);
    assert!(!done.in_progress && done.damaged_found == 1 && done.done == 4, "{done:?}");
    assert!(done.last_complete_unix_s > now(0).unix_s);
    drop(store);
    let (store, _) = open(&disk, Path::new(ROOT));
    assert_eq!(progress(&Scrubbers::new(&store, Some(DAY))), done, "the result is in the checkpoint");
    flip(&*disk, &Path::new(ROOT).join("scrub"), 30);
    assert_eq!(progress(&Scrubbers::new(&store, Some(DAY))).started_unix_s, 0, "a new one begins");
}

#[test]
fn verify_command_preempts_scrub_and_skips_failed_disk() {
    let (memory, _, store, events) = memory(u64::MAX);
    for chunk in 1..=2 {
        fill(&store, id(chunk));
    }
    events.take_all();
    let scrubbers = Scrubbers::new(&store, Some(DAY));
    let scrubber = scrubbers.get(0).unwrap();
    // Advance to the middle of the first copy.
    for _ in 0..2 {
        scrubber.step(&store, &events, now(0));
    }
    command::verify(&store, &events, &scrubbers, id(2));
    for _ in 0..4 {
        scrubber.step(&store, &events, now(0));
    }
    assert_eq!(reported(&events), [(id(2), verified_event(1))]);
    assert_eq!(scrubber.progress().done, 0);
    run(&scrubbers, &store, &events, now(0));
    assert_eq!(scrubber.progress().done, 1);
    memory.set_device(9);
    store.disks()[0].probe();
    command::verify(&store, &events, &scrubbers, id(1));
    assert!(!scrubber.step(&store, &events, now(0)));
    assert!(get(&store.find(id(1)).unwrap(), 0, 1).is_err());
}

#[test]
fn scrub_continues_on_full_disk() {
    let (memory, disk, store, events) = memory(10 << 20);
    fill(&store, id(1));
    memory.set_capacity(0);
    let scrubbers = Scrubbers::new(&store, Some(DAY));
    run(&scrubbers, &store, &events, now(0));
    assert_eq!(scrubbers.get(0).unwrap().progress().done, 1);
    assert!(!store.disks()[0].failed() && disk.read_whole(&Path::new(ROOT).join("scrub")).is_err());
}
