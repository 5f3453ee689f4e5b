//! File content: small files, chunks, broken chains, damaged copies, errors in the background.

use std::sync::Arc;
use std::time::Duration;

use mooseng_client::{Client, ClientConfig, OpenFile};
use mooseng_env::procfs;
use mooseng_protocol::pb;
use mooseng_protocol::recall::{Recall, Recalled};
use mooseng_protocol::rpc::Rpc as _;
use mooseng_types::{CHUNK_SIZE, ChunkIndex, FsError, InodeId, SessionId, SetAttr};

use crate::fake::{Fault, World};
use crate::stalls::until;
use crate::{client, client_and_clock, create, pattern, read_all};

const MIB: usize = 1 << 20;

#[test]
fn small_file_takes_two_requests_to_write_and_one_to_read() {
    let world = World::new(2);
    let writer = client(&world);
    let data = pattern(4096, 1);
    let (attr, file) = create(&writer, "small");
    writer.write(&file, 0, &data).unwrap();
    writer.flush(&file).unwrap();
    assert_eq!(world.take_log(), ["CreateRequest", "WriteInlineRequest"]);
    writer.fsync(&file).unwrap();
    assert!(world.take_log().is_empty(), "what is durable already needs no request");
    writer.release(&file);
    writer.close().unwrap();
    assert_eq!(world.take_log().last(), Some(&"CloseSessionRequest"), "an end of session closes everything");
    let reader = client(&world);
    let file = reader.open(attr.inode).unwrap();
    assert_eq!(reader.read(&file, 0, 8192).unwrap(), data);
    assert_eq!(world.take_log(), ["OpenRequest"]);
}

#[test]
fn file_that_is_opened_after_the_leases_expired_is_revalidated() {
    let world = World::new(2);
    world.state().first_lease_ms = Some(1);
    (0..1000).for_each(|_| world.fault("ResumeSessionRequest", Fault::Hang));
    let (reader, connected) = (client(&world), std::time::Instant::now());
    let writer = client(&world);
    until(|| connected.elapsed().as_millis() > 1);
    let opened = reader.open(create(&writer, "opened").0.inode).unwrap();
    for file in [opened, create(&reader, "created").1] {
        let written = writer.open(file.inode()).unwrap();
        writer.write(&written, 0, b"news").unwrap();
        writer.fsync(&written).unwrap();
        assert_eq!(reader.read(&file, 0, 100).unwrap(), &b"news"[..]);
    }
}

#[test]
fn file_that_is_created_without_a_read_lease_is_revalidated() {
    let world = World::new(2);
    world.state().gives_read_leases = true;
    (0..1000).for_each(|_| world.fault("ResumeSessionRequest", Fault::Hang));
    let (reader, writer) = (client(&world), client(&world));
    world.state().gives_read_leases = false;
    let (attr, file) = create(&reader, "created");
    let written = writer.open(attr.inode).unwrap();
    writer.write(&written, 0, b"news").unwrap();
    writer.fsync(&written).unwrap();
    assert_eq!(reader.read(&file, 0, 100).unwrap(), &b"news"[..]);
}

#[test]
fn deferred_attributes_are_sent_with_inline_data() {
    let world = World::new(2);
    world.state().gives_read_leases = true;
    let client = client(&world);
    let (attr, file) = create(&client, "unpacked");
    client.write(&file, 0, b"content").unwrap();
    let modes = [0o755, 0o664].map(|mode| SetAttr { mode: Some(mode), ..SetAttr::default() });
    for change in modes {
        assert_eq!(Some(client.setattr(attr.inode, change).unwrap().mode), change.mode);
    }
    assert_eq!(client.getattr_cached(attr.inode).unwrap().0.mode, 0o664);
    assert_eq!(world.take_log(), ["CreateRequest"]);
    client.flush(&file).unwrap();
    assert_eq!(world.take_log(), ["BatchRequest"]);
    assert_eq!(world.state().nodes[&attr.inode.raw()].attr.mode, 0o664);

    client.setattr(attr.inode, modes[0]).unwrap();
    assert_eq!(world.take_log(), ["SetAttrRequest"], "others have seen it");
    let (attr, file) = create(&client, "empty");
    client.setattr(attr.inode, modes[0]).unwrap();
    client.flush(&file).unwrap();
    assert_eq!(world.state().nodes[&attr.inode.raw()].attr.mode, 0o755);

    world.take_log();
    let (attr, file) = create(&client, "secret");
    let private = SetAttr { mode: Some(0o600), ..SetAttr::default() };
    client.setattr(attr.inode, private).unwrap();
    client.write(&file, 0, b"content").unwrap();
    assert_eq!(world.take_log(), ["CreateRequest", "SetAttrRequest"], "no other user may open it meanwhile");
}

#[test]
fn deferred_attributes_precede_chunk_commit() {
    let world = World::new(2);
    world.state().gives_read_leases = true;
    let client = client(&world);
    for number in 0..20 {
        let (attr, file) = create(&client, &format!("unpacked-{number}"));
        client.write(&file, 0, &pattern(100_000, number)).unwrap();
        client.setattr(attr.inode, SetAttr { mode: Some(0o755), ..SetAttr::default() }).unwrap();
        world.take_log();
        client.flush(&file).unwrap();
        let log = world.take_log();
        let sent = |name: &str| log.iter().position(|sent| *sent == name);
        let (attributes, commit) = (sent("SetAttrRequest"), sent("CommitWriteRequest"));
        assert!(attributes.is_some() && attributes < commit, "{log:?}");
        assert_eq!(world.state().nodes[&attr.inode.raw()].attr.mode, 0o755);
    }
}

#[test]
fn large_file_reads_back_on_another_client() {
    let world = World::new(3);
    let writer = client(&world);
    let data = pattern(5 * MIB + 777, 2);
    let (attr, file) = create(&writer, "large");
    for (i, part) in data.chunks(100_000).enumerate() {
        writer.write(&file, i as u64 * 100_000, part).unwrap();
    }
    writer.fsync(&file).unwrap();
    let log = world.take_log();
    let count = |of: &str| log.iter().filter(|name| **name == of).count();
    assert_eq!(count("GrantWriteRequest"), 1, "{log:?}");
    assert_eq!(count("WriteChunkRequest"), 6, "{log:?}");
    assert_eq!((count("SyncChunkRequest"), count("CommitWriteRequest")), (1, 1), "{log:?}");
    assert!(world.state().servers.values().all(|server| server.synced.len() == 1));
    assert_eq!(writer.getattr(attr.inode).unwrap().size, data.len() as u64);
    assert!(read_all(&client(&world), attr.inode) == data);
    assert!(read_all(&writer, attr.inode) == data);
}

#[test]
fn sparse_write_across_chunk_boundary_reads_back() {
    let world = World::new(2);
    let writer = client(&world);
    let data = pattern(2 * MIB, 3);
    let at = CHUNK_SIZE - MIB as u64;
    let (attr, file) = create(&writer, "border");
    writer.write(&file, at, &data).unwrap();
    // Part of it from the buffer, part from the servers, zeros before.
    assert!(writer.read(&file, at - 10, 1_000_000).unwrap()[10..] == data[..999_990]);
    writer.flush(&file).unwrap();
    let reader = client(&world);
    let file = reader.open(attr.inode).unwrap();
    assert!(reader.read(&file, at, 2 << 20).unwrap() == data);
    assert!(reader.read(&file, 5000, MIB as u64).unwrap().iter().all(|byte| *byte == 0));
    assert!(reader.read(&file, at + 2 * MIB as u64, 10).unwrap().is_empty());
}

#[test]
fn broken_chain_continues_without_loss() {
    let world = World::new(3);
    let writer = client(&world);
    let (attr, file) = create(&writer, "chain");
    let data = pattern(4 * MIB, 4);
    writer.write(&file, 0, &data[..MIB]).unwrap();
    writer.flush(&file).unwrap();
    world.state().servers.get_mut(&2).unwrap().broken = true;
    writer.write(&file, MIB as u64, &data[MIB..]).unwrap();
    writer.fsync(&file).unwrap();
    assert_eq!(world.state().granted.last().unwrap(), &[2]);
    assert!(!world.take_log().contains(&"TruncateChunkRequest"), "confirmed bytes were cut off");
    assert!(read_all(&client(&world), attr.inode) == data);
}

#[test]
fn frozen_chain_head_is_excluded_before_write_timeout() {
    // One piece uses the open connection, so only a probe finds the server silent. Further pieces fail to connect.
    for pieces in [1, 3] {
        write_to_frozen_chain_head(pieces);
    }
}

fn write_to_frozen_chain_head(pieces: usize) {
    let world = World::new(2);
    let (writer, clock) = client_and_clock(world.master());
    let (attr, file) = create(&writer, "silent");
    let data = pattern((1 + pieces) * MIB, 15);
    writer.write(&file, 0, &data[..MIB]).unwrap();
    writer.flush(&file).unwrap();
    world.state().servers.get_mut(&1).unwrap().frozen = true;
    std::thread::scope(|scope| {
        clock.while_stopped(|| {
            scope.spawn(|| {
                writer.write(&file, MIB as u64, &data[MIB..]).unwrap();
                writer.fsync(&file).unwrap();
            });
            until(|| world.state().held_by_frozen > 0);
            // Time for a probe, but a write has 10 s.
            clock.advance(Duration::from_secs(1));
            until(|| writer.requests().of(pb::WriteChunkRequest::KIND).unwrap().in_flight() == 0);
        });
    });
    assert_eq!(world.state().granted.last().unwrap(), &[1]);
    world.state().servers.get_mut(&1).unwrap().frozen = false;
    assert!(read_all(&client(&world), attr.inode) == data);
}

#[test]
fn chain_is_repaired_during_fsync() {
    let world = World::new(2);
    let writer = client(&world);
    let (attr, file) = create(&writer, "sync");
    let data = pattern(MIB, 5);
    writer.write(&file, 0, &data).unwrap();
    writer.flush(&file).unwrap();
    world.state().servers.get_mut(&1).unwrap().broken = true;
    writer.fsync(&file).unwrap();
    assert_eq!(world.state().servers[&2].synced.len(), 1);
    assert!(read_all(&client(&world), attr.inode) == data);
}

#[test]
fn read_prefers_intact_copy_to_damaged_one() {
    let world = World::new(2);
    let writer = client(&world);
    let (attr, file) = create(&writer, "damaged");
    let data = pattern(2 * MIB, 6);
    writer.write(&file, 0, &data).unwrap();
    writer.fsync(&file).unwrap();
    for damaged in [1, 2] {
        for (id, server) in &mut world.state().servers {
            server.damaged = *id == damaged;
        }
        assert!(read_all(&client(&world), attr.inode) == data, "with server {damaged} damaged");
    }
}

#[test]
fn enospc_is_reported_once_per_handle() {
    let world = World::new(2);
    let writer = client(&world);
    let (attr, file) = create(&writer, "full");
    let other = writer.open(attr.inode).unwrap();
    for server in world.state().servers.values_mut() {
        server.full = true;
    }
    writer.write(&file, 0, &pattern(100_000, 7)).unwrap();
    assert_eq!(writer.fsync(&file).unwrap_err().errno(), FsError::NoSpace.errno());
    assert!(writer.fsync(&file).is_ok());
    assert_eq!(writer.fsync(&other).unwrap_err().errno(), FsError::NoSpace.errno());
    assert!(writer.flush(&other).is_ok());
}

#[test]
fn growing_inline_file_keeps_its_content() {
    let world = World::new(2);
    let writer = client(&world);
    let (attr, file) = create(&writer, "grows");
    let data = pattern(10_000, 8);
    writer.write(&file, 0, &data[..3000]).unwrap();
    writer.flush(&file).unwrap();
    writer.write(&file, 3000, &data[3000..]).unwrap();
    writer.flush(&file).unwrap();
    assert!(world.state().nodes[&attr.inode.raw()].inline.is_none());
    assert!(read_all(&client(&world), attr.inode) == data);
}

#[test]
fn frozen_server_is_hedged_and_late_replies_are_skipped() {
    let world = World::new(2);
    let writer = client(&world);
    let (attr, file) = create(&writer, "frozen");
    let data = pattern(3 * MIB, 14);
    writer.write(&file, 0, &data).unwrap();
    writer.flush(&file).unwrap();
    let config = ClientConfig { read_ahead_bytes: 0, ..crate::config(vec![world.master()]) };
    let reader = Client::connect(config, crate::fake::key()).unwrap();
    let file = reader.open(attr.inode).unwrap();
    let read_all = || {
        // Covers replies that arrive together with their headers, and those that do not.
        for (at, length) in (0..data.len()).step_by(200_000).zip([4096, 200_000].into_iter().cycle()) {
            let end = data.len().min(at + length);
            assert!(reader.read(&file, at as u64, length as u64).unwrap() == data[at..end], "at {at}");
        }
    };
    read_all();
    // One of the two is the one that reads of this chunk ask first.
    for frozen in [1, 2, 1, 2] {
        world.state().held_connections.clear();
        world.state().servers.get_mut(&frozen).unwrap().frozen = true;
        read_all();
        assert_eq!(world.timed_out_on_frozen(), 0, "a read waited for its timeout");
        world.state().servers.get_mut(&frozen).unwrap().frozen = false;
        read_all();
    }
    assert!(world.state().held_by_frozen > 0, "no read met a frozen server");
}

#[test]
fn truncate_releases_leases_and_extension_reads_zeros() {
    let world = World::new(2);
    let writer = client(&world);
    let (attr, file) = create(&writer, "cut");
    writer.write(&file, 0, &pattern(2 * MIB, 9)).unwrap();
    writer.flush(&file).unwrap();
    let cut = |size| writer.setattr(attr.inode, SetAttr { size: Some(size), ..SetAttr::default() }).unwrap();
    assert_eq!(cut(1000).size, 1000);
    assert_eq!(cut(5000).size, 5000);
    writer.write(&file, 9000, b"end").unwrap();
    writer.fsync(&file).unwrap();
    let mut expected = pattern(2 * MIB, 9);
    expected.truncate(1000);
    expected.resize(9000, 0);
    expected.extend_from_slice(b"end");
    assert!(read_all(&client(&world), attr.inode) == expected);
    assert!(read_all(&writer, attr.inode) == expected);
}

/// Returns a client that holds the lease of a file's first chunk, and another with dirty data there that it cannot
/// send.
fn held_by_another(world: &Arc<World>) -> (Arc<Client>, Arc<Client>, Arc<OpenFile>) {
    let first = client(world);
    let (attr, file) = create(&first, "shared");
    first.write(&file, 0, &pattern(MIB, 10)).unwrap();
    first.flush(&file).unwrap();
    let second = client(world);
    let other = second.open(attr.inode).unwrap();
    second.write(&other, 10, &[7; 100_000]).unwrap();
    (first, second, other)
}

fn holder(world: &World, inode: InodeId) -> Option<u64> {
    world.state().nodes[&inode.raw()].chunks[&0].lease
}

/// Recalls the lease of a file's first chunk until its holder changes.
fn recall_until_released(world: &World, inode: InodeId) {
    let first = holder(world, inode);
    let what = Recalled::Chunk { inode, index: ChunkIndex::from_raw(0) };
    let recall = Recall { session: SessionId::from_raw(first.unwrap()), number: 1, what };
    while holder(world, inode) == first {
        world.push(&pb::Recall::from(recall));
        std::thread::yield_now();
    }
}

#[test]
fn read_sees_a_truncation_that_overtakes_the_reply_to_a_release() {
    let world = World::new(2);
    // The fake master recalls no read leases, so the reader gets none.
    world.state().first_lease_ms = Some(1);
    (0..1000).for_each(|_| world.fault("ResumeSessionRequest", Fault::Hang));
    let (reader, connected) = (client(&world), std::time::Instant::now());
    let cutter = client(&world);
    until(|| connected.elapsed().as_millis() > 1);
    let (attr, file) = create(&reader, "cut");
    reader.write(&file, 0, &pattern(MIB, 10)).unwrap();
    reader.fsync(&file).unwrap();
    world.fault("ReleaseLeaseRequest", Fault::DoAndReset);
    (0..3).for_each(|_| world.fault("ReleaseLeaseRequest", Fault::Unavailable));
    recall_until_released(&world, attr.inode);
    cutter.setattr(attr.inode, SetAttr { size: Some(10), ..SetAttr::default() }).unwrap();
    assert_eq!(reader.read(&file, 0, 100).unwrap(), pattern(MIB, 10)[..10]);
}

#[test]
fn recall_does_not_wait_for_pending_requests() {
    let world = World::new(2);
    let config = ClientConfig { retry_ms: 60_000, ..crate::config(vec![world.master()]) };
    let holder = Client::connect(config, crate::fake::key()).unwrap();
    let (_, closed) = create(&holder, "closed");
    let (attr, file) = create(&holder, "shared");
    holder.write(&file, 0, &pattern(MIB, 10)).unwrap();
    holder.flush(&file).unwrap();
    // The keep-alive thread reports the closed file and blocks on a master that does not reply.
    (0..100).for_each(|_| world.fault("ReleaseRequest", Fault::Hang));
    holder.release(&closed);
    let reported = || world.state().log.iter().filter(|name| **name == "ReleaseRequest").count();
    while reported() == 0 {
        std::thread::yield_now();
    }
    recall_until_released(&world, attr.inode);
    assert_eq!(reported(), 1, "that thread still waits for the first answer");
}

#[test]
fn recall_commits_and_releases_write_lease() {
    let world = World::new(2);
    let (_first, second, other) = held_by_another(&world);
    // The first client's control connection may not be established yet, so the recall is repeated.
    let recalling = std::thread::spawn({
        let (world, inode) = (Arc::clone(&world), other.inode());
        move || recall_until_released(&world, inode)
    });
    second.fsync(&other).unwrap();
    recalling.join().unwrap();
    assert!(world.state().log.contains(&"AcknowledgeRecallRequest"));
    let mut expected = pattern(MIB, 10);
    expected[10..100_010].fill(7);
    assert!(read_all(&client(&world), other.inode()) == expected);
}

/// Returns the voluntary context switches of these threads (named as in `/proc/thread-self`).
fn waits_of(threads: &[std::path::PathBuf]) -> u64 {
    let waits = |thread: &std::path::PathBuf| {
        let id = thread.file_name().unwrap().to_str().unwrap().parse().unwrap();
        procfs::number::<u64>(&procfs::status(id), "voluntary_ctxt_switches:").unwrap()
    };
    threads.iter().map(waits).sum()
}

#[test]
fn waiters_on_one_file_do_not_spin() {
    let world = World::new(2);
    let (_first, second, other) = held_by_another(&world);
    let asked = || world.state().log.iter().filter(|name| **name == "GrantWriteRequest").count();
    std::thread::scope(|scope| {
        // One thread keeps requesting the lease; the others wait for the result.
        let (say, said) = std::sync::mpsc::sync_channel(4);
        for _ in 0..4 {
            let say = say.clone();
            let (second, other) = (&second, &other);
            scope.spawn(move || {
                say.send(std::fs::read_link("/proc/thread-self").unwrap()).unwrap();
                second.fsync(other).unwrap();
            });
        }
        let threads: Vec<_> = said.iter().take(4).collect();
        let begun = (asked(), waits_of(&threads));
        while asked() < begun.0 + 50 {
            std::thread::yield_now();
        }
        let waits = waits_of(&threads) - begun.1;
        world.state().nodes.get_mut(&other.inode().raw()).unwrap().chunks.get_mut(&0).unwrap().lease = None;
        assert!(waits < 5000, "{waits} waits while a lease was asked for 50 times");
    });
}

#[test]
fn lost_lease_is_reported_and_file_stays_usable() {
    let world = World::new(2);
    let writer = client(&world);
    let (_, file) = create(&writer, "lost");
    writer.write(&file, 0, &pattern(2 * MIB, 11)).unwrap();
    world.fault("CommitWriteRequest", Fault::Refuse(FsError::LeaseLost));
    // The close may be a child's, so the writer itself has not seen the error yet.
    assert!(writer.flush(&file).is_err());
    assert!(writer.write(&file, 0, b"again").is_err());
    assert!(writer.fsync(&file).is_err());
    writer.write(&file, 0, b"again").unwrap();
    writer.fsync(&file).unwrap();
}

#[test]
fn session_expiry_is_reported_and_next_write_works() {
    let world = World::new(2);
    let writer = client(&world);
    let (attr, file) = create(&writer, "expired");
    let data = pattern(MIB, 13);
    writer.write(&file, 0, &data).unwrap();
    let session = world.state().metas[0].1.session;
    // The piece is on the servers before the session ends.
    while world.state().nodes[&attr.inode.raw()].chunks.is_empty()
        || world.state().servers[&2].copies.is_empty()
    {
        std::thread::yield_now();
    }
    world.state().expired.insert(session);
    world.state().nodes.get_mut(&attr.inode.raw()).unwrap().chunks.clear();
    assert!(writer.fsync(&file).is_err());
    writer.write(&file, 0, &data).unwrap();
    writer.fsync(&file).unwrap();
    assert!(read_all(&client(&world), attr.inode) == data);
}

#[test]
fn writers_block_on_full_buffer_without_loss() {
    let world = World::new(1);
    let masters = vec![world.master()];
    let config = ClientConfig { write_buffer_bytes: 4 << 20, ..crate::config(masters) };
    let writer = Client::connect(config, crate::fake::key()).unwrap();
    let data = pattern(20 * MIB, 12);
    let (attr, file) = create(&writer, "pressure");
    for (i, part) in data.chunks(300_000).enumerate() {
        writer.write(&file, i as u64 * 300_000, part).unwrap();
    }
    writer.flush(&file).unwrap();
    assert!(read_all(&client(&world), attr.inode) == data);
}

#[test]
fn second_release_leaves_other_handles_open() {
    let world = World::new(1);
    let client = client(&world);
    let ((attr, first), (_, marker)) = (create(&client, "file"), create(&client, "marker"));
    let second = client.open(attr.inode).unwrap();
    [&first, &first, &marker].into_iter().for_each(|file| client.release(file));
    let is_released = |inode: InodeId| world.state().released.contains(&inode.raw());
    until(|| is_released(marker.inode()));
    assert!(!is_released(attr.inode));
    client.release(&second);
    until(|| is_released(attr.inode));
}
