//! Tests making disks read-only, draining, removing and re-adding them while the server runs.

use mooseng_protocol::{pb, schema};
use mooseng_types::CHUNK_SIZE;

use super::super::{DiskBalancer, DiskState};
use super::*;
use crate::repair::fetch::Fetch;

struct Server {
    memory: [MemoryDisk; 2],
    store: Arc<Store>,
    events: Arc<CopyEvents>,
}

/// A server with a large and a tiny disk: new copies go to the first.
fn server() -> Server {
    with_disks([1 << 50, 1 << 29])
}

fn with_disks(sizes: [u64; 2]) -> Server {
    let memory = sizes.map(MemoryDisk::new);
    memory[1].set_device(2);
    let events = Arc::<CopyEvents>::default();
    let store = Arc::new(start(&memory, &events));
    Server { memory, store, events }
}

fn start(memory: &[MemoryDisk; 2], events: &Arc<CopyEvents>) -> Store {
    memory.iter().for_each(|disk| mark(disk, Path::new(ROOT)));
    let disks = memory.iter().map(|disk| (Arc::new(disk.clone()) as Arc<dyn Disk>, PathBuf::from(ROOT)));
    Store::open(disks.collect(), CLUSTER, 0, Arc::clone(events)).unwrap()
}

fn write(store: &Store, raw: u64, bytes: &[u8]) {
    put(&store.find_or_place(id(raw)).unwrap(), &token(id(raw), 1, 1, true), 0, bytes).unwrap();
}

fn read(store: &Store, raw: u64) -> Vec<u8> {
    get(&store.find(id(raw)).unwrap(), 0, 100).unwrap()
}

/// Fetches a copy again, as the leader would command, from a server that has `bytes`.
fn refetch(server: &Server, raw: u64, meanwhile: impl FnOnce(), bytes: &[u8]) -> Result<bool, String> {
    let command = schema::CopyChunk { chunk: raw, version: 1, replace: true, ..Default::default() };
    let begun = Fetch::begin(&server.store, &server.events, id(raw), command, 1000);
    let Some(mut fetch) = begun.map_err(|error| error.to_string())? else { return Ok(false) };
    meanwhile();
    let checksums = checksum::of_range(id(raw), 0, bytes);
    let reply = pb::ReadChunkReply { version: 1, copy_length: bytes.len() as u32, offset: 0, checksums };
    fetch.take(&reply, bytes).map_err(|error| error.to_string())
}

#[test]
fn read_only_disk_gets_no_new_copies_but_accepts_writes() {
    let Server { store, .. } = server();
    write(&store, 1, b"on the first");
    store.set_disk_state(&store.disks()[0], DiskState::ReadOnly);
    write(&store, 2, b"on the second");
    put(&store.find(id(1)).unwrap(), &token(id(1), 1, 1, false), 0, b"ON").unwrap();
    assert_eq!(read(&store, 1), b"ON the first");
    assert_eq!([0, 1].map(|disk| store.disks()[disk].copies()), [1, 1]);
    store.set_disk_state(&store.disks()[1], DiskState::ReadOnly);
    assert!(matches!(store.find_or_place(id(3)), Err(StoreError::NoSpace { .. })), "neither has failed");
}

#[test]
fn drained_copy_moves_without_being_reported_lost() {
    let server = server();
    let Server { store, events, .. } = &server;
    write(store, 1, b"moves");
    assert_eq!(refetch(&server, 1, || (), b"moves"), Ok(false), "it is here, and stays");
    drop(events.take_all());
    store.set_disk_state(&store.disks()[0], DiskState::Draining);
    assert!(store.list()[0].leaving);
    assert_eq!(
        events.take(9),
        PendingReport::Incremental(vec![(id(1), present_event(1, false))]),
        "the change is reported"
    );

    let old = store.find(id(1)).unwrap();
    let written = || put(&old, &token(id(1), 1, 1, false), 0, b"MO").unwrap();
    assert!(refetch(&server, 1, written, b"moves").unwrap_err().contains("written while"));
    assert_eq!((read(store, 1), store.disks()[0].copies()), (b"MOves".to_vec(), 1));
    drop(events.take_all());

    assert_eq!(refetch(&server, 1, || (), b"MOves"), Ok(true));
    assert_eq!(events.take(9), PendingReport::Incremental(vec![(id(1), verified_event(1))]));
    assert_eq!([0, 1].map(|disk| store.disks()[disk].copies()), [0, 1]);
    assert_eq!((read(store, 1), store.list()[0].leaving), (b"MOves".to_vec(), false));
    let late = put(&old, &token(id(1), 1, 1, false), 0, b"x");
    assert!(matches!(late, Err(StoreError::Busy { .. })), "a holder of the old copy must retry: {late:?}");
    assert_eq!(store.in_quarantine(None, usize::MAX).len(), 1);
}

#[test]
fn disk_removal_needs_drain_or_force_and_is_reversible() {
    let Server { store, events, memory } = server();
    write(&store, 1, b"only here");
    let disk = Arc::clone(&store.disks()[0]);
    let refused = store.remove_disk(&disk, false).unwrap_err().to_string();
    assert!(refused.contains("1 copies are on it"), "{refused}");
    store.set_disk_state(&disk, DiskState::Draining);
    store.remove_disk(&disk, false).unwrap_err();
    assert_eq!(read(&store, 1), b"only here");
    drop(events.take_all());

    let held = store.find(id(1)).unwrap();
    store.remove_disk(&disk, true).unwrap();
    assert!(disk.failed() && held.is_gone());
    assert_eq!(events.take(9), PendingReport::Incremental(vec![(id(1), CopyEvent::Lost)]));
    // The data is on the removed disk, so a copy recreated by a write would have a hole.
    let recreated = put(&store.find_or_place(id(1)).unwrap(), &token(id(1), 1, 1, true), 5, b"x");
    assert!(recreated.is_err(), "{recreated:?}");
    write(&store, 2, b"elsewhere");

    store.add_disk(&disk, DiskState::ReadWrite, 0).unwrap();
    assert_eq!(
        events.take(9),
        PendingReport::Incremental(vec![(id(1), present_event(1, false)), (id(2), present_event(1, false))])
    );
    assert_eq!((read(&store, 1), read(&store, 2)), (b"only here".to_vec(), b"elsewhere".to_vec()));
    assert_eq!([0, 1].map(|disk| store.disks()[disk].copies()), [1, 1]);
    drop(store);
    memory.iter().for_each(|disk| disk.power_cut(|| true));
    let store = start(&memory, &events);
    assert_eq!(store.list().iter().filter(|copy| copy.in_doubt).count(), 1, "the other was made clean");
}

#[test]
fn newer_of_two_copies_stays_when_a_disk_is_added() {
    for (added, own, expected) in [(2, 1, b"added"), (1, 1, b"own.."), (1, 2, b"own..")] {
        let Server { store, memory, events } = server();
        let write = |store: &Store, version, bytes: &[u8]| {
            put(&store.find_or_place(id(1)).unwrap(), &token(id(1), version, version, true), 0, bytes)
                .unwrap();
        };
        write(&store, added, b"added");
        store.remove_disk(&store.disks()[0], true).unwrap();
        drop(store);
        let disks = memory.iter().zip([DiskState::Removed, DiskState::ReadWrite]);
        let disks = disks.map(|(disk, state)| (Arc::new(disk.clone()) as _, ROOT.into(), state));
        let store = Store::open_as(disks.collect(), CLUSTER, 0, Arc::clone(&events)).unwrap();
        write(&store, own, b"own..");
        store.add_disk(&store.disks()[0], DiskState::ReadWrite, 1000).unwrap();
        assert_eq!(read(&store, 1), expected);
        assert_eq!(store.disks().iter().map(|disk| disk.quarantine().totals().1).sum::<u64>(), 1);
        assert_eq!(
            events.take(9),
            PendingReport::Incremental(vec![(id(1), present_event(added.max(own), false))])
        );
    }
}

#[test]
fn copy_on_an_added_disk_replaces_one_of_its_version_that_is_in_doubt() {
    let Server { store, memory, events } = server();
    write(&store, 1, b"added");
    store.find(id(1)).unwrap().clean_if_idle(Duration::from_secs(500), Duration::ZERO).unwrap();
    store.remove_disk(&store.disks()[0], true).unwrap();
    drop(store);
    let reopen = || {
        let disks = memory.iter().zip([DiskState::Removed, DiskState::ReadWrite]);
        let disks = disks.map(|(disk, state)| (Arc::new(disk.clone()) as _, ROOT.into(), state));
        Store::open_as(disks.collect(), CLUSTER, 0, Arc::clone(&events)).unwrap()
    };
    write(&reopen(), 1, b"own..");
    memory[1].power_cut(|| false);
    let store = reopen();
    assert_eq!(store.find(id(1)).unwrap().published(), Some((version(1), true)));
    store.add_disk(&store.disks()[0], DiskState::ReadWrite, 1000).unwrap();
    assert_eq!(read(&store, 1), b"added");
}

#[test]
fn failed_disk_is_replaced_without_restart() {
    let Server { store, memory, .. } = server();
    write(&store, 1, b"lost");
    let disk = Arc::clone(&store.disks()[0]);
    memory[0].set_device(9);
    disk.probe();
    assert!(disk.failed() && disk.reason().contains("another disk"), "{}", disk.reason());
    store.remove_disk(&disk, false).unwrap();
    for path in
        ["01", "incoming"].iter().flat_map(|name| memory[0].list(&Path::new(ROOT).join(name)).unwrap())
    {
        memory[0].remove(&path).unwrap();
    }
    store.add_disk(&disk, DiskState::ReadWrite, 0).unwrap();
    assert!(!disk.failed() && disk.accepts_new_copies() && disk.copies() == 0);
    let recreated = put(&store.find_or_place(id(1)).unwrap(), &token(id(1), 1, 1, true), 5, b"x");
    assert!(
        matches!(recreated, Err(StoreError::Broken { .. })),
        "only a fetched copy takes its place: {recreated:?}"
    );
    write(&store, 2, b"on the new one");
    assert_eq!(disk.copies(), 1);
}

#[test]
fn balancing_evens_out_disk_usage() {
    let server = with_disks([2 << 30; 2]);
    let (store, events) = (&server.store, &server.events);
    store.set_disk_state(&store.disks()[1], DiskState::ReadOnly);
    for raw in 1..=12 {
        let chunk = store.find_or_place(id(raw)).unwrap();
        chunk.truncate(Duration::ZERO, &token(id(raw), 1, 1, true), CHUNK_SIZE).unwrap();
    }
    store.disks().iter().for_each(|disk| disk.probe());
    let marked =
        || store.list().iter().filter(|copy| copy.leaving).map(|copy| copy.replica).collect::<Vec<_>>();
    let (mut balance, second) = (DiskBalancer::default(), Duration::from_secs(1));
    balance.step(store, second, Some(5));
    assert!(marked().is_empty(), "the other disk takes none");
    store.set_disk_state(&store.disks()[1], DiskState::ReadWrite);
    drop(events.take_all());
    balance.step(store, second, Some(5));
    let first: Vec<_> = (1..=6).map(id).collect();
    assert_eq!(marked(), first, "half of them");
    assert_eq!(
        events.take(99),
        PendingReport::Incremental(first.iter().map(|replica| (*replica, present_event(1, false))).collect())
    );
    for raw in 1..=6 {
        assert_eq!(refetch(&server, raw, || (), b"short"), Ok(true));
    }
    assert_eq!([0, 1].map(|disk| store.disks()[disk].copies()), [6, 6]);
    balance.step(store, second, Some(5));
    assert_eq!(marked(), [7, 8, 9].map(id), "they were shorter than they seemed");
    balance.step(store, second, None);
    assert!(marked().is_empty(), "balancing is off");
    balance.step(store, second, Some(5));
    balance.step(store, Duration::from_secs(700), Some(50));
    assert!(marked().is_empty(), "the moves timed out");
}
