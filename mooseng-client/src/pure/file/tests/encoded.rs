//! Tests of writes to erasure-coded chunks.

use super::*;
use crate::pure::chunk::Fault;

#[test]
fn encoded_chunk_commits_once_and_overwrite_needs_new_lease() {
    let (mut cluster, mut a) = encoded();
    let mut data = pattern(2 * MIB + 5, 1);
    cluster.write(&mut a, 0, &data);
    cluster.run(1, &mut a, SendFull).unwrap();
    assert_eq!(cluster.log, ["grant", "write", "write"]);
    // The last bytes may start a piece, so a flush that only frees space does not send them.
    let flush = Flush::only_send(&a, cluster.now);
    cluster.run(1, &mut a, flush).unwrap();
    assert_eq!((cluster.log.len(), a.buffered()), (3, 5));
    close(&mut cluster, 1, &mut a).unwrap();
    assert_eq!(cluster.log[3..], ["write", "sync", "commit"], "without a sync there is no such commit");
    assert!(a.has_no_lease(ChunkIndex::from_raw(0)));

    cluster.log.clear();
    cluster.write(&mut a, 7, b"again");
    data[7..12].copy_from_slice(b"again");
    fsync(&mut cluster, 1, &mut a).unwrap();
    assert_eq!(cluster.log[..3], ["grant", "cut", "write"]);
    assert_eq!(cluster.read(1, &mut a, 0, data.len() as u64).unwrap(), data);
}

#[test]
fn overwrite_before_sync_ends_encoded_lease() {
    let (mut cluster, mut a) = encoded();
    let mut data = pattern(2 * MIB, 1);
    cluster.write(&mut a, 0, &data);
    cluster.run(1, &mut a, SendFull).unwrap();
    data[..MIB].copy_from_slice(&pattern(MIB, 9));
    cluster.write(&mut a, 0, &data[..MIB]);
    fsync(&mut cluster, 1, &mut a).unwrap();
    let first = ["grant", "write", "write", "sync", "commit"];
    assert_eq!(cluster.log, [&first[..], &["grant", "cut", "write", "sync", "commit"]].concat());
    assert_eq!(cluster.read(1, &mut a, 0, data.len() as u64).unwrap(), data);
}

#[test]
fn full_encoded_chunk_commits_in_background() {
    let (mut cluster, mut a) = encoded();
    cluster.write(&mut a, 0, &pattern(MIB, 1).repeat(65));
    cluster.run(1, &mut a, SendFull).unwrap();
    assert_eq!((cluster.size, cluster.log.iter().filter(|it| **it == "commit").count()), (CHUNK_SIZE, 1));
    assert!(a.has_no_lease(ChunkIndex::from_raw(0)) && !a.has_no_lease(ChunkIndex::from_raw(1)));
    close(&mut cluster, 1, &mut a).unwrap();
    assert_eq!(cluster.size, 65 * MIB as u64);
}

#[test]
fn shards_are_synced_again_after_version_change() {
    let (mut cluster, mut a) = encoded();
    cluster.write(&mut a, 0, &pattern(MIB, 1));
    cluster.run(1, &mut a, SendFull).unwrap();
    let mut flush = Flush::new(&a, true, cluster.now);
    let Step::Do(sync @ Action::Sync(_)) = flush.next(&mut a, cluster.now) else { panic!("no sync") };
    cluster.step(1, &mut a, sync).unwrap();
    let lease = a.leases.get_mut(&ChunkIndex::from_raw(0)).unwrap();
    let grant = lease.grant.clone().unwrap();
    lease.failed(&grant, Fault { server: None, cause: ChunkCause::TokenExpired }, cluster.now);
    cluster.rows.get_mut(&ChunkIndex::from_raw(0)).unwrap().granted += 1;
    let adopt = loop {
        match flush.next(&mut a, cluster.now) {
            Step::Do(Action::Adopt(job)) => break job,
            Step::Do(action) => cluster.step(1, &mut a, action).unwrap(),
            Step::Wait(until) => cluster.now = until.unwrap(),
            Step::Done(done) => panic!("{done:?}"),
        }
    };
    assert!(adopt.durable);
}
