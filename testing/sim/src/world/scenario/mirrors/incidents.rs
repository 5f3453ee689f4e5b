//! Lost disks, full disks, lapsed clients and locks, for a mirror and for a shared directory alike. Each procedure ends
//! with two equal cells and no writers. Side 0 is the primary, and side 1 the mirror.

use std::time::Duration;

use mooseng_types::ChunkId;

use super::pair::{Faults, Pair, has_acknowledged};
use crate::client::Step::{self, Lock, LockRound, ReadBack, ReleaseLeases, Unlock, WriteLocked};
use crate::invariants::NOTICED_WITHIN;
use crate::net::NodeAddr;
use crate::world::World;
use crate::world::scenario::driver::create;

/// Long enough for a few rounds while a session is lapsed.
pub(super) const RECLAIM: Duration = Duration::from_secs(10);
/// Long enough for a wrong report to be a violation.
const INCIDENT_MS: u64 = NOTICED_WITHIN.as_secs() * 1000 + 1500;

/// When a lapsed writer returns.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Return {
    DuringRound,
    AfterRound,
    Never,
}

/// A side loses all its disks, and at first cannot reach the other side's. Then the other side does.
pub(super) fn lost_disks(pair: &mut Pair<'_, '_>) {
    for side in [1, 0] {
        let client = pair.start_client();
        let steps = write_file(pair);
        pair.perform(client, steps);
        pair.world().end_client(client);
        // The other side lacks deleted files, and whatever a reconciliation has yet to change.
        let cell = pair.cells()[side];
        let is_at_rest = |world: &World| {
            world.state_of(cell).is_some_and(|state| {
                let rows = state.chunk_table().chunks(ChunkId::from_raw(0), usize::MAX);
                state.namespace().orphans(1).is_empty() && rows.iter().all(|(_, row)| row.is_quiet())
            })
        };
        pair.run_until("the chunks to rest", |_| {}, is_at_rest);
        pair.settle();

        separate_servers(pair);
        pair.servers(side).into_iter().for_each(|server| pair.driver.replace_disk(server));
        pair.work(INCIDENT_MS);
        pair.audit_everything_next();
        pair.settle();
    }
}

/// Each side in turn has no space, under writers.
pub(super) fn full_disks(pair: &mut Pair<'_, '_>) {
    for side in [1, 0] {
        pair.start_writers();
        pair.work(1000);
        for index in pair.servers(side) {
            pair.world().touch(NodeAddr::Server(index));
            pair.world().servers[&index].disk.set_full(true);
        }
        pair.work(2000);
        pair.stop_writers();
        let stopped = pair.world().time;
        pair.work(INCIDENT_MS);
        pair.check_recovery_points(stopped + Duration::from_secs(1));
        pair.settle();
    }
}

/// A lock's holder loses the masters between a grant and its commit. Rounds continue, and cost it neither data nor lock.
pub(super) fn lapsed_writers(pair: &mut Pair<'_, '_>) {
    for when in [Return::DuringRound, Return::AfterRound, Return::Never] {
        pair.world().note(format!("a writer will lapse, and return {when:?}"));
        let (client, [source, subscriber]) = (pair.start_client(), pair.cells());
        pair.oracle.borrow_mut().losses_are_faults = true;
        let steps = write_file(pair);
        pair.perform(client, steps.into_iter().chain([Lock]));
        pair.run_until("a round", |_| {}, |world| has_acknowledged(world, source, subscriber));

        let (write, locked_writes) = (pair.driver.write(60_000, 20_000), pair.oracle.borrow().locked_writes);
        pair.driver.start(client, [write, WriteLocked, Unlock, ReadBack]);
        let is_granted =
            |world: &World| world.state_of(source).is_some_and(|it| !it.cuts().cut_blockers(1).is_empty());
        pair.run_until("the grant", |_| {}, is_granted);
        for master in pair.driver.masters() {
            pair.driver.partition(NodeAddr::Client(client as u64), NodeAddr::Master(master));
        }
        if when == Return::DuringRound {
            separate_servers(pair);
            let is_cut = |world: &World| {
                world.state_of(source).is_some_and(|it| it.cuts().snapshots().open().count() > 0)
            };
            pair.run_until("a cut", |_| {}, is_cut);
        } else {
            pair.run_until(
                "a round without the writer",
                |_| {},
                |world| has_acknowledged(world, source, subscriber),
            );
        }

        if when != Return::Never {
            pair.world().net.heal();
            separate_servers(pair);
            pair.perform(client, []);
            expect_locked_writes(pair, locked_writes + 1);
        }
        pair.world().end_client(client);
        pair.world().scripts.remove(&client);
        pair.oracle.borrow_mut().losses_are_faults = false;
        pair.settle();
    }
}

/// A writer loses the chunkservers, and keeps its session and its lease. Rounds continue, and cost it no data.
pub(super) fn stalled_writer(pair: &mut Pair<'_, '_>) {
    let (client, [source, subscriber]) = (pair.start_client(), pair.cells());
    pair.oracle.borrow_mut().losses_are_faults = true;
    let steps = write_file(pair);
    pair.perform(client, steps);
    pair.run_until("a round", |_| {}, |world| has_acknowledged(world, source, subscriber));
    for server in pair.servers(0).into_iter().map(NodeAddr::Server) {
        pair.world().touch(server);
        pair.driver.partition(NodeAddr::Client(client as u64), server);
    }
    let write = pair.driver.write(60_000, 20_000);
    pair.driver.start(client, [write]);
    let base = |world: &World| world.state_of(source)?.cuts().snapshots().subscriber(subscriber)?.base;
    for _ in 0..2 {
        let before = base(pair.world());
        pair.run_until("a round despite the writer", |_| {}, |world| base(world) > before);
    }
    pair.world().net.heal();
    pair.perform(client, []);
    pair.world().end_client(client);
    pair.settle();
}

/// The writers of one cell contend for a lock, under random faults.
pub(super) fn contended_lock(pair: &mut Pair<'_, '_>) {
    pair.start_writers();
    for writer in pair.home_writers() {
        pair.driver.start(writer, vec![LockRound; 4]);
    }
    pair.inject(Faults::Random);
    pair.work(4000);
    pair.settle();
}

/// A lock is held through a planned promotion. Its holder writes no more in the old primary, and the new one grants it.
pub(super) fn lock_through_promotion(pair: &mut Pair<'_, '_>) {
    let before = pair.oracle.borrow().locked_writes;
    pair.start_writers();
    let [holder, _] = pair.home_writers();
    pair.driver.start(holder, [Lock, WriteLocked]);
    let [old, _] = pair.cells();
    pair.run_until("the lock", |_| {}, |world| world.oracles[&old].borrow().locked_writes > before);
    super::hand_over(pair);
    pair.perform(holder, [WriteLocked]);
    pair.stop_writers();
    pair.allow_read_only(false);
    let client = pair.start_client();
    pair.perform(client, [Lock, WriteLocked, Unlock]);
    pair.world().end_client(client);
    expect_locked_writes(pair, before + 2);
    pair.settle();
}

fn write_file(pair: &mut Pair<'_, '_>) -> [Step; 3] {
    [create("file"), pair.driver.write(0, 70_000), ReleaseLeases]
}

/// Keeps data from flowing between the sides, while their masters stay in contact.
fn separate_servers(pair: &mut Pair<'_, '_>) {
    for one in pair.servers(0) {
        for other in pair.servers(1) {
            pair.driver.partition(NodeAddr::Server(one), NodeAddr::Server(other));
        }
    }
}

fn expect_locked_writes(pair: &mut Pair<'_, '_>, expected: u64) {
    let found = pair.oracle.borrow().locked_writes;
    if found != expected {
        pair.report(format!("lock_is_exclusive: {found} writes under the lock succeeded, not {expected}"));
    }
}
