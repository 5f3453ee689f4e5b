//! Injects long outages and long client pauses, which must not cost any data.

use std::time::Duration;

use super::{CountedEvent, Event, World};
use crate::net::NodeAddr;

impl World {
    /// Starts one outage and schedules the next for after its end. A run has outages of servers, of clients, or of both
    /// in turn.
    pub(super) fn outage(&mut self) {
        let clients = match self.seed % 3 {
            0 => false,
            1 => true,
            _ => self.rng.chance(500),
        };
        // Repair revokes the leases of a lapsed session, so only a run with both kinds may report a loss.
        self.update_oracles(|oracle, _| oracle.losses_are_faults = self.seed % 3 < 2);
        let span = if clients { self.pause_client() } else { self.stop_servers() };
        let calm = self.rng.ms(1000, 5000);
        self.after(span + calm, Event::Fault);
    }

    fn pause_client(&mut self) -> Duration {
        let client = NodeAddr::Client(self.rng.below(self.shape.clients() as u64));
        let span = self.rng.ms(3000, 40_000);
        self.counter.counts.add(CountedEvent::LongPause, 1);
        if self.rng.chance(500) {
            self.freeze(client, span);
            return span;
        }
        for master in 1..=self.shape.masters() {
            self.net.cut(client, NodeAddr::Master(master));
            self.net.cut(NodeAddr::Master(master), client);
        }
        self.note(format!("{client:?} is cut off from the masters for {span:?}"));
        self.after(span, Event::Heal);
        span
    }

    fn stop_servers(&mut self) -> Duration {
        let span = self.rng.ms(65_000, 100_000);
        self.counter.counts.add(CountedEvent::LongOutage, 1);
        let chunkservers = (0..self.shape.servers()).map(NodeAddr::Server);
        chunkservers.clone().for_each(|addr| self.touch(addr));
        match self.rng.below(3) {
            0 => (1..=self.shape.masters()).for_each(|id| self.freeze(NodeAddr::Master(id), span)),
            1 => chunkservers.for_each(|addr| self.freeze(addr, span)),
            _ => (0..self.shape.servers()).for_each(|index| self.shut_down_server_for(index, span)),
        }
        span
    }
}
