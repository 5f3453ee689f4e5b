//! Packed writes of new files, and what programs do while one is in flight.

use mooseng_types::{Attr, INLINE_MAX};

use super::cluster::{Copy, Row};
use super::*;

const SIZE: usize = 20 << 10;

/// Returns a new file with this content in its write buffer.
fn created(data: &[u8]) -> (Cluster, File) {
    let (mut cluster, mut file) = (Cluster::new(2), file());
    cluster.content_version = 0;
    cluster.open(&mut file);
    cluster.write(&mut file, 0, data);
    (cluster, file)
}

/// Stores and commits the chunk.
fn commit(cluster: &mut Cluster, job: &PackedJob) -> Attr {
    for server in cluster.servers.values_mut() {
        let mut copy = Copy::default();
        (copy.version, copy.bytes) = (1, job.piece.data.to_vec());
        server.copies.insert(1, copy);
    }
    let row = Row {
        chunk: 1,
        committed: 1,
        granted: 1,
        servers: vec![1, 2],
        valid_length: CHUNK_SIZE,
        lease: None,
        is_shared: false,
        below: None,
    };
    cluster.rows.insert(ChunkIndex::from_raw(0), row);
    (cluster.size, cluster.content_version) = (job.piece.data.len() as u64, 1);
    cluster.attr()
}

fn end(cluster: &Cluster, file: &mut File, job: PackedJob, outcome: SmallOutcome) {
    file.end_packed(job, outcome, EventTime::new(cluster.now, 2, 2));
}

fn seen_by_another_client(cluster: &mut Cluster) -> Vec<u8> {
    let mut other = file();
    cluster.open(&mut other);
    cluster.read(2, &mut other, 0, 2 * MIB as u64).unwrap()
}

#[test]
fn only_whole_new_content_of_medium_size_is_packed() {
    let kind = |length| created(&pattern(length, 1)).1.small_kind();
    assert_eq!(kind(0), None);
    assert_eq!(kind(INLINE_MAX as usize), Some(SmallKind::Inline));
    assert_eq!(kind(INLINE_MAX as usize + 1), Some(SmallKind::Packed));
    assert_eq!((kind(MIB), kind(MIB + 1)), (Some(SmallKind::Packed), None));
    let (mut cluster, mut file) = created(&pattern(SIZE, 1));
    cluster.write(&mut file, SIZE as u64 + 1, b"after a hole");
    assert_eq!(file.small_kind(), None);
    cluster.write(&mut file, SIZE as u64, b"-");
    assert_eq!(file.small_kind(), Some(SmallKind::Packed));
    close(&mut cluster, 1, &mut file).unwrap();
    release(&mut cluster, 1, &mut file).unwrap();
    cluster.write(&mut file, 0, &pattern(2 * SIZE, 2));
    assert_eq!(file.small_kind(), None, "the file has content");
}

#[test]
fn saved_file_is_durable_and_holds_no_lease() {
    let data = pattern(SIZE, 1);
    let (mut cluster, mut file) = created(&data);
    let job = file.begin_packed().unwrap();
    assert!(file.begin_packed().is_none() && !file.is_evictable());
    assert_eq!(cluster.read(1, &mut file, 0, MIB as u64).unwrap(), data);
    assert!(matches!(Flush::new(&file, true, cluster.now).next(&mut file, cluster.now), Step::Wait(_)));
    let attr = commit(&mut cluster, &job);
    // A lookup sees the commit before its reply arrives.
    file.apply_attr(attr, 2, 2);
    end(&cluster, &mut file, job, SmallOutcome::Saved(attr));
    assert!(file.is_durable() && file.is_evictable() && !file.take_foreign_change());
    assert_eq!(cluster.read(1, &mut file, 0, MIB as u64).unwrap(), data);
    assert_eq!(cluster.log, ["locate"]);
}

#[test]
fn write_during_the_flight_follows_the_content_whatever_the_outcome() {
    for case in 0..3 {
        let mut data = pattern(SIZE, 1);
        let (mut cluster, mut file) = created(&data);
        let (mut cursor, job) = (file.error_cursor(), file.begin_packed().unwrap());
        for offset in [10, SIZE] {
            cluster.write(&mut file, offset as u64, b"later");
        }
        file.fence();
        data[10..15].copy_from_slice(b"later");
        data.extend(b"later");
        assert!(matches!(Flush::new(&file, true, cluster.now).next(&mut file, cluster.now), Step::Wait(_)));
        let outcome = match case {
            0 => SmallOutcome::Saved(commit(&mut cluster, &job)),
            1 => SmallOutcome::Failed(FsError::LeaseLost.into()),
            _ => SmallOutcome::Withdrawn,
        };
        end(&cluster, &mut file, job, outcome);
        assert_eq!((file.small_kind(), file.size()), (None, data.len() as u64));
        fsync(&mut cluster, 1, &mut file).unwrap();
        assert!(sync_error(&mut file, &mut cursor).is_none());
        assert_eq!(seen_by_another_client(&mut cluster), data);
    }
}

#[test]
fn withdrawn_content_can_be_packed_again_but_refused_content_cannot() {
    let (mut cluster, mut file) = created(&pattern(SIZE, 1));
    let job = file.begin_packed().unwrap();
    end(&cluster, &mut file, job, SmallOutcome::Withdrawn);
    cluster.write(&mut file, SIZE as u64, b"more");
    let job = file.begin_packed().unwrap();
    let data = job.piece.data.to_vec();
    assert_eq!((data.len(), file.buffered()), (SIZE + 4, SIZE + 4));
    end(&cluster, &mut file, job, SmallOutcome::Failed(FsError::LeaseLost.into()));
    assert_eq!(file.small_kind(), None);
    close(&mut cluster, 1, &mut file).unwrap();
    assert_eq!(seen_by_another_client(&mut cluster), data);
}

#[test]
fn refused_content_does_not_overwrite_another_client() {
    let (mut cluster, mut closed) = created(&pattern(SIZE, 1));
    closed.fence();
    let (mut cursor, job) = (closed.error_cursor(), closed.begin_packed().unwrap());
    let mut other = file();
    cluster.open(&mut other);
    cluster.write(&mut other, 0, b"theirs");
    close(&mut cluster, 2, &mut other).unwrap();
    end(&cluster, &mut closed, job, SmallOutcome::Failed(FsError::Stale.into()));
    drop(close(&mut cluster, 1, &mut closed));
    assert!(matches!(sync_error(&mut closed, &mut cursor), Some(ClientError::Lost(Loss::Conflict))));
    assert_eq!(closed.take_rescued()[0].data, pattern(SIZE, 1));
    assert_eq!(seen_by_another_client(&mut cluster), b"theirs");
}

#[test]
fn content_that_is_dropped_in_flight_does_not_return() {
    let drops: [fn(&mut File); 2] = [File::locks_revoked, |file| file.session_lost(1)];
    for drop_data in drops {
        let (cluster, mut file) = created(&pattern(SIZE, 1));
        let job = file.begin_packed().unwrap();
        drop_data(&mut file);
        end(&cluster, &mut file, job, SmallOutcome::Withdrawn);
        assert!(file.is_evictable() && file.has_unreported_losses());
        assert_eq!((file.size(), file.buffered(), file.take_rescued().len()), (0, 0, 1));
    }
}
