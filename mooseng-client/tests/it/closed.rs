//! New small files that are closed before the masters have their content.

use std::sync::Arc;
use std::time::{Duration, Instant};

use mooseng_client::{Client, ClientConfig, RenameMode};
use mooseng_protocol::pb;
use mooseng_types::{FsError, InodeId, SetAttr, SetTime, TimeNs};

use crate::fake::{Fault, World};
use crate::{config, create, fake, name, pattern, read_all};

/// Longer than most tests take; expiring earlier does not change their outcome.
const LONG_MS: u64 = 500;
const WAIT_LIMIT: Duration = Duration::from_secs(20);

fn client(world: &Arc<World>, close_delay_ms: u64) -> Arc<Client> {
    {
        let mut state = world.state();
        (state.gives_read_leases, state.delegates) = (true, true);
    }
    let config = ClientConfig { close_delay_ms, ..config(vec![world.master()]) };
    let client = Client::connect(config, fake::key()).unwrap();
    world.take_log();
    client
}

fn write_and_close(client: &Arc<Client>, text: &str, data: &[u8]) -> InodeId {
    let (attr, file) = create(client, text);
    client.write(&file, 0, data).unwrap();
    client.flush(&file).unwrap();
    client.release(&file);
    attr.inode
}

/// Returns the requests up to `last`, calling `meanwhile` repeatedly until it arrives.
fn log_until(world: &World, last: &str, meanwhile: impl Fn()) -> Vec<&'static str> {
    let (begun, mut log) = (Instant::now(), Vec::new());
    while !log.contains(&last) {
        assert!(begun.elapsed() < WAIT_LIMIT, "{last} does not come, but {log:?}");
        meanwhile();
        std::thread::yield_now();
        log.extend(world.take_log());
    }
    // Later requests may have arrived already.
    log.truncate(log.iter().position(|request| *request == last).map_or(0, |at| at + 1));
    log
}

/// Simulates another client's access. The recall is resent until acknowledged, because the connection may not exist
/// yet.
fn look(world: &World, number: u64, inode: InodeId) -> Vec<&'static str> {
    let invalidation =
        pb::Forget { session: 1, number, inodes: vec![inode.raw()], read_epoch: 1, ..Default::default() };
    log_until(world, "AcknowledgeForgetRequest", || _ = world.push(&invalidation))
}

fn content(world: &World, inode: InodeId) -> Option<Vec<u8>> {
    world.state().nodes[&inode.raw()].inline.clone()
}

#[test]
fn closed_files_are_saved_in_one_batch() {
    let world = World::new(2);
    let client = client(&world, 200);
    let files: Vec<_> =
        (0..5).map(|number| write_and_close(&client, &number.to_string(), &[number])).collect();
    assert_eq!(
        log_until(&world, "BatchRequest", || {}),
        [&["CreateRequest"; 5][..], &["BatchRequest"]].concat()
    );
    for (number, inode) in files.into_iter().enumerate() {
        assert_eq!(content(&world, inode), Some(vec![number as u8]));
    }
}

#[test]
fn dirty_closed_file_is_readable_and_keeps_times() {
    let world = World::new(2);
    let client = client(&world, LONG_MS);
    let (attr, file) = create(&client, "f");
    client.write(&file, 0, b"content").unwrap();
    let old = SetAttr { mtime: Some(SetTime::At(TimeNs::from_raw(5))), ..SetAttr::default() };
    client.setattr(attr.inode, old).unwrap();
    client.flush(&file).unwrap();
    client.release(&file);
    let seen = client.getattr_cached(attr.inode).unwrap().0;
    assert_eq!((seen.size, seen.mtime), (7, TimeNs::from_raw(5)));
    assert_eq!(read_all(&client, attr.inode), b"content");
    client.close().unwrap();
    let saved = world.state().nodes[&attr.inode.raw()].attr;
    assert_eq!((saved.size, saved.mtime_ns, saved.ctime_ns), (7, 5, seen.ctime.raw()));
}

#[test]
fn recall_flushes_dirty_data_before_ack() {
    let world = World::new(2);
    let client = client(&world, LONG_MS);
    let small = write_and_close(&client, "small", b"content");
    world.take_log();
    let log = look(&world, 1, small);
    assert_eq!(log.first(), Some(&"BatchRequest"), "{log:?}");
    assert_eq!(content(&world, small).as_deref(), Some(&b"content"[..]));
    let large = write_and_close(&client, "large", &pattern(100_000, 1));
    // Earlier acknowledgements may still be in flight.
    while world.state().nodes[&large.raw()].attr.size < 100_000 {
        look(&world, 2, large);
    }

    // From here on the file is visible to other clients.
    let file = client.open(small).unwrap();
    client.write(&file, 0, b"changed").unwrap();
    client.flush(&file).unwrap();
    assert_eq!(content(&world, small).as_deref(), Some(&b"changed"[..]));
}

#[test]
fn unlink_and_rename_flush_closed_files_first() {
    let world = World::new(2);
    let client = client(&world, LONG_MS);
    let root = InodeId::ROOT;
    write_and_close(&client, "old", b"old");
    let new = write_and_close(&client, "new", b"new");
    client.unlink(root, &name("old")).unwrap();
    assert_eq!(content(&world, new), Some(b"new".to_vec()));
    let next = write_and_close(&client, "next", b"next");
    // Only the write-back before the rename matters; the fake masters do not implement rename.
    drop(client.rename((root, &name("next")), (root, &name("new")), RenameMode::Replace));
    assert_eq!(content(&world, next), Some(b"next".to_vec()));
}

#[test]
fn fsync_and_undeferred_close_wait_for_data() {
    let world = World::new(2);
    let client = client(&world, LONG_MS);
    let (attr, file) = create(&client, "synced");
    client.write(&file, 0, b"a").unwrap();
    client.fsync(&file).unwrap();
    assert!(content(&world, attr.inode).is_some());
    let careful = self::client(&world, 0);
    let closed = write_and_close(&careful, "closed", b"a");
    assert!(content(&world, closed).is_some());
}

#[test]
fn loss_after_close_is_reported_to_next_open() {
    let world = World::new(2);
    let client = client(&world, LONG_MS);
    world.state().faults.push_back(("BatchRequest", Fault::Refuse(FsError::NoSpace)));
    let inode = write_and_close(&client, "f", b"content");
    let file = client.open(inode).unwrap();
    let synced = client.fsync(&file);
    assert!(synced.is_err(), "{synced:?}");
}
