//! Tests a namespace that is larger than the master's cache.

use mooseng_protocol::pb;

use crate::failover::{mkdir, open_session};
use crate::recover::status;
use crate::world::{Client, World};

/// The attributes of this many directories exceed the whole cache.
const DIRECTORIES: u64 = 7000;
const CACHE_BYTES: u64 = 1 << 20;
const ROOT: u64 = 1;

fn name(number: u64) -> String {
    format!("d{number}")
}

fn inodes(world: &World) -> pb::CacheStatus {
    status(world, 1).cache.into_iter().find(|table| table.table == "inodes").unwrap()
}

fn look_up(client: &mut Client, number: u64) -> u64 {
    let lookup = pb::LookupRequest { parent: ROOT, name: name(number).into(), ..Default::default() };
    client.call(&lookup).unwrap().attr.unwrap().inode
}

#[test]
fn a_store_that_is_larger_than_the_cache_answers_as_ever_and_a_restart_begins_with_what_was_in_use() {
    let mut world = World::new(1);
    let mut client = world.client();
    let session = open_session(&mut client, 1);
    let mut make = |number: u64| {
        let meta = Some(pb::RequestMeta { session, seq: number, acked_below: number });
        let made = client.call(&pb::CreateRequest { meta, ..mkdir(session, number, &name(number)) });
        made.unwrap().attr.unwrap().inode
    };
    let made: Vec<u64> = (1..=DIRECTORIES).map(&mut make).collect();
    let is_right = |client: &mut Client, number: u64| look_up(client, number) == made[number as usize - 1];
    // Only a restart ensures that all rows are in the store.
    world.stop(1);
    world.start(1);
    let mut client = world.client();
    assert!((1..=DIRECTORIES).all(|number| is_right(&mut client, number)));
    let cold = inodes(&world);
    assert!(cold.misses >= DIRECTORIES / 2 && cold.evictions > DIRECTORIES / 2, "{cold:?}");
    assert!(cold.bytes <= cold.capacity_bytes && cold.capacity_bytes < CACHE_BYTES, "{cold:?}");
    for _ in 0..3 {
        assert!((1..=500).all(|number| is_right(&mut client, number)));
    }

    world.stop(1);
    world.start(1);
    world.until("rows that were in use are fetched", || inodes(&world).bytes > cold.capacity_bytes / 2);
    let mut client = world.client();
    let before = inodes(&world);
    assert!((1..=500).all(|number| is_right(&mut client, number)));
    let fetched = inodes(&world).misses - before.misses;
    assert!(fetched < 100, "{fetched} of 500 were not there");

    let value = Some("16MiB".to_owned());
    client.call(&pb::ChangeSettingRequest { name: "cache_bytes".into(), value }).unwrap();
    world.until("the cache grows", || inodes(&world).capacity_bytes > CACHE_BYTES);
}
