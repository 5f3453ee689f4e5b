//! Tests of a stream whose pieces are in flight in several chunks at once.

use mooseng_types::ChunkCause;

use super::regions::next_action;
use super::*;
use crate::pure::chunk::{Fault, Located, PatchBase};
use crate::pure::file::erasure::patch::Patch;

const CHUNK: usize = CHUNK_SIZE as usize;

fn open(cluster: &mut Cluster) -> File {
    let mut file = file();
    cluster.open(&mut file);
    file
}

/// Starts the next background write, after the grants that precede it. The write is not performed.
fn next_write(cluster: &mut Cluster, file: &mut File) -> WriteJob {
    loop {
        match next_action(cluster, file, &mut SendFull) {
            Action::Write(job) => return job,
            action => cluster.step(1, file, action).unwrap(),
        }
    }
}

/// Writes a piece at `start` and begins a flush. Three more pieces follow, and all but the first of them arrive.
fn flush_with_gap(cluster: &mut Cluster, file: &mut File, start: usize) -> (Flush, WriteJob) {
    let data = pattern(4 * MIB, 1);
    cluster.write(file, start as u64, &data[..MIB]);
    let flush = Flush::new(file, true, cluster.now);
    cluster.run(1, file, SendFull).unwrap();
    cluster.write(file, (start + MIB) as u64, &data[MIB..]);
    let late = next_write(cluster, file);
    assert_eq!(late.piece.offset, (start + MIB) as u64);
    cluster.run(1, file, SendFull).unwrap();
    (flush, late)
}

#[test]
fn next_chunk_is_leased_before_earlier_pieces_are_sent() {
    let mut cluster = Cluster::new(2);
    let mut file = open(&mut cluster);
    cluster.write(&mut file, (CHUNK - MIB) as u64, &pattern(2 * MIB, 1));
    cluster.run(1, &mut file, SendFull).unwrap();
    assert_eq!(cluster.log, ["grant", "grant", "write", "write"]);
}

#[test]
fn writes_in_flight_are_spread_over_the_chunks() {
    let mut cluster = Cluster::new(2);
    let mut file = open(&mut cluster);
    cluster.write(&mut file, (CHUNK - 3 * MIB) as u64, &pattern(6 * MIB, 1));
    let offsets_mib = [(); 4].map(|()| next_write(&mut cluster, &mut file).piece.offset >> 20);
    assert_eq!(offsets_mib, [61, 64, 62, 65]);
}

#[test]
fn flush_does_not_extend_the_file_over_a_later_piece_in_flight() {
    // The gap is inside a chunk, at the end of one, and at the start of one.
    for start in [MIB, CHUNK - 2 * MIB, CHUNK - MIB] {
        let mut cluster = Cluster::new(2);
        let mut file = open(&mut cluster);
        let (flush, late) = flush_with_gap(&mut cluster, &mut file, start);
        cluster.run(1, &mut file, flush).unwrap();
        assert_eq!(cluster.size, (start + MIB) as u64);

        cluster.step(1, &mut file, Action::Write(late)).unwrap();
        release(&mut cluster, 1, &mut file).unwrap();
        let mut other = open(&mut cluster);
        assert!(cluster.read(2, &mut other, start as u64, 9 * MIB as u64).unwrap() == pattern(4 * MIB, 1));
    }
}

#[test]
fn data_behind_a_gap_counts_as_uncommitted() {
    let mut cluster = Cluster::new(2);
    let mut file = open(&mut cluster);
    let (flush, _late) = flush_with_gap(&mut cluster, &mut file, MIB);
    cluster.run(1, &mut file, flush).unwrap();
    assert!(file.leases.values().all(|lease| lease.is_uncommitted() && lease.is_at_risk()));
}

#[test]
fn ranges_of_a_patch_behind_a_gap_wait_for_the_next_commit() {
    let mut cluster = Cluster::new(2);
    let mut file = open(&mut cluster);
    cluster.write(&mut file, 0, &pattern(MIB, 1));
    fsync(&mut cluster, 1, &mut file).unwrap();
    let lease = file.leases.values_mut().next().unwrap();
    let base = Located {
        index: ChunkIndex::from_raw(0),
        chunk: lease.grant.as_ref().unwrap().chunk.clone(),
        valid_length: MIB as u64,
        servers: Vec::new(),
        nearest: 0,
        differs: false,
        code: None,
        below: None,
    };
    lease.patch = Some(Patch::new(PatchBase { chunk: Arc::new(base), patched: Default::default() }));
    let next_commit = |cluster: &mut Cluster, file: &mut File, mut flush: Flush| loop {
        let action = next_action(cluster, file, &mut flush);
        let commit = if let Action::Commit(job) = &action { Some(job.commit.clone()) } else { None };
        cluster.step(1, file, action).unwrap();
        if let Some(commit) = commit {
            let ranges = commit.chunks[0].written.iter().map(|range| (range.start >> 20, range.end >> 20));
            return (commit.size_at_least >> 20, ranges.collect::<Vec<_>>());
        }
    };

    let (flush, late) = flush_with_gap(&mut cluster, &mut file, MIB);
    assert_eq!(next_commit(&mut cluster, &mut file, flush), (2, vec![(1, 2)]));
    cluster.step(1, &mut file, Action::Write(late)).unwrap();
    let flush = Flush::new(&file, true, cluster.now);
    assert_eq!(next_commit(&mut cluster, &mut file, flush), (5, vec![(2, 5)]));
}

#[test]
fn encoded_chunk_is_committed_after_the_full_copies_before_it() {
    let mut cluster = Cluster::new(6);
    cluster.code = Code::new(4, 2);
    let mut file = open(&mut cluster);
    cluster.write(&mut file, (CHUNK - MIB) as u64, &pattern(2 * MIB, 1));
    let mut flush = Flush::new(&file, true, cluster.now);
    let mut commits = Vec::new();
    while let Step::Do(action) = flush.next(&mut file, cluster.now) {
        if let Action::Commit(job) = &action {
            commits.push((job.commit.size_at_least >> 20, job.commit.release));
        }
        cluster.step(1, &mut file, action).unwrap();
    }
    assert_eq!(commits, [(64, false), (65, true)]);
}

#[test]
fn complete_encoded_chunk_waits_for_an_earlier_piece_in_flight() {
    let mut cluster = Cluster::new(2);
    cluster.code = Code::new(4, 2);
    let mut file = open(&mut cluster);
    let piece = pattern(MIB, 1);
    cluster.write(&mut file, (CHUNK - MIB) as u64, &piece);
    let _late = next_write(&mut cluster, &mut file);
    for offset in (CHUNK..2 * CHUNK).step_by(MIB) {
        cluster.write(&mut file, offset as u64, &piece);
    }
    cluster.run(1, &mut file, SendFull).unwrap();
    assert_eq!((file.buffered(), cluster.size), (MIB, 0));
}

#[test]
fn repeated_truncation_does_not_undo_a_write_whose_reply_is_late() {
    let mut cluster = Cluster::new(2);
    let mut file = open(&mut cluster);
    let content = pattern(4 * MIB, 1);
    cluster.write(&mut file, 0, &content[..MIB]);
    fsync(&mut cluster, 1, &mut file).unwrap();
    release(&mut cluster, 1, &mut file).unwrap();
    // The next lease begins by truncating the copies to 1 MiB.
    cluster.write(&mut file, MIB as u64, &content[MIB..]);
    let [first, second, refused] = [(); 3].map(|()| next_write(&mut cluster, &mut file));
    let late_replies = [first, second].map(|job| cluster.execute(1, Action::Write(job)));

    // A snapshot voids the tokens, and the next grant has the same version.
    let fault = Fault { server: None, cause: ChunkCause::TokenExpired };
    cluster.apply(&mut file, Event::Wrote(refused, Err(fault)));
    cluster.now += Duration::from_secs(1);
    cluster.run(1, &mut file, SendFull).unwrap();
    for reply in late_replies {
        cluster.apply(&mut file, reply);
    }
    fsync(&mut cluster, 1, &mut file).unwrap();

    let mut other = open(&mut cluster);
    assert!(cluster.read(2, &mut other, 0, 9 * MIB as u64).unwrap() == content);
}

#[test]
fn commit_that_a_renewal_has_overtaken_is_repeated() {
    let mut cluster = Cluster::new(2);
    let mut file = open(&mut cluster);
    let content = pattern(2 * MIB, 1);
    cluster.write(&mut file, 0, &content[..MIB]);
    let mut flush = Flush::new(&file, true, cluster.now);
    let commit = loop {
        match next_action(&mut cluster, &mut file, &mut flush) {
            commit @ Action::Commit(_) => break commit,
            action => cluster.step(1, &mut file, action).unwrap(),
        }
    };
    cluster.write(&mut file, MIB as u64, &content[MIB..]);
    let failed = next_write(&mut cluster, &mut file);
    cluster.apply(&mut file, Event::Wrote(failed, Err(Fault { server: None, cause: ChunkCause::Fenced })));
    cluster.now += Duration::from_secs(1);

    // The masters raise the version and then refuse the commit, but the refusal arrives first.
    let renewal = next_action(&mut cluster, &mut file, &mut SendFull);
    let granted = cluster.execute(1, renewal);
    cluster.step(1, &mut file, commit).unwrap();
    assert_eq!(cluster.size, 0);
    cluster.apply(&mut file, granted);
    cluster.run(1, &mut file, flush).unwrap();
    fsync(&mut cluster, 1, &mut file).unwrap();

    assert!(!file.has_unreported_losses());
    let mut other = open(&mut cluster);
    assert!(cluster.read(2, &mut other, 0, 9 * MIB as u64).unwrap() == content);
}
