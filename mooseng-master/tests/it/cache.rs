//! Tests a namespace that is larger than the master's cache.

use mooseng_protocol::pb;

use crate::cluster::{Client, TestCluster};
use crate::failover::{mkdir, open_session};
use crate::recover::status;

/// The attributes of this many directories exceed the whole cache.
const DIRECTORIES: u64 = 7000;
const CACHE_BYTES: u64 = 1 << 20;
const ROOT: u64 = 1;

fn name(number: u64) -> String {
    format!("d{number}")
}

fn inodes(cluster: &TestCluster) -> pb::CacheStatus {
    status(cluster, 1).cache.into_iter().find(|table| table.table == "inodes").unwrap()
}

fn look_up(client: &mut Client, number: u64) -> u64 {
    let lookup = pb::LookupRequest { parent: ROOT, name: name(number).into(), ..Default::default() };
    client.call(&lookup).unwrap().attr.unwrap().inode
}

#[test]
fn small_cache_serves_large_store_and_warms_up() {
    let mut cluster = TestCluster::new(1);
    let mut client = cluster.client();
    let session = open_session(&mut client, 1);
    let mut make = |number: u64| {
        let meta = Some(pb::RequestMeta { session, seq: number, acked_below: number });
        let made = client.call(&pb::CreateRequest { meta, ..mkdir(session, number, &name(number)) });
        made.unwrap().attr.unwrap().inode
    };
    let made: Vec<u64> = (1..=DIRECTORIES).map(&mut make).collect();
    let is_right = |client: &mut Client, number: u64| look_up(client, number) == made[number as usize - 1];
    // Only a restart ensures that all rows are in the store.
    cluster.stop(1);
    cluster.start(1);
    let mut client = cluster.client();
    assert!((1..=DIRECTORIES).all(|number| is_right(&mut client, number)));
    let cold = inodes(&cluster);
    assert!(cold.misses >= DIRECTORIES / 2 && cold.evictions > DIRECTORIES / 2, "{cold:?}");
    assert!(cold.bytes <= cold.capacity_bytes && cold.capacity_bytes < CACHE_BYTES, "{cold:?}");
    for _ in 0..3 {
        assert!((1..=500).all(|number| is_right(&mut client, number)));
    }

    cluster.stop(1);
    cluster.start(1);
    cluster.until("the cache is warmed up", || inodes(&cluster).bytes > cold.capacity_bytes / 2);
    let mut client = cluster.client();
    let before = inodes(&cluster);
    assert!((1..=500).all(|number| is_right(&mut client, number)));
    let fetched = inodes(&cluster).misses - before.misses;
    assert!(fetched < 100, "{fetched} of 500 were not there");

    let value = Some("16MiB".to_owned());
    client.call(&pb::ChangeSettingRequest { name: "cache_bytes".into(), value }).unwrap();
    cluster.until("the cache grows", || inodes(&cluster).capacity_bytes > CACHE_BYTES);
}
