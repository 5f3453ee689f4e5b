//! Checks that requests served from memory allocate nothing.

use mooseng_client::{Client, ClientConfig};
use mooseng_types::InodeId;

use crate::fake::{self, World};
use crate::{config, create, name};

/// Allocations of this thread in 100 calls, after one that may fill caches.
fn allocations(mut call: impl FnMut()) -> u64 {
    call();
    allocation_counter::measure(|| (0..100).for_each(|_| call())).count_total
}

/// Like `allocations`, for a cached call. A background thread may invalidate the cache during one attempt.
fn cached_allocations(mut call: impl FnMut()) -> u64 {
    (0..3).map(|_| allocations(&mut call)).min().unwrap()
}

#[test]
fn hot_paths_do_not_allocate() {
    let world = World::new(2);
    let caching =
        ClientConfig { attr_timeout_ms: 60_000, entry_timeout_ms: 60_000, ..config(vec![world.master()]) };
    let client = Client::connect(caching, fake::key()).unwrap();
    let (attr, file) = create(&client, "a name of usual length");
    let lookup = || assert!(client.lookup_cached(InodeId::ROOT, &name("a name of usual length")).is_ok());
    assert_eq!(cached_allocations(lookup), 0);
    assert_eq!(cached_allocations(|| assert!(client.getattr_cached(attr.inode).is_ok())), 0);
    let mut offsets = (0..).step_by(4096);
    let written = allocations(|| client.write(&file, offsets.next().unwrap(), &[1; 4096]).unwrap());
    assert!(written <= 10, "{written} allocations; only the piece may grow");
}
