//! Tests of what commits report about blocks, of punching, and of the search for holes.

use std::ops::Range;

use mooseng_types::{BLOCK_SIZE, ByteRanges};
use proptest::prelude::*;

use super::*;
use crate::pure::file::seek::{self, Whence};
use crate::pure::file::write::block_log::BlockLog;

const BLOCK: u64 = BLOCK_SIZE;

fn listed(ranges: &ByteRanges) -> Vec<(u64, u64)> {
    ranges.iter().map(|range| (range.start.into(), range.end.into())).collect()
}

type Report = (Vec<(u64, u64)>, Vec<(u64, u64)>);

/// Runs an operation, calling `before` ahead of each action. Returns the written and punched ranges of its commits.
fn reports(
    cluster: &mut Cluster,
    file: &mut File,
    mut operation: impl Operation,
    mut before: impl FnMut(&mut Cluster, &mut File, &Action),
) -> Vec<Report> {
    let mut reports = Vec::new();
    loop {
        match operation.next(file, cluster.now) {
            Step::Done(_) => return reports,
            Step::Wait(until) => cluster.now = until.unwrap().max(cluster.now),
            Step::Do(action) => {
                if let Action::Commit(job) = &action {
                    reports.extend(job.blocks.iter().map(|it| (listed(&it.written), listed(&it.punched))));
                }
                before(cluster, file, &action);
                cluster.step(1, file, action).unwrap();
            }
        }
    }
}

fn punch(range: Range<u64>) -> Punch {
    Punch::new(vec![range], TimeNs::from_raw(3))
}

/// Returns a cluster with a synced file of 3 MiB.
fn written() -> (Cluster, File, Vec<u8>) {
    let (mut cluster, mut a, data) = (Cluster::new(2), file(), pattern(3 * MIB, 1));
    cluster.open(&mut a);
    cluster.write(&mut a, 0, &data);
    fsync(&mut cluster, 1, &mut a).unwrap();
    cluster.log.clear();
    (cluster, a, data)
}

#[test]
fn dirty_data_is_allocated_until_its_commit_reports_it() {
    let (mut cluster, mut a) = (Cluster::new(2), file());
    cluster.size = CHUNK_SIZE;
    a.apply_attr(cluster.attr().with_allocated(Some(0)), 0, 0);
    cluster.write(&mut a, 5 * BLOCK - 1, b"ab");
    let flush = Flush::new(&a, false, cluster.now);
    let found = reports(&mut cluster, &mut a, flush, |_, file, _| {
        assert_eq!(seek::dirty_blocks(file, 0).pop(), Some(4 * BLOCK..6 * BLOCK));
        assert!(file.visible().unwrap().blocks() > 0);
    });
    assert_eq!(found, [(vec![(5 * BLOCK - 1, 6 * BLOCK)], vec![])]);
    assert_eq!(seek::dirty_blocks(&a, 0), []);
}

#[test]
fn punch_is_synced_before_its_commit_and_keeps_the_size() {
    let (mut cluster, mut a, mut data) = written();
    a.options.durable = false;
    let found = reports(&mut cluster, &mut a, punch(1001..9 * MIB as u64), |_, _, _| {});
    assert_eq!(cluster.log, ["write", "write", "write", "sync", "commit"]);
    assert_eq!((found, cluster.size), (vec![(vec![], vec![(1001, 3 * MIB as u64)])], 3 * MIB as u64));
    [1, 2].into_iter().for_each(|server| cluster.power_cut(server));
    data[1001..].fill(0);
    assert!(cluster.read(1, &mut a, 0, 4 * MIB as u64).unwrap() == data);
}

#[test]
fn punch_does_not_extend_a_file_that_another_client_has_truncated() {
    for size in [0, 2000, MIB + 5] {
        let (mut cluster, mut a, mut data) = written();
        release(&mut cluster, 1, &mut a).unwrap();
        let mut b = file();
        cluster.open(&mut b);
        resize(&mut cluster, 2, &mut b, size as u64);
        cluster.run(1, &mut a, punch(1001..3 * MIB as u64)).unwrap();
        assert_eq!((cluster.size, a.size()), (size as u64, size as u64));
        data[1001..].fill(0);
        assert!(cluster.read(1, &mut a, 0, 4 * MIB as u64).unwrap() == data[..size]);
    }
}

#[test]
fn punch_that_every_copy_lost_is_an_error_and_no_hole() {
    let (mut cluster, mut a, _) = written();
    let (mut cursor, mut is_cut) = (a.error_cursor(), false);
    let found = reports(&mut cluster, &mut a, punch(0..BLOCK), |cluster, _, action| {
        if matches!(action, Action::Sync(_)) && !std::mem::replace(&mut is_cut, true) {
            [1, 2].into_iter().for_each(|server| cluster.power_cut(server));
        }
    });
    assert!(found.iter().all(|(_, punched)| punched.is_empty()), "{found:?}");
    assert!(sync_error(&mut a, &mut cursor).is_some());
}

#[test]
fn punch_is_ordered_between_overlapping_writes() {
    let (mut cluster, mut a, _) = written();
    cluster.write(&mut a, 10, b"before");
    let mut is_written = false;
    reports(&mut cluster, &mut a, punch(0..2 * BLOCK), |cluster, file, action| {
        if matches!(action, Action::Write(job) if job.is_hole()) && !std::mem::replace(&mut is_written, true)
        {
            cluster.write(file, 12, b"after");
        }
    });
    let flush = Flush::new(&a, true, cluster.now);
    assert_eq!(reports(&mut cluster, &mut a, flush, |_, _, _| {}), [(vec![(12, BLOCK)], vec![])]);
    assert_eq!(cluster.read(1, &mut a, 10, 8).unwrap(), b"\0\0after\0");
}

#[test]
fn cached_inline_data_follows_a_punch() {
    let (mut cluster, mut a) = (Cluster::new(2), file());
    cluster.open(&mut a);
    cluster.write(&mut a, 0, b"small");
    let pause = PauseWrites::new(&a, cluster.now);
    cluster.run(1, &mut a, pause).unwrap();
    assert!(!a.is_evictable());
    cluster.content_version += 1;
    a.fallocated(Ok(cluster.attr()), 1..3, EventTime::new(cluster.now, 90, 91)).unwrap();
    assert_eq!(cluster.read(1, &mut a, 0, 9).unwrap(), b"s\0\0ll");
    assert!(a.is_evictable() && !a.take_foreign_change());
}

#[test]
fn search_joins_committed_and_dirty_data() {
    let attr = Cluster::new(1).attr();
    let map =
        DataMap { attr: attr.into(), section: 0..100, data: vec![10..20, 30..40, 90..100], is_inline: false };
    let seek = |offset, whence| map.seek(&[20..30, 50..60, 200..300], offset, whence);
    assert_eq!([0, 25, 40, 60].map(|offset| seek(offset, Whence::Data)), [10, 25, 50, 90]);
    assert_eq!([0, 10, 55, 95].map(|offset| seek(offset, Whence::Hole)), [0, 40, 60, 100]);
    let empty = DataMap { data: Vec::new(), ..map.clone() };
    assert_eq!(
        empty.seek(&[150..160, 200..300], 0, Whence::Data),
        100,
        "the next section may have earlier data"
    );
}

proptest! {
    /// Commits may fail after they were applied, and cover only the file's current size.
    #[test]
    fn committed_holes_never_hide_data(steps in prop::collection::vec((0..7u8, 0..8u64, 1..4u64), 0..60)) {
        let (mut log, mut has_data, mut data) = (BlockLog::default(), [false; 12], ByteRanges::new());
        let (mut confirmed, mut synced, mut blocks, mut is_applied) = (0, 0, 1, false);
        let last = [(3, 0, 0), (4, 11, 1), (5, 0, 0)];
        for (step, first, count) in steps.into_iter().chain(last) {
            let range = first as usize..(first + count) as usize;
            match step {
                0 | 1 => {
                    log.write(first * BLOCK + 1, count * BLOCK - 1);
                    has_data[range].fill(true);
                }
                2 => {
                    confirmed += 1;
                    log.punch(first * BLOCK, count * BLOCK, confirmed);
                    has_data[range].fill(false);
                }
                3 => synced = confirmed,
                4 => {
                    blocks = blocks.max(first + count);
                    let length = (blocks * BLOCK) as u32;
                    data = log.report(synced).holes_after(&data, length).gaps(&(0..length)).collect();
                    is_applied = true;
                }
                5 if std::mem::take(&mut is_applied) => log.committed(blocks * BLOCK),
                _ => is_applied = false,
            }
        }
        for (block, has_data) in (0..).zip(has_data) {
            prop_assert_eq!(data.contains(&(block * BLOCK as u32)), has_data, "block {}", block);
        }
    }
}
