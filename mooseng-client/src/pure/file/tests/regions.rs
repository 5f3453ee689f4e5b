//! Tests of what a file does differently across regions: fewer round trips, and leases that wait for a region.

use super::*;
use crate::pure::rpc::Timers;

fn distant_file(cluster: &mut Cluster) -> File {
    let mut file = file();
    file.set_timers(Timers::new(Duration::from_millis(100)));
    cluster.open(&mut file);
    file
}

/// Returns the next action of an operation, after any backoff.
pub(super) fn next_action(
    cluster: &mut Cluster,
    file: &mut File,
    operation: &mut impl Operation<Output = ()>,
) -> Action {
    loop {
        match operation.next(file, cluster.now) {
            Step::Do(action) => return action,
            Step::Wait(until) => cluster.now = until.unwrap(),
            Step::Done(result) => panic!("it has ended with {result:?}"),
        }
    }
}

/// Performs actions until a grant names failed servers, and returns that grant.
fn next_regrant(cluster: &mut Cluster, file: &mut File, flush: &mut Flush) -> (LeaseKey, GrantParams) {
    loop {
        match next_action(cluster, file, flush) {
            Action::Grant(key, params) if !params.failed.is_empty() => return (key, params),
            action => cluster.step(1, file, action).unwrap(),
        }
    }
}

#[test]
fn last_write_before_fsync_also_syncs() {
    let mut cluster = Cluster::new(2);
    let mut a = distant_file(&mut cluster);
    let data = pattern(MIB + 20_000, 1);
    cluster.write(&mut a, 0, &data);
    fsync(&mut cluster, 1, &mut a).unwrap();
    assert_eq!(cluster.log, ["grant", "write", "write", "commit"]);
    (1..=2).for_each(|server| cluster.power_cut(server));
    assert_eq!(cluster.read(1, &mut a, 0, data.len() as u64).unwrap(), data);
    cluster.write(&mut a, 0, b"unsynced");
    close(&mut cluster, 1, &mut a).unwrap();
    assert!(!a.is_durable(), "a close syncs nothing");
}

#[test]
fn write_that_overtakes_the_sync_is_synced_again() {
    let mut cluster = Cluster::new(2);
    let mut a = distant_file(&mut cluster);
    cluster.write(&mut a, 0, &pattern(20_000, 1));
    let mut flush = Flush::new(&a, true, cluster.now);
    let grant = next_action(&mut cluster, &mut a, &mut flush);
    cluster.step(1, &mut a, grant).unwrap();
    let write = next_action(&mut cluster, &mut a, &mut flush);
    assert!(matches!(&write, Action::Write(job) if job.sync));
    let late_reply = cluster.execute(1, write);
    let data = pattern(MIB, 2);
    cluster.write(&mut a, MIB as u64, &data);
    cluster.run(1, &mut a, SendFull).unwrap();
    cluster.apply(&mut a, late_reply);
    fsync(&mut cluster, 1, &mut a).unwrap();
    (1..=2).for_each(|server| cluster.power_cut(server));
    assert_eq!(cluster.read(1, &mut a, MIB as u64, MIB as u64).unwrap(), data);
}

#[test]
fn refused_regrant_keeps_data_and_fences_writes_in_transit() {
    let mut cluster = Cluster::new(2);
    let mut a = distant_file(&mut cluster);
    let mut mark = a.error_cursor();
    let data = pattern(2 * MIB, 1);
    cluster.write(&mut a, 0, &data[..MIB]);
    cluster.run(1, &mut a, SendFull).unwrap();
    cluster.servers.get_mut(&2).unwrap().down = true;
    cluster.write(&mut a, MIB as u64, &data[MIB..]);
    let mut flush = Flush::new(&a, true, cluster.now);
    let (key, _) = next_regrant(&mut cluster, &mut a, &mut flush);
    cluster.apply(&mut a, Event::Granted(key, Err(FsError::LeaseHeld.into())));
    cluster.servers.get_mut(&2).unwrap().down = false;
    for renew in [false, true] {
        let grant = next_action(&mut cluster, &mut a, &mut flush);
        let expected = GrantParams { renew, ..GrantParams::default() };
        assert!(matches!(&grant, Action::Grant(_, params) if *params == expected), "{grant:?}");
        cluster.step(1, &mut a, grant).unwrap();
    }
    cluster.run(1, &mut a, flush).unwrap();
    assert!(sync_error(&mut a, &mut mark).is_none());
    assert!(cluster.servers.values().all(|server| server.copies.values().any(|copy| copy.bytes == data)));
}

#[test]
fn new_chunk_avoids_all_servers_that_failed_it() {
    let mut cluster = Cluster::new(4);
    let mut a = distant_file(&mut cluster);
    (2..=3).for_each(|server| cluster.servers.get_mut(&server).unwrap().down = true);
    cluster.write(&mut a, 0, &pattern(20_000, 1));
    fsync(&mut cluster, 1, &mut a).unwrap();
    assert_eq!(cluster.rows.values().next().unwrap().servers, [1, 4]);
}
