//! Network faults: one-way and two-way partitions, unreliable links, and connections that break while both ends are
//! alive.

use std::time::Duration;

use super::{DISK, Event, World};
use crate::bug::Bug;
use crate::net::NodeAddr;

impl World {
    /// Partitions the masters: one pair, one from all, two halves, or random links.
    pub(super) fn partition_masters(&mut self) {
        let count = self.shape.masters();
        let (a, b) = (1 + self.rng.below(count), 1 + self.rng.below(count));
        let both = self.rng.chance(600);
        let kind = self.rng.below(6);
        let mut half = |_: u64| self.rng.chance(500);
        let side: Vec<bool> = (0..=count).map(&mut half).collect();
        let of = |id: u64| usize::try_from(id).ok().and_then(|id| side.get(id).copied()).unwrap_or(false);
        let apart = |from: u64, to: u64| match kind {
            0..=1 => from == a && to == b,
            2..=3 => from == a,
            _ => of(from) && !of(to),
        };
        let pairs = |count: u64| (1..=count).flat_map(move |from| (1..=count).map(move |to| (from, to)));
        for (from, to) in pairs(count).filter(|(from, to)| from != to) {
            let is_random_cut = kind == 5 && self.rng.chance(300);
            if is_random_cut || (kind < 5 && (apart(from, to) || (both && apart(to, from)))) {
                self.net.cut(NodeAddr::Master(from), NodeAddr::Master(to));
            }
        }
        let what = match kind {
            0..=1 => format!("master {a} from {b}"),
            2..=3 => format!("master {a} from all"),
            4 => format!("masters, by halves {:?}", side.get(1..).unwrap_or_default()),
            _ => "random links between masters".to_owned(),
        };
        self.note(format!("cut off: {what}, both ways: {both}"));
        self.heal_later();
    }

    /// Restarts the largest minority of masters and partitions it from the rest, long enough for both sides to seek a
    /// leader.
    pub(super) fn partition_minority(&mut self) {
        let count = self.shape.masters();
        let first = self.rng.below(count);
        let few: Vec<u64> = (0..count / 2).map(|step| 1 + (first + step) % count).collect();
        for id in &few {
            self.crash_master(*id, false);
            let back = self.rng.ms(1, 60);
            self.after(back, Event::StartMaster { master: *id });
            for other in (1..=count).filter(|other| !few.contains(other)) {
                self.net.cut(NodeAddr::Master(*id), NodeAddr::Master(other));
                self.net.cut(NodeAddr::Master(other), NodeAddr::Master(*id));
            }
        }
        self.note(format!("masters {few:?} restart and are partitioned from the others"));
        let span = self.rng.ms(800, 2000);
        self.partitioned_until = self.time + span;
        self.after(span, Event::Heal);
    }

    /// Heals the network, unless the partition must last longer.
    pub(super) fn heal(&mut self) {
        if self.time < self.partitioned_until {
            return self.at(self.partitioned_until, Event::Heal);
        }
        self.net.heal();
        self.slowest_disk = DISK;
    }

    pub(super) fn leader(&self) -> Option<u64> {
        (1..=self.shape.masters()).find(|id| self.leads(*id))
    }

    fn leads(&self, id: u64) -> bool {
        let running = self.masters.get(&id).and_then(|master| master.running.as_ref());
        running.is_some_and(|running| running.core.leads())
    }

    /// For an injected bug: slows the clock of a leader that is being isolated.
    pub(super) fn inject_slow_clock(&mut self, leader: u64) {
        if self.bug == Some(Bug::SlowClock)
            && let Some(master) = self.masters.get_mut(&leader)
        {
            master.clock.slow_down(self.time);
        }
    }

    /// Isolates the leader from the other masters but not from clients. A follower may crash and restart immediately,
    /// and the others may notice the lost connection.
    pub(super) fn isolate_leader(&mut self) {
        let Some(leader) = self.leader() else { return };
        let count = self.shape.masters();
        self.inject_slow_clock(leader);
        for other in (1..=count).filter(|other| *other != leader) {
            self.net.cut(NodeAddr::Master(leader), NodeAddr::Master(other));
            self.net.cut(NodeAddr::Master(other), NodeAddr::Master(leader));
        }
        self.note(format!("leader {leader} is partitioned from the other masters"));
        if self.rng.chance(500) {
            let other = 1 + leader % count;
            self.crash_master(other, true);
            if self.rng.chance(500) {
                let soon = self.rng.ms(1, 60);
                self.after(soon, Event::StartMaster { master: other });
            }
        }
        if self.rng.chance(300) {
            let last = if leader == 1 { count } else { leader - 1 };
            let delay = self.rng.ms(0, 200);
            self.after(delay, Event::PeerLost { master: last, peer: leader });
        }
        self.heal_later();
    }

    /// Isolates the leader in steps, first from the followers that its lease does not need. Once their lease promises
    /// expire, a remaining follower crashes, restarts immediately and is partitioned too, so that only its refusal to
    /// vote protects the lease. Clients are suspended meanwhile; otherwise candidates would lack new entries and lose
    /// the election for that reason.
    pub(super) fn isolate_leader_in_steps(&mut self) {
        let Some(leader) = self.leader() else { return };
        for number in 0..self.shape.clients() {
            self.freeze(NodeAddr::Client(number as u64), Duration::from_millis(700));
        }
        self.note(format!("leader {leader} is isolated in steps"));
        self.after(Duration::from_millis(60), Event::IsolateStep { leader, last: false });
        let then = self.rng.ms(320, 400);
        self.after(then, Event::IsolateStep { leader, last: true });
        self.after(then + Duration::from_secs(1), Event::Heal);
    }

    /// Partitions the first or the last set of followers from the leader.
    pub(super) fn isolate_step(&mut self, leader: u64, last: bool) {
        if self.time >= self.faults_until {
            return;
        }
        let count = self.shape.masters();
        let others: Vec<_> = (1..count).map(|step| 1 + (leader - 1 + step) % count).collect();
        let (stay, go) = others.split_at(others.len() / 2);
        for other in if last { stay } else { go } {
            self.net.cut(NodeAddr::Master(leader), NodeAddr::Master(*other));
            self.net.cut(NodeAddr::Master(*other), NodeAddr::Master(leader));
        }
        if last && let Some(voter) = stay.first() {
            self.crash_master(*voter, true);
            let back = self.rng.ms(1, 30);
            self.after(back, Event::StartMaster { master: *voter });
            for master in go {
                self.after(
                    back + Duration::from_millis(5),
                    Event::PeerLost { master: *master, peer: leader },
                );
            }
        }
    }

    /// Breaks several of the leader's connections at about the same time. The leader may be dead, partitioned or
    /// healthy.
    pub(super) fn lose_leader(&mut self) {
        let Some(leader) = self.leader() else { return };
        let others: Vec<u64> = (1..=self.shape.masters()).filter(|other| *other != leader).collect();
        let fate = self.rng.below(3);
        match fate {
            0 => self.crash_master(leader, true),
            1 => {
                for other in &others {
                    self.net.cut(NodeAddr::Master(leader), NodeAddr::Master(*other));
                    self.net.cut(NodeAddr::Master(*other), NodeAddr::Master(leader));
                }
                self.heal_later();
            }
            _ => {}
        }
        let fate = ["dead", "cut off", "alive"][usize::try_from(fate).unwrap_or(0)];
        self.note(format!("the connections to master {leader} break; it is {fate}"));
        for master in others {
            if self.rng.chance(800) {
                let delay = self.rng.ms(0, 15);
                self.after(delay, Event::PeerLost { master, peer: leader });
            }
        }
    }

    pub(super) fn degrade_network(&mut self) {
        self.net.loss = self.rng.below(300);
        self.net.duplication = self.rng.below(300);
        self.net.delayed = self.rng.below(150);
        self.net.slowest = self.rng.ms(3, 150);
        (0..self.shape.servers()).for_each(|index| self.touch(NodeAddr::Server(index)));
        let (lost, duplicated, delayed) = (self.net.loss, self.net.duplication, self.net.delayed);
        self.note(format!(
            "unreliable network: {lost} lost, {duplicated} duplicated, {delayed} delayed per 1000"
        ));
        self.heal_later();
    }

    pub(super) fn partition_servers(&mut self, index: u32) {
        let client = NodeAddr::Client(self.rng.below(self.shape.clients() as u64));
        let (from, to) = match self.rng.below(4) {
            0 => (NodeAddr::Server(index), NodeAddr::Server(1 - index.min(1))),
            1 => (client, NodeAddr::Server(index)),
            2 => (NodeAddr::Server(index), client),
            _ => (NodeAddr::Server(index), NodeAddr::Master(1)),
        };
        self.net.cut(from, to);
        [from, to].into_iter().for_each(|addr| self.touch(addr));
        self.note(format!("{from:?} does not reach {to:?}"));
        self.heal_later();
    }

    pub(super) fn heal_later(&mut self) {
        let until = self.rng.ms(50, 1500);
        self.after(until, Event::Heal);
    }

    /// A connection between masters breaks at one end.
    pub(super) fn break_connection(&mut self, master: u64) {
        let peer = 1 + self.rng.below(self.shape.masters());
        self.after(Duration::ZERO, Event::PeerLost { master, peer });
    }
}
