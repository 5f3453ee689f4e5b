//! Tests of the age limit for dirty data, outages and lapsed sessions.

use mooseng_types::Attr;

use super::*;

const AGE: Duration = Duration::from_secs(4);

fn write(cluster: &mut Cluster, file: &mut File, offset: u64, data: &[u8]) {
    cluster.write(file, offset, data);
    file.mark_dirty(offset, data.len() as u64, cluster.now);
}

fn write_back(cluster: &mut Cluster, file: &mut File) -> bool {
    let expired = WriteBack::of_expired(file, AGE, cluster.now);
    expired.map(|expired| cluster.run(1, file, expired).unwrap()).is_some()
}

fn opened(cluster: &mut Cluster) -> File {
    let mut file = file();
    cluster.open(&mut file);
    file
}

#[test]
fn busy_file_is_synced_within_dirty_age() {
    let mut cluster = Cluster::new(2);
    let mut file = opened(&mut cluster);
    for second in 0..30u64 {
        write(&mut cluster, &mut file, second * 1000, &pattern(1000, 1));
        cluster.now += Duration::from_secs(1);
        write_back(&mut cluster, &mut file);
        assert!(cluster.size / 1000 + 4 > second, "{} bytes after {second} s", cluster.size);
    }
    (1..=2).for_each(|server| cluster.power_cut(server));
    assert!(cluster.servers[&1].copies.values().all(|copy| copy.bytes.len() as u64 == cluster.size));
}

#[test]
fn write_back_skips_young_chunk() {
    let mut cluster = Cluster::new(2);
    let mut file = opened(&mut cluster);
    write(&mut cluster, &mut file, 0, &pattern(10_000, 1));
    cluster.now += AGE;
    write(&mut cluster, &mut file, CHUNK_SIZE, &pattern(10_000, 2));
    assert!(write_back(&mut cluster, &mut file) && !write_back(&mut cluster, &mut file));
    assert_eq!((cluster.size, file.buffered(), file.dirty_since()), (10_000, 10_000, Some(cluster.now)));
}

fn first_flush_action(cluster: &Cluster, file: &mut File) -> Action {
    match Flush::new(file, false, cluster.now).next(file, cluster.now) {
        Step::Do(action) => action,
        other => panic!("{other:?}"),
    }
}

#[test]
fn failed_grant_keeps_dirty_data() {
    let gave_up = ClientError::GaveUp { what: "grant", after_ms: 1, last: String::new() };
    for error in [gave_up, ClientError::Interrupted, FsError::LeaseHeld.into()] {
        let (mut cluster, data) = (Cluster::new(2), pattern(10_000, 1));
        let mut file = opened(&mut cluster);
        write(&mut cluster, &mut file, 0, &data);
        let Action::Grant(key, _) = first_flush_action(&cluster, &mut file) else { panic!("no grant") };
        cluster.apply(&mut file, Event::Granted(key, Err(error)));
        fsync(&mut cluster, 1, &mut file).unwrap();
        assert!(file.damage().is_none());
        let mut reader = opened(&mut cluster);
        assert_eq!(cluster.read(2, &mut reader, 0, 10_000).unwrap(), data);
    }
}

#[test]
fn dirty_data_survives_session_lapse() {
    let (mut cluster, data) = (Cluster::new(2), pattern(20_000, 1));
    let mut file = opened(&mut cluster);
    write(&mut cluster, &mut file, 0, &data[..10_000]);
    let send = Flush::only_send(&file, cluster.now);
    cluster.run(1, &mut file, send).unwrap();
    write(&mut cluster, &mut file, 10_000, &data[10_000..]);
    file.session_lapsed(1);
    fsync(&mut cluster, 1, &mut file).unwrap();
    let mut reader = opened(&mut cluster);
    assert!(file.damage().is_none() && cluster.read(2, &mut reader, 0, 20_000).unwrap() == data);
}

#[test]
fn conflicting_dirty_data_is_rescued_after_lapse() {
    let (mut cluster, old, new) = (Cluster::new(2), pattern(10_000, 1), pattern(9000, 2));
    let (mut a, mut b) = (opened(&mut cluster), opened(&mut cluster));
    write(&mut cluster, &mut a, 0, &old);
    write(&mut cluster, &mut b, 0, &new);
    release_all(&mut cluster, &mut b);
    a.session_lapsed(1);
    fsync(&mut cluster, 1, &mut a).unwrap();
    assert!(matches!(a.damage(), Some(ClientError::Lost(Loss::Conflict))));
    assert_eq!(a.take_rescued().iter().map(|piece| &piece.data[..]).collect::<Vec<_>>(), [&old[..]]);
    assert_eq!(cluster.read(1, &mut a, 0, 10_000).unwrap(), new);
}

#[test]
fn lost_data_does_not_extend_another_clients_file() {
    let (mut cluster, new) = (Cluster::new(2), pattern(9000, 2));
    let (mut a, mut b) = (opened(&mut cluster), opened(&mut cluster));
    write(&mut cluster, &mut a, 0, &pattern(20_000, 1));
    let send = Flush::only_send(&a, cluster.now);
    cluster.run(1, &mut a, send).unwrap();
    write(&mut cluster, &mut a, 20_000, &pattern(10_000, 1));
    cluster.end_lease(1, mooseng_types::ChunkIndex::of_offset(0).unwrap());
    write(&mut cluster, &mut b, 0, &new);
    release_all(&mut cluster, &mut b);
    a.session_lapsed(1);
    drop(fsync(&mut cluster, 1, &mut a));
    assert!(a.damage().is_some());
    assert_eq!(cluster.attr().size, 9000);
}

#[test]
fn lost_chunk_does_not_extend_the_file_past_an_earlier_chunk() {
    let mut cluster = Cluster::new(2);
    let (mut a, second) = (opened(&mut cluster), mooseng_types::CHUNK_SIZE);
    write(&mut cluster, &mut a, 0, &pattern(20_000, 1));
    write(&mut cluster, &mut a, second, &pattern(20_000, 1));
    let send = Flush::only_send(&a, cluster.now);
    cluster.run(1, &mut a, send).unwrap();
    cluster.end_lease(1, mooseng_types::ChunkIndex::of_offset(second).unwrap());
    drop(fsync(&mut cluster, 1, &mut a));
    assert!(a.damage().is_some());
    assert_eq!(cluster.attr().size, 20_000);
}

#[test]
fn chmod_during_write_back_survives_either_order_of_replies() {
    for chmod_replies_first in [true, false] {
        let mut cluster = Cluster::new(2);
        let mut file = opened(&mut cluster);
        write(&mut cluster, &mut file, 0, b"small");
        let Step::Do(action) = Flush::new(&file, false, cluster.now).next(&mut file, cluster.now) else {
            panic!("nothing is written back");
        };
        let written = cluster.execute(1, action);
        let changed =
            Attr { mode: 0o4755, ctime: file.visible().unwrap().ctime.plus_ms(1), ..cluster.attr() };
        if chmod_replies_first {
            file.apply_attr(changed, 0, 0);
            assert_eq!(file.visible().map(|it| (it.mode, it.ctime)), Some((0o4755, changed.ctime)));
            cluster.apply(&mut file, written);
        } else {
            cluster.apply(&mut file, written);
            file.apply_attr(changed, 0, 0);
        }
        assert_eq!(file.visible().unwrap().mode, 0o4755);
    }
}

fn release_all(cluster: &mut Cluster, file: &mut File) {
    fsync(cluster, 2, file).unwrap();
    release(cluster, 2, file).unwrap();
}

#[test]
fn read_during_a_truncation_sees_the_old_or_the_new_content() {
    let (mut cluster, data) = (Cluster::new(2), pattern(200_000, 1));
    let mut file = opened(&mut cluster);
    write(&mut cluster, &mut file, 0, &data[..100_000]);
    fsync(&mut cluster, 1, &mut file).unwrap();
    write(&mut cluster, &mut file, 100_000, &data[100_000..]);
    let change = SetAttr { size: Some(120_000), ..SetAttr::default() };
    let mut truncate = Truncate::new(&mut file, change, cluster.now);
    loop {
        let read = cluster.read(1, &mut file, 0, 300_000).unwrap();
        match truncate.next(&mut file, cluster.now) {
            Step::Done(result) => break assert!(result.is_ok() && read == data[..120_000]),
            Step::Wait(until) => cluster.now = until.unwrap().max(cluster.now),
            Step::Do(action) => cluster.step(1, &mut file, action).unwrap(),
        }
        assert!(read == data, "{} bytes", read.len());
    }
}

#[test]
fn abandoned_truncate_restores_dirty_data() {
    let (mut cluster, data) = (Cluster::new(2), pattern(10_000, 1));
    let mut file = opened(&mut cluster);
    write(&mut cluster, &mut file, 0, &data);
    let change = SetAttr { size: Some(100), ..SetAttr::default() };
    Truncate::new(&mut file, change, cluster.now).abandon(&mut file);
    fsync(&mut cluster, 1, &mut file).unwrap();
    assert_eq!(cluster.read(1, &mut file, 0, 10_000).unwrap(), data);
}

#[test]
fn small_write_uses_chunk_if_its_lease_is_held() {
    let mut cluster = Cluster::new(2);
    let mut file = opened(&mut cluster);
    write(&mut cluster, &mut file, 0, b"ten bytes!");
    let Action::WriteInline(job) = first_flush_action(&cluster, &mut file) else { panic!("not inline") };
    cluster.apply(&mut file, Event::WroteInline(job, Err(FsError::LeaseHeld.into())));
    fsync(&mut cluster, 1, &mut file).unwrap();
    assert!(file.damage().is_none() && cluster.read(1, &mut file, 0, 10).unwrap() == b"ten bytes!");
}

#[test]
fn commit_reply_from_before_a_lost_lease_covers_no_later_write() {
    let mut cluster = Cluster::new(2);
    let mut file = opened(&mut cluster);
    write(&mut cluster, &mut file, 0, &pattern(10_000, 1));
    let delayed = loop {
        match first_flush_action(&cluster, &mut file) {
            commit @ Action::Commit(_) => break cluster.execute(1, commit),
            action => cluster.step(1, &mut file, action).unwrap(),
        }
    };
    cluster.end_lease(1, ChunkIndex::from_raw(0));
    let mut other = opened(&mut cluster);
    write(&mut cluster, &mut other, 0, b"other");
    close(&mut cluster, 2, &mut other).unwrap();
    release(&mut cluster, 2, &mut other).unwrap();
    file.session_lapsed(1);
    write(&mut cluster, &mut file, 0, b"fenced");
    let grant = first_flush_action(&cluster, &mut file);
    assert!(matches!(grant, Action::Grant(..)));
    cluster.step(1, &mut file, grant).unwrap();
    cluster.apply(&mut file, delayed);

    write(&mut cluster, &mut file, 0, b"later");
    let job = loop {
        match first_flush_action(&cluster, &mut file) {
            Action::Commit(job) => break job,
            action => cluster.step(1, &mut file, action).unwrap(),
        }
    };
    assert_eq!(job.commit.chunks.len(), 1, "the new version must be committed");
}
