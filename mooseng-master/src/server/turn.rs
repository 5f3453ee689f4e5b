//! One turn of the event loop.
//!
//! Other masters and the log's completions come first. Every other kind of work has a time slice, and what does not fit
//! waits for a later turn, so that the next heartbeat is never far away.

use std::io;
use std::time::Duration;

use mio::Events;
use mooseng_meta::StoreCache as _;
use mooseng_types::{RTT_MAX, Tuning};

use super::link::LocalState;
use super::ready::Lane;
use super::{EVENTS_MAX, LISTENER, Server, WAKER};
use crate::core::{MasterCore, Now};

/// The polls per turn. They fetch an event for every connection, so that no master's event waits behind those of
/// clients.
const POLLS_MAX: usize = 64;
/// How long one turn does background work. A request waits this long in each of its turns.
const SPARE_SLICE: Duration = Duration::from_millis(1);
/// The interval for checking the cache size setting.
const CACHE_CHECK_EVERY: Duration = Duration::from_secs(1);

impl Server {
    pub(super) fn turn(&mut self, events: &mut Events) -> io::Result<()> {
        self.follow_policy();
        let begun = self.wait(events)?;
        self.load.begin_turn();
        self.serve_lane(Lane::Masters);
        let now = self.now();
        self.take_inbox(now)?;
        self.follow_peers(now);
        self.heartbeats.publish(now.mono, self.core.groups());
        self.as_other_work(|server| server.serve_lane(Lane::Servers));
        self.tick_if_due();
        if !self.holds_clients() {
            self.serve_lane(Lane::Sessions);
            self.serve_clients();
            self.as_other_work(Self::serve_facade);
        }
        self.as_other_work(|server| {
            server.serve_handshakes();
            server.do_spare_work();
        });
        self.end_turn()?;
        let ended = self.clock.monotonic();
        let took = ended.saturating_sub(begun);
        let heartbeat = self.core.node().timers().heartbeat;
        self.monitor.record_turn(took);
        // A turn this long may have outlasted the leader lease. `holds_clients` allows two heartbeats to renew it.
        if took > heartbeat {
            self.renewing_until = ended + 2 * heartbeat;
        }
        Ok(())
    }

    /// Runs work that is not for clients, and tells the client queue how long it took. A client gets as much time in
    /// the next turn; otherwise short turns would give such work most of the leader's time.
    fn as_other_work(&mut self, work: impl FnOnce(&mut Self)) {
        let begun = self.clock.monotonic();
        work(self);
        let took = self.clock.monotonic().saturating_sub(begun);
        self.connections.client_queue().count_other_work(took);
    }

    /// Takes steps of the leader's background work, at least one, until its slice is used.
    fn do_spare_work(&mut self) {
        let mut now = self.now();
        let until = now.mono + SPARE_SLICE;
        while now.mono < until && !self.core.has_unapplied() && self.core.has_spare_work(now.mono) {
            self.core.catch_up(now);
            now = self.now();
        }
    }

    pub(super) fn end_turn(&mut self) -> io::Result<()> {
        let now = self.now();
        self.core.end_timed_turn(now, &|| self.clock.monotonic());
        self.backlogs.perform(&mut self.core, now.mono);
        self.perform()
    }

    /// Whether clients' requests stay unread: until a leader has applied what is committed, and briefly while it renews
    /// a lease that a long turn has outlasted. Reads would be refused meanwhile.
    fn holds_clients(&self) -> bool {
        let now = self.clock.monotonic();
        self.core.leads_with_unapplied() || (now < self.renewing_until && self.core.leads_without_lease(now))
    }

    /// Whether the previous turn has left work that can be done now.
    pub(super) fn has_work(&self) -> bool {
        let ready = self.connections.ready();
        let clients = ready.len(Lane::Sessions) + ready.len(Lane::Clients);
        let has_other_lanes = ready.total() > clients;
        has_other_lanes
            || self.listener.has_waiting()
            || self.core.has_unapplied()
            || self.core.has_woken_standby(self.clock.monotonic())
            || self.core.has_spare_work(self.clock.monotonic())
            || ((clients > 0 || self.facade.has_waiting) && !self.holds_clients())
    }

    /// Waits for events or the next timer, and queues the readable connections. Returns when the wait ended.
    fn wait(&mut self, events: &mut Events) -> io::Result<Duration> {
        let next_tick = self.last_tick + MasterCore::next_tick();
        let due = self.core.deferred_until().map_or(next_tick, |held| held.min(next_tick));
        let timeout =
            if self.has_work() { Duration::ZERO } else { due.saturating_sub(self.clock.monotonic()) };
        let woken = self.poll_once(events, timeout)?;
        // A poll that fills the buffer may have left events behind, so it is repeated without waiting.
        for _ in 1..POLLS_MAX {
            if events.iter().count() < EVENTS_MAX {
                break;
            }
            self.poll_once(events, Duration::ZERO)?;
        }
        Ok(woken)
    }

    fn poll_once(&mut self, events: &mut Events, timeout: Duration) -> io::Result<Duration> {
        match self.poll.poll(events, Some(timeout)) {
            Err(error) if error.kind() != io::ErrorKind::Interrupted => return Err(error),
            _ => {}
        }
        let woken = self.clock.monotonic();
        let mut peers = self.heartbeats.peers();
        for event in events.iter() {
            match event.token() {
                LISTENER => self.listener.wake(),
                WAKER => {}
                token if peers.owns(token) => {
                    let own = || LocalState { epoch: self.core.epoch(), last: self.core.last_indexes() };
                    peers.event(event, self.poll.registry(), own);
                }
                token => {
                    if event.is_readable() {
                        self.connections.enqueue(token);
                    }
                    if (event.is_writable() || event.is_read_closed())
                        && let Some(connection) = self.connections.get(token)
                    {
                        connection.event(event);
                    }
                }
            }
        }
        Ok(woken)
    }

    /// Dials the other masters, and tells the core of new and lost links.
    fn follow_peers(&mut self, now: Now) {
        let rtt = self.peer_rtt();
        let mut peers = self.heartbeats.peers();
        let hellos = peers.take_hellos();
        let answered = peers.probe(&self.core.groups().root().probes(), self.poll.registry());
        peers.set_rtt(rtt);
        let lost = peers.turn(now.mono, self.poll.registry());
        drop(peers);
        for (peer, address) in &answered {
            self.core.probe_answered(*peer, address);
        }
        for hello in &hellos {
            self.core.hello_received(hello);
        }
        for peer in lost {
            self.core.peer_lost(now, peer);
        }
    }

    fn tick_if_due(&mut self) {
        let now = self.now();
        if now.mono.saturating_sub(self.last_tick) < MasterCore::next_tick() {
            return;
        }
        self.last_tick = now.mono;
        let overdue = self.connections.take_overdue(now.mono);
        let idle = self.connections.take_idle(now.mono);
        for token in overdue.into_iter().chain(idle) {
            self.close(token);
        }
        self.listener.retry();
        self.report_storage();
        self.exchange_paths(now);
        self.core.tick(now);
        self.tend_backup_views(now);
        self.check_each_second(now.mono);
        self.monitor.tick(&mut self.core, now);
    }

    /// Returns the round-trip time that connections to other masters allow for. A master that joins from another region
    /// does not know the cluster's yet.
    fn peer_rtt(&self) -> Duration {
        let root = self.core.groups().root();
        let is_joining = root.members().members.is_empty() && !root.config().region.is_empty();
        if is_joining { RTT_MAX } else { root.rtt_max() }
    }

    /// Resizes the cache to the cluster setting, if there is one, renews the master's certificate, and runs the backups.
    fn check_each_second(&mut self, now: Duration) {
        if now.saturating_sub(self.cache_checked) < CACHE_CHECK_EVERY {
            return;
        }
        self.cache_checked = now;
        self.security.renew(&mut self.core);
        self.remembered.follow(self.core.groups().root());
        self.schedule_backups(self.now());
        // The setting is 0 if the cluster has none. The cache then has the size from this master's configuration.
        let wanted = self.core.groups().root().state().tuning(Tuning::DEFAULT).cache_bytes;
        self.cache.resize((wanted > 0).then_some(wanted));
    }
}
