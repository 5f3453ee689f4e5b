//! The commands of a scenario script. Simulated time passes only while a command waits, and not at all after a
//! violation, so scripts need no error handling.

use std::ops::RangeInclusive;
use std::time::Duration;

use mooseng_meta::{ChunkRow, MetaState};
use mooseng_protocol::pb;
use mooseng_types::{CellId, ChunkId};

use super::Delayed;
use crate::client::Step;
use crate::net::NodeAddr;
use crate::oracle::Op;
use crate::server;
use crate::world::faults::Crash;
use crate::world::{CLEAN_ROUND, Event, World};

/// How long a script waits for a condition.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Long enough for a new leader to outwait its predecessor's read leases, and for the chunkservers to register.
const STARTUP_MS: u64 = 3000;

/// A script's handle to the cluster.
#[derive(Debug)]
pub(super) struct Driver<'a> {
    pub(super) world: &'a mut World,
}

/// Returns the step that creates a private file. Files are numbered from 1 in the order of creation.
pub(super) fn create(name: &str) -> Step {
    Step::Change(Op::Create { dir: 0, name: name.to_owned() })
}

impl Driver<'_> {
    /// Starts all masters and chunkservers, and then this many clients.
    pub(super) fn boot(&mut self, clients: usize) {
        self.start_masters(self.masters());
        for index in 0..self.world.shape.servers() {
            self.world.start_server(index);
            self.world.after(CLEAN_ROUND, Event::CleanIdle { index });
        }
        self.leader();
        self.sleep(STARTUP_MS);
        for client in 0..clients {
            self.run(client, [Step::List]);
        }
    }

    /// Lets this many milliseconds pass.
    pub(super) fn sleep(&mut self, ms: u64) {
        let until = self.world.time + Duration::from_millis(ms);
        self.world.advance(until, |_| false);
    }

    /// Runs until the first event after which the condition holds.
    pub(super) fn wait_for(&mut self, what: &str, condition: impl Fn(&World) -> bool) {
        if !condition(self.world) {
            self.world.advance(self.world.time + TIMEOUT, &condition);
        }
        if !self.world.has_violation() && !condition(self.world) {
            self.world.describe();
            self.world.report_violation(format!("scenario: timed out waiting for {what}"));
        }
    }

    /// Queues steps for a client, which is started if necessary.
    pub(super) fn start(&mut self, client: usize, steps: impl IntoIterator<Item = Step>) {
        self.world.scripts.entry(client).or_default().borrow_mut().extend(steps);
        self.world.start_client(client);
        if let Some(task) = self.world.clients.get(&client).copied() {
            self.world.after(Duration::ZERO, Event::Poll { task });
        }
    }

    /// Runs until the moment at which a client completes its last step.
    pub(super) fn join(&mut self, client: usize) {
        let is_done =
            |world: &World| world.scripts.get(&client).is_none_or(|steps| steps.borrow().is_empty());
        self.wait_for(&format!("the steps of client {client}"), is_done);
    }

    /// Has a client perform steps, and returns at the moment at which the last one completes.
    pub(super) fn run(&mut self, client: usize, steps: impl IntoIterator<Item = Step>) {
        self.start(client, steps);
        self.join(client);
    }

    /// Returns the step that writes random bytes to the first private file and syncs them.
    pub(super) fn write(&mut self, offset: usize, length: usize) -> Step {
        Step::Change(Op::Write { node: 1, offset, data: self.world.rng.bytes(length) })
    }

    /// Delays the events that match, until [`Self::release`] or [`Self::discard`].
    pub(super) fn delay(&mut self, filter: fn(&Event) -> bool) {
        self.world.delayed = Some(Delayed { filter, events: Vec::new() });
    }

    /// Runs until an event has been delayed.
    pub(super) fn wait_for_delayed(&mut self, what: &str) {
        self.wait_for(what, |world| world.delayed.as_ref().is_some_and(|it| !it.events.is_empty()));
    }

    /// Delivers the delayed events.
    pub(super) fn release(&mut self) {
        for event in self.world.delayed.take().into_iter().flat_map(|delayed| delayed.events) {
            self.world.after(Duration::ZERO, event);
        }
    }

    /// Drops the delayed events.
    pub(super) fn discard(&mut self) {
        self.world.delayed = None;
    }

    /// Blocks all traffic between two machines.
    pub(super) fn partition(&mut self, one: NodeAddr, other: NodeAddr) {
        self.world.note(format!("{one:?} is partitioned from {other:?}"));
        self.world.net.cut(one, other);
        self.world.net.cut(other, one);
    }

    /// Returns the numbers of all masters.
    pub(super) fn masters(&self) -> RangeInclusive<u64> {
        1..=self.world.shape.masters()
    }

    /// Waits for a leader and returns it.
    pub(super) fn leader(&mut self) -> u64 {
        self.wait_for("a leader", |world| world.leader().is_some());
        self.world.leader().unwrap_or(1)
    }

    /// Returns the two masters that follow `leader` in the order of their numbers.
    pub(super) fn others(&self, leader: u64) -> [u64; 2] {
        [0, 1].map(|step| 1 + (leader + step) % self.world.shape.masters())
    }

    /// Transfers the leadership to another master.
    pub(super) fn transfer_leadership(&mut self) {
        let leader = self.leader();
        let [next, _] = self.others(leader);
        self.world.admin(&pb::TransferLeaderRequest { master: next.to_string(), dry_run: false });
        self.wait_for("the leadership transfer", |world| world.leader() == Some(next));
    }

    /// Has every master write its rows to its store, and purge its log.
    pub(super) fn flush_stores(&mut self) {
        // The followers learn of the last commit with the next heartbeat.
        self.sleep(100);
        self.world.advance(self.world.time + 3 * self.world.stretched.rtt_max, |_| false);
        self.masters().for_each(|id| self.world.with_core(id, |core, now| core.flush(now.mono)));
        self.sleep(100);
    }

    /// Cuts the power of these masters. Everything unsynced is lost.
    pub(super) fn power_off_masters(&mut self, ids: impl IntoIterator<Item = u64>) {
        for id in ids {
            self.world.note(format!("master {id} loses power"));
            if let Some(master) = self.world.masters.get_mut(&id) {
                master.lose_power();
            }
        }
    }

    /// Starts these masters.
    pub(super) fn start_masters(&mut self, ids: impl IntoIterator<Item = u64>) {
        ids.into_iter().for_each(|id| self.world.start_master(id));
    }

    /// Cuts the power of all chunkservers, which lose everything unsynced, and restarts them.
    pub(super) fn power_cycle_servers(&mut self) {
        for index in 0..self.world.shape.servers() {
            self.world.stop_server(index, Crash::PowerCut { survive: 0 });
            self.world.start_server(index);
        }
        // The oracle excuses a close that begins at the instant of a power cut.
        self.sleep(1);
    }

    /// Kills a chunkserver, which loses nothing.
    pub(super) fn kill_server(&mut self, index: u32) {
        self.world.stop_server(index, Crash::Kill);
    }

    /// Restarts a chunkserver with an empty disk.
    pub(super) fn replace_disk(&mut self, index: u32) {
        self.kill_server(index);
        if let Some(server) = self.world.servers.get_mut(&index) {
            server.lose_disks(false);
        }
        self.world.update_oracles(|oracle, _| oracle.copies_may_be_missing = true);
        self.world.start_server(index);
    }

    /// Corrupts the data or the sidecar of a chunkserver's only copy once it is clean, and restarts the server.
    pub(super) fn corrupt(&mut self, index: u32, in_data: bool) {
        self.wait_until_clean();
        if !self.world.flip_bit(index, in_data) {
            self.world.report_violation(format!("scenario: server {index} has no copy to corrupt"));
        }
        self.kill_server(index);
        self.world.update_oracles(|oracle, _| oracle.damaged = Some(server::address(index)));
        self.world.start_server(index);
    }

    /// Waits until the chunkservers have synced their idle copies and marked them clean.
    pub(super) fn wait_until_clean(&mut self) {
        self.sleep(1200);
    }

    /// Waits until the row of the only chunk satisfies a condition.
    pub(super) fn wait_for_chunk(&mut self, what: &str, condition: impl Fn(&World, &ChunkRow) -> bool) {
        self.wait_for(what, |world| only_chunk(world).is_some_and(|row| condition(world, &row)));
    }

    /// Returns the first server in the row of the only chunk.
    pub(super) fn holder(&self) -> u32 {
        let holders = only_chunk(self.world).map(|row| holders(self.world, &row)).unwrap_or_default();
        holders.first().copied().unwrap_or(0)
    }

    /// Ends all faults, waits for the clients, and checks the final state.
    pub(super) fn finish(&mut self) {
        if self.world.has_violation() {
            return;
        }
        self.release();
        self.world.stop_faults();
        for client in self.world.scripts.keys().copied().collect::<Vec<_>>() {
            self.join(client);
        }
        self.world.check_final_state();
    }
}

/// Returns the row of the cluster's chunk, if there is exactly one.
fn only_chunk(world: &World) -> Option<ChunkRow> {
    let mut rows = world.state_of(CellId::ROOT)?.chunk_table().chunks(ChunkId::from_raw(0), 2);
    rows.pop().filter(|_| rows.is_empty()).map(|(_, row)| row)
}

/// Returns the servers that a row lists as having full copies.
pub(super) fn holders(world: &World, row: &ChunkRow) -> Vec<u32> {
    let servers = world.state_of(CellId::ROOT).map(MetaState::servers).unwrap_or_default();
    let index = |id: &_| server::index_of(&servers.iter().find(|server| server.server == *id)?.address);
    row.layout.copies().unwrap_or_default().iter().filter_map(index).collect()
}
