//! A stalled file leaves the client's buffer and its request numbers to the others.

use std::sync::Arc;
use std::time::Duration;

use mooseng_client::{Client, ClientConfig, OpenFile};
use mooseng_env::{Clock as _, SystemClock};
use mooseng_types::{FsError, SetAttr};

use crate::fake::{self, Chunk, Fault, World};
use crate::{config, create, pattern, read_all};

const BUFFER: usize = 4 << 20;

fn patient_client(world: &Arc<World>) -> Arc<Client> {
    let config =
        ClientConfig { retry_ms: 60_000, write_buffer_bytes: BUFFER, ..config(vec![world.master()]) };
    Client::connect(config, fake::key()).unwrap()
}

/// Fills the buffer with a file whose lease another session never returns.
pub(crate) fn stalled_file(world: &World, client: &Arc<Client>) -> Arc<OpenFile> {
    let ((attr, file), mut chunk) = (create(client, "stalled"), Chunk::default());
    (chunk.id, chunk.servers, chunk.lease) = (1, vec![1], Some(u64::MAX));
    world.state().nodes.get_mut(&attr.inode.raw()).unwrap().chunks.insert(0, chunk);
    client.write(&file, 0, &pattern(BUFFER, 1)).unwrap();
    file
}

#[track_caller]
pub(crate) fn until(condition: impl Fn() -> bool) {
    let clock = SystemClock::default();
    let limit = clock.monotonic() + Duration::from_secs(50);
    while !condition() {
        assert!(clock.monotonic() < limit, "the condition was not reached");
        clock.sleep(Duration::from_millis(10));
    }
}

#[test]
fn stalled_file_blocks_no_other_and_keeps_its_data() {
    let world = World::new(1);
    let client = patient_client(&world);
    let (stalled, (_, healthy)) = (stalled_file(&world, &client), create(&client, "healthy"));
    client.write(&healthy, 0, &pattern(2 * BUFFER, 2)).unwrap();
    client.fsync(&healthy).unwrap();
    world.state().nodes.get_mut(&stalled.inode().raw()).unwrap().chunks.clear();
    client.fsync(&stalled).unwrap();
    assert!(read_all(&client, stalled.inode()) == pattern(BUFFER, 1));
}

#[test]
fn deleted_file_ends_its_stall_without_an_error() {
    let world = World::new(1);
    let client = patient_client(&world);
    let stalled = stalled_file(&world, &client);
    world.state().nodes.get_mut(&stalled.inode().raw()).unwrap().attr.nlink = 0;
    client.release(&stalled);
    client.sync_all().unwrap();
}

#[test]
fn request_that_waits_for_a_lease_gives_up_its_number() {
    let world = World::new(1);
    let client = patient_client(&world);
    let (attr, _file) = create(&client, "held");
    (0..100_000).for_each(|_| world.fault("SetAttrRequest", Fault::Refuse(FsError::LeaseHeld)));
    let waiter = std::thread::spawn(move || {
        client.setattr(attr.inode, SetAttr { size: Some(1), ..SetAttr::default() })
    });
    until(|| {
        let state = world.state();
        let mut attempts = state.metas.iter().filter(|(name, _)| *name == "SetAttrRequest");
        attempts.next().is_some_and(|(_, first)| attempts.any(|(_, later)| later.acked_below > first.seq))
    });
    world.state().faults.clear();
    assert_eq!(waiter.join().unwrap().unwrap().size, 1);
}
