//! Fault injection: machines lose power or are killed, singly or all at once; the network loses, duplicates, delays and
//! partitions; disks stop mid-operation, fill up or slow down; clients die.

use std::time::Duration;

use mooseng_types::CellId;

use super::{CountedEvent, Event, Shape, World};
use crate::disk::FusedDisk;
use crate::invariants;
use crate::master::Started;
use crate::net::NodeAddr;
use crate::server;

/// How a chunkserver's process ends. At most `survive` per thousand unsynced sectors remain.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Crash {
    /// The machine keeps running and loses nothing.
    Kill,
    /// The process is killed, and its disk fails a write-back unnoticed.
    FailedWriteBack { survive: u64 },
    /// The machine loses power.
    PowerCut { survive: u64 },
}

impl World {
    /// Injects a random fault and schedules the next.
    pub(super) fn fault(&mut self) {
        if self.time >= self.faults_until {
            return;
        }
        if self.shape == Shape::Outages {
            return self.outage();
        }
        if self.shape.geography().is_some() {
            return self.region_fault();
        }
        let next = self.shape.until_next_fault(&mut self.rng);
        self.after(next, Event::Fault);
        if self.shape.loses_servers() && self.rng.chance(200) {
            return self.lose_server();
        }
        let power = self.rng.chance(600);
        let master = 1 + self.rng.below(self.shape.masters());
        let index = u32::try_from(self.rng.below(self.shape.servers().into())).unwrap_or(0);
        if self.shape == Shape::Pairs && self.rng.chance(250) {
            let down = self.rng.ms(1000, 3000);
            self.crash_server_for(index, power, down);
            return self.crash_server_for((index + 1) % self.shape.servers(), power, down);
        }
        match self.rng.below(41) {
            0..=2 => self.crash_master(master, power),
            3 => (1..=self.shape.masters()).for_each(|id| self.crash_master(id, power)),
            4..=5 => self.crash_server(index, power),
            6 => (0..self.shape.servers()).for_each(|index| self.crash_server(index, power)),
            7 => {
                (1..=self.shape.masters()).for_each(|id| self.crash_master(id, true));
                (0..self.shape.servers()).for_each(|index| self.crash_server(index, true));
            }
            8..=9 => self.partition_masters(),
            10 => self.isolate_leader(),
            11 => self.degrade_network(),
            12..=13 => self.arm_fuse(),
            14 => self.kill_client(),
            15 => self.break_connection(master),
            16 => self.fill_disk(NodeAddr::Server(index)),
            17 => self.partition_servers(index),
            18 => {
                self.slowest_disk = self.rng.ms(5, 120);
                self.note(format!("disks take up to {:?}", self.slowest_disk));
                self.heal_later();
            }
            19..=20 => self.freeze_random_node(master, index),
            21 => self.jump_clock(master),
            22 => self.fill_disk(NodeAddr::Master(master)),
            23 => self.stall_disk(master),
            24 => self.lose_leader(),
            25 => self.isolate_leader_in_steps(),
            26..=27 => self.wipe_master(master),
            28..=29 => self.replace_master(master),
            30..=31 => self.transfer_leader(master),
            32..=33 => self.partition_minority(),
            36 => self.restart_servers_in_turn(),
            37 => self.busy_server(index),
            38 => self.advance_server_clock(index),
            39 => self.freeze_past_session(),
            34..=35 | 40 => self.cut_power_with_unsynced_data(60),
            _ => self.with_core(master, |core, now| core.flush(now.mono)),
        }
    }

    pub(super) fn crash_master(&mut self, id: u64, power: bool) {
        let Some(master) = self.masters.get_mut(&id) else { return };
        if !master.stop() {
            return;
        }
        if power {
            let survive = [0, 300, 900, 1000][usize::try_from(master.rng.below(4)).unwrap_or(0)];
            let mut rng = master.rng.fork();
            master.disk.power_cut(&mut rng, survive);
        }
        self.thaw(NodeAddr::Master(id), None);
        self.note(format!("master {id} {}", if power { "loses power" } else { "is killed" }));
        let down = self.rng.ms(20, 1200);
        self.after(down, Event::StartMaster { master: id });
        for peer in (1..=self.shape.masters()).filter(|peer| *peer != id) {
            if !power && self.rng.chance(700) {
                let delay = self.rng.ms(0, 5);
                self.after(delay, Event::PeerLost { master: peer, peer: id });
            }
            if !power {
                self.hang_up_on_peer(id, peer);
            }
        }
    }

    pub(super) fn start_master(&mut self, id: u64) {
        if self.is_in_lost_region(NodeAddr::Master(id)) {
            return;
        }
        let arm = self.time < self.faults_until && self.rng.chance(100);
        let operations = self.rng.below(8);
        let levels = self.release(NodeAddr::Master(id));
        let Some(master) = self.masters.get_mut(&id) else { return };
        if master.running.is_some() {
            return;
        }
        if arm {
            master.disk.arm(operations);
        }
        match master.start(self.time, levels) {
            Ok(Started::Running) => {
                let incarnation = master.incarnation;
                self.invariants.values_mut().for_each(|invariants| invariants.applied.restarted(id));
                self.note(format!("master {id} starts"));
                self.with_core(id, |_, _| {});
                self.after(Duration::ZERO, Event::Tick { master: id, incarnation });
            }
            Ok(Started::PowerLost) => {
                let mut rng = master.rng.fork();
                master.disk.power_cut(&mut rng, 500);
                self.note(format!("master {id} loses power while it starts"));
                self.after(Duration::from_millis(50), Event::StartMaster { master: id });
            }
            Ok(Started::NoSpace) => {
                self.note(format!("master {id} cannot start: no free space"));
                self.after(Duration::from_millis(100), Event::StartMaster { master: id });
            }
            Ok(Started::TooOld) => {
                self.counter.counts.add(CountedEvent::Refusal, 1);
                self.note(format!("master {id} cannot start: unsupported format version"));
            }
            Err(problem) => self.report_violation(format!("acked_is_durable: {problem}")),
        }
    }

    pub(super) fn crash_server(&mut self, index: u32, power: bool) {
        let down = |world: &mut Self| world.rng.ms(20, 1500);
        self.crash_server_until(index, power, down);
    }

    /// Crashes a server and restarts it after `down`.
    pub(super) fn crash_server_for(&mut self, index: u32, power: bool, down: Duration) {
        self.crash_server_until(index, power, |_| down);
    }

    fn crash_server_until(&mut self, index: u32, power: bool, down: impl FnOnce(&mut Self) -> Duration) {
        let Some(server) = self.servers.get_mut(&index) else { return };
        let survive = server.rng.pick(&[0, 300, 900, 1000]).copied().unwrap_or(0);
        let crash = match power {
            true => Crash::PowerCut { survive },
            false if server.rng.chance(100) => Crash::FailedWriteBack { survive },
            false => Crash::Kill,
        };
        if self.stop_server(index, crash) {
            let down = down(self);
            self.after(down, Event::StartServer { index });
        }
    }

    /// Ends a server's process without scheduling a restart. Returns whether it was running.
    pub(super) fn stop_server(&mut self, index: u32, crash: Crash) -> bool {
        let Some(server) = self.servers.get_mut(&index) else { return false };
        if !server.stop(crash == Crash::Kill) {
            return false;
        }
        match crash {
            Crash::Kill => {}
            Crash::PowerCut { survive } => server.disk.power_cut(&mut server.rng, survive),
            Crash::FailedWriteBack { survive } => server.disk.fail_writebacks(&mut server.rng, survive),
        }
        server.disk.disarm();
        std::mem::take(&mut server.links).into_iter().for_each(|task| self.end_task(task));
        self.touch(NodeAddr::Server(index));
        self.update_oracles(|oracle, time| {
            if crash != Crash::Kill {
                oracle.power_was_lost(time);
            }
            oracle.corruption_may_pass |= oracle.damaged.as_ref() == Some(&server::address(index));
        });
        self.thaw(NodeAddr::Server(index), None);
        self.note(format!("server {index} stops: {crash:?}"));
        if self.shape.is_encoded() {
            self.check_contents(invariants::no_write_hole);
        }
        true
    }

    pub(super) fn start_server(&mut self, index: u32) {
        if self.is_in_lost_region(NodeAddr::Server(index)) {
            return;
        }
        let arm = self.time < self.faults_until && self.rng.chance(150);
        let operations = self.rng.below(20);
        let Some(server) = self.servers.get_mut(&index) else { return };
        if server.engine.is_some() {
            return;
        }
        if arm {
            server.disk.arm(operations);
        }
        match server.start() {
            Ok(true) => {
                server.disk.disarm();
                server.losses().into_iter().for_each(|loss| self.report_violation(loss));
                self.note(format!("server {index} starts"));
                self.start_links(index);
            }
            Ok(false) => {
                let mut rng = server.rng.fork();
                server.disk.power_cut(&mut rng, 500);
                self.update_oracles(|oracle, time| oracle.power_was_lost(time));
                self.note(format!("server {index} loses power while it starts"));
                self.after(Duration::from_millis(50), Event::StartServer { index });
            }
            // An empty disk must be marked first, which needs space.
            Err(_) if server.disk.is_full() => {
                self.note(format!("server {index} cannot start: no free space"));
                self.after(Duration::from_millis(100), Event::StartServer { index });
            }
            Err(problem) => self.report_violation(format!("heals: {problem}")),
        }
    }

    pub(super) fn end_task(&mut self, task: u64) {
        let Some(slot) = self.tasks.remove(&task) else { return };
        for master in 1..=self.shape.masters() {
            self.hang_up(task, slot.addr, master);
        }
    }

    fn arm_fuse(&mut self) {
        let operations = self.rng.below(30);
        let disk = if self.rng.chance(500) {
            let id = 1 + self.rng.below(self.shape.masters());
            self.masters.get(&id).map(|master| &master.disk)
        } else {
            let index = u32::try_from(self.rng.below(self.shape.servers().into())).unwrap_or(0);
            self.touch(NodeAddr::Server(index));
            self.servers.get(&index).map(|server| &server.disk)
        };
        if let Some(disk) = disk {
            disk.arm(operations);
        }
    }

    pub(super) fn kill_client(&mut self) {
        let number = self.rng.below(self.shape.clients() as u64);
        let back = self.rng.ms(10, 300);
        self.restart_client(number, back);
    }

    /// Kills a client, if it is alive, and starts a replacement.
    pub(super) fn restart_client(&mut self, client: u64, back: Duration) {
        let number = usize::try_from(client).unwrap_or(0);
        let Some(task) = self.clients.remove(&number) else { return };
        self.end_task(task);
        self.thaw(NodeAddr::Client(client), None);
        self.note(format!("client {number} dies"));
        self.after(back, Event::StartClient { number });
    }

    pub(super) fn disk(&self, addr: NodeAddr) -> Option<&FusedDisk> {
        match addr {
            NodeAddr::Master(id) => self.masters.get(&id).map(|master| &master.disk),
            NodeAddr::Server(index) => self.servers.get(&index).map(|server| &server.disk),
            NodeAddr::Client(_) => None,
        }
    }

    fn fill_disk(&mut self, addr: NodeAddr) {
        self.touch(addr);
        self.note(format!("the disk of {addr:?} is full"));
        self.after(Duration::ZERO, Event::DiskFull { addr, full: true });
        let until = self.rng.ms(50, 800);
        self.after(until, Event::DiskFull { addr, full: false });
    }

    /// Makes a master's next log writes slow but successful.
    fn stall_disk(&mut self, id: u64) {
        let span = self.rng.ms(200, 2000);
        let until = self.time + span;
        if let Some(master) = self.masters.get_mut(&id) {
            master.stalled_until = until;
            self.note(format!("the disk of master {id} stalls until {until:?}"));
        }
    }

    pub(super) fn freeze_random_node(&mut self, master: u64, index: u32) {
        let client = self.rng.below(self.shape.clients() as u64);
        let leader = self.leader().unwrap_or(master);
        let addr = match self.rng.below(10) {
            0..=2 => NodeAddr::Master(leader),
            3..=4 => NodeAddr::Master(master),
            5..=7 => NodeAddr::Client(client),
            _ => NodeAddr::Server(index),
        };
        // A server may be suspended for longer than a client's timeout.
        let longest = if matches!(addr, NodeAddr::Server(_)) { 5000 } else { 3000 };
        let span = self.rng.ms(50, longest);
        self.touch(addr);
        self.freeze(addr, span);
    }

    /// Suspends a client for longer than its session timeout, preferring one with data to lose.
    fn freeze_past_session(&mut self) {
        let any = self.rng.below(self.shape.clients() as u64);
        let idler = self.oracles.values().find_map(|oracle| oracle.borrow().idlers.first().copied());
        let client = idler.map_or(any, |number| number as u64);
        let span = self.rng.ms(2600, 4500);
        self.freeze(NodeAddr::Client(client), span);
    }

    /// Cuts power to all servers once they hold a client's unsynced data, if that happens soon.
    pub(super) fn cut_power_with_unsynced_data(&mut self, tries: u32) {
        if self.oracles.values().any(|oracle| !oracle.borrow().at_risk.is_empty()) {
            (0..self.shape.servers()).for_each(|index| self.crash_server(index, true));
        } else if let Some(tries) = tries.checked_sub(1)
            && self.time < self.faults_until
        {
            self.after(Duration::from_millis(50), Event::CutPower { tries });
        }
    }

    /// Records that a fault affected this machine, so that a client may exclude it.
    pub(super) fn touch(&self, addr: NodeAddr) {
        if let NodeAddr::Server(index) = addr {
            self.update_oracles(|oracle, _| {
                oracle.touched.insert(server::address(index));
            });
        }
    }

    /// Stops a server cleanly and restarts it.
    pub(super) fn restart_server(&mut self, index: u32) {
        if let Some(server) = self.servers.get(&index) {
            server.close(self.time);
        }
        self.crash_server(index, false);
    }

    /// Stops a server cleanly for `down`.
    pub(super) fn shut_down_server_for(&mut self, index: u32, down: Duration) {
        if let Some(server) = self.servers.get(&index) {
            server.close(self.time);
        }
        self.crash_server_for(index, false, down);
    }

    /// Restarts the servers one at a time, as in a rolling upgrade.
    fn restart_servers_in_turn(&mut self) {
        let mut at = self.time;
        for index in 0..self.shape.servers() {
            self.at(at, Event::RestartServer { index });
            at += self.rng.ms(300, 900);
        }
    }

    /// Makes a server reject requests as busy for a while.
    fn busy_server(&mut self, index: u32) {
        let span = self.rng.ms(100, 2500);
        let until = self.time + span;
        if let Some(server) = self.servers.get_mut(&index) {
            server.busy_until = until;
            self.touch(NodeAddr::Server(index));
            self.note(format!("server {index} is busy until {until:.3?}"));
        }
    }

    /// Sets a server's clock so far ahead, for a while, that every token appears expired.
    fn advance_server_clock(&mut self, index: u32) {
        const MS: i64 = 26 * 3600 * 1000;
        if let Some(server) = self.servers.get_mut(&index).filter(|server| !server.clock.borrow().is_set()) {
            server.clock.borrow_mut().jump(MS);
            self.touch(NodeAddr::Server(index));
            self.note(format!("the clock of server {index} is a day ahead"));
            let back = self.rng.ms(100, 2500);
            self.after(back, Event::ResetClock { index });
        }
    }

    /// Whether every chunk on a server also exists on another. Returns `false` without a leader, since logged entries
    /// may not be applied anywhere yet.
    fn is_expendable(&self, index: u32) -> bool {
        let state = self.leader().and_then(|_| self.state_of(CellId::ROOT));
        state.is_some_and(|state| {
            let on_disk = self.copies_on_disk();
            let row = state.servers().into_iter().find(|row| row.address == server::address(index));
            row.is_some_and(|row| invariants::is_expendable(state, &on_disk, row.server))
        })
    }

    /// Takes a server down for longer than the repair delay, or brings it back with its disk lost.
    fn lose_server(&mut self) {
        let index = u32::try_from(self.rng.below(self.shape.servers().into())).unwrap_or(0);
        let (wipe, down) = (self.rng.chance(500), self.rng.ms(500, 4000));
        if self.servers.get(&index).is_none_or(|server| server.engine.is_none()) {
            return;
        }
        // Wiping the only copy would be a legitimate data loss.
        let wipe = wipe && self.is_expendable(index);
        self.crash_server_for(index, wipe, down);
        let only_second = self.shape == Shape::Disks && self.rng.chance(400);
        if wipe && let Some(server) = self.servers.get_mut(&index) {
            server.lose_disks(only_second);
            self.counter.counts.add(CountedEvent::LostDisk, 1);
            self.update_oracles(|oracle, _| oracle.copies_may_be_missing = true);
            let lost = if only_second { "its second disk" } else { "all its disks" };
            self.note(format!("server {index} has lost {lost}"));
        }
    }

    /// Injects bit rot into idle copies on one server and restarts it. This happens late in a run, because only one of
    /// the two copies may be lost.
    pub(super) fn corrupt_copies(&mut self) {
        let index = u32::try_from(self.rng.below(self.shape.servers().into())).unwrap_or(0);
        let count = 1 + self.rng.below(3);
        if self.shape.loses_servers() && !self.is_expendable(index) {
            return;
        }
        let mut is_corrupt = false;
        for _ in 0..count {
            let in_data = self.rng.chance(500);
            is_corrupt |= self.flip_bit(index, in_data);
        }
        if is_corrupt {
            self.crash_server(index, false);
            self.update_oracles(|oracle, _| oracle.damaged = Some(server::address(index)));
        }
    }

    /// Corrupts the data or the sidecar of one of a server's clean copies. Returns whether it found one.
    pub(super) fn flip_bit(&mut self, index: u32, in_data: bool) -> bool {
        let Some(server) = self.servers.get_mut(&index) else { return false };
        let Some((replica, position)) = server.flip_bit(&mut self.rng, in_data) else { return false };
        server.corrupted.push(replica);
        self.note(format!("bit rot on server {index}: {position}"));
        true
    }

    /// Makes a master's wall clock jump.
    fn jump_clock(&mut self, id: u64) {
        let ms = i64::try_from(self.rng.below(600_000)).unwrap_or(0) - 300_000;
        self.step_clock(id, ms);
    }

    /// Sets a master's wall clock forward or back.
    pub(super) fn step_clock(&mut self, id: u64, ms: i64) {
        if let Some(master) = self.masters.get_mut(&id) {
            master.clock.jump(ms);
            self.note(format!("the wall clock of master {id} jumps by {ms} ms"));
        }
    }
}
