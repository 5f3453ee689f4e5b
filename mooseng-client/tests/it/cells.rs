//! A namespace with cells, whose root cell has no leader.

use std::sync::Arc;

use mooseng_client::{ClientConfig, Namespace};
use mooseng_types::{CellId, FsError};

use crate::fake::cells::MapMaster;
use crate::{config, fake, file_node, name, pattern, read_all};

const EAST: CellId = CellId::from_raw(1);
const WEST: CellId = CellId::from_raw(2);
const MIB: usize = 1 << 20;

fn connect(master: &MapMaster) -> Arc<Namespace> {
    let config =
        ClientConfig { retry_ms: 60_000, write_buffer_bytes: 4 * MIB, ..config(vec![master.listen()]) };
    Namespace::connect(config.into(), fake::key()).unwrap()
}

#[test]
fn cell_is_opened_once_and_on_first_use() {
    let master = MapMaster::default();
    let (east, west) = (master.add(EAST), master.add(WEST));
    let namespace = connect(&master);
    assert!(namespace.clients().is_empty());
    std::thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| assert_eq!(namespace.client(EAST).unwrap().cell(), EAST));
        }
    });
    assert_eq!(east.take_log(), ["OpenSessionRequest"]);
    assert!(west.take_log().is_empty());
    assert!(namespace.client(CellId::from_raw(9)).unwrap_err().is(FsError::Stale));
    namespace.close().unwrap();
}

#[test]
fn cell_is_reached_at_a_configured_address_if_its_listed_one_is_unusable() {
    let (master, unusable) = (MapMaster::default(), mooseng_env::reserved_port::ReservedPort::new().unwrap());
    let east = master.add(EAST);
    master.place(EAST, unusable.address());
    let config = ClientConfig { retry_ms: 10_000, ..config(vec![master.listen(), east.master()]) };
    let namespace = Namespace::connect(config.into(), fake::key()).unwrap();
    assert_eq!(namespace.client(EAST).unwrap().getattr(EAST.root()).unwrap().inode, EAST.root());
    namespace.close().unwrap();
}

#[test]
fn removal_ends_waiting_calls_with_estale() {
    let master = MapMaster::default();
    let east = master.add(EAST);
    master.place(WEST, MapMaster::default().listen());
    let namespace = connect(&master);
    std::thread::scope(|scope| {
        let opening = scope.spawn(|| namespace.client(WEST).unwrap_err());
        let client = namespace.client(EAST).unwrap();
        east.fault("GetAttrRequest", fake::Fault::Hang);
        let calling = scope.spawn(move || client.getattr(EAST.root()).unwrap_err());
        while !east.state().faults.is_empty() {
            std::thread::yield_now();
        }
        [EAST, WEST].into_iter().for_each(|cell| master.remove(cell));
        assert!(opening.join().unwrap().is(FsError::Stale) && calling.join().unwrap().is(FsError::Stale));
    });
    assert!(namespace.client(WEST).unwrap_err().is(FsError::Stale));
    namespace.close().unwrap();
}

#[test]
fn sync_does_not_wait_for_the_release_of_an_idle_lease() {
    let master = MapMaster::default();
    let east = master.add(EAST);
    let namespace = connect(&master);
    let client = namespace.client(EAST).unwrap();
    let (_, file) = client.create(EAST.root(), &name("f"), &file_node(), true).unwrap();
    east.fault("ReleaseLeaseRequest", fake::Fault::Hang);
    client.write(&file, 0, &pattern(MIB, 1)).unwrap();
    client.fsync(&file).unwrap();
    while !east.state().faults.is_empty() {
        mooseng_env::Clock::sleep(&mooseng_env::SystemClock::default(), std::time::Duration::from_millis(1));
    }
    east.take_log();
    namespace.sync_all().unwrap();
    assert!(east.take_log().is_empty(), "the sync waited until the release was sent again");
    master.remove(EAST);
    assert!(namespace.close().err().is_none_or(|error| error.is(FsError::Stale)));
}

#[test]
fn dirty_data_of_a_stalled_cell_blocks_no_other_writer() {
    let master = MapMaster::default();
    let (_east, west) = (master.add(EAST), master.add(WEST));
    let namespace = connect(&master);
    let create = |cell| {
        let client = namespace.client(cell).unwrap();
        let (attr, file) = client.create(cell.root(), &name("f"), &file_node(), true).unwrap();
        (client, attr.inode, file)
    };
    let write = |(client, _, file): &(Arc<mooseng_client::Client>, _, Arc<_>), data: &[u8]| {
        for (number, piece) in data.chunks(MIB).enumerate() {
            client.write(file, (number * MIB) as u64, piece).unwrap();
        }
    };
    let freeze = |is_frozen| west.state().servers.values_mut().for_each(|server| server.frozen = is_frozen);
    let (healthy, stalled, data) = (create(EAST), create(WEST), pattern(6 * MIB, 1));
    freeze(true);
    write(&stalled, &data[..4 * MIB]);
    write(&healthy, &data);
    healthy.0.sync_all().unwrap();
    freeze(false);
    namespace.sync_all().unwrap();
    assert!(read_all(&healthy.0, healthy.1) == data && read_all(&stalled.0, stalled.1) == data[..4 * MIB]);
    namespace.close().unwrap();
}
