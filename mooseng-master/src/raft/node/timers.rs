//! The timers of a node, which may change while it runs.

use std::time::Duration;

use super::{Node, NodeConfig};

/// The timers of a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Timers {
    /// Time between a leader's heartbeats.
    pub heartbeat: Duration,
    /// The shortest election timeout; the longest is twice that. It also limits a leadership transfer.
    pub election: Duration,
    /// The delay between the campaigns of successive voters after the leader is lost.
    pub stagger: Duration,
    /// The interval for repeating a round of campaigns that elected no leader.
    pub round: Duration,
    /// Bytes of commands kept for members that lag behind.
    pub keep_bytes: usize,
    /// Whether members are far apart. Followers then learn of each commit at once, and may lack the entries in flight
    /// and still count as caught up.
    pub is_distant: bool,
}

impl Timers {
    /// Returns the timers of masters on one local network.
    #[must_use]
    pub fn local(heartbeat: Duration, election: Duration, keep_bytes: usize) -> Self {
        let stagger = Duration::from_millis(20);
        let round = Duration::from_millis(80);
        Self { heartbeat, election, stagger, round, keep_bytes, is_distant: false }
    }

    /// Returns how long a voter grants no vote after contact with its leader.
    #[must_use]
    pub fn promise(&self) -> Duration {
        self.election * 3 / 5
    }
}

/// Slows the library's clock, whose timeouts are a fixed number of ticks, to the current election timeout.
#[derive(Debug)]
pub(super) struct TickRate {
    /// The election timeout with which the library was configured.
    pub(super) configured: Duration,
    credit: Duration,
}

impl TickRate {
    pub(super) fn new(config: &NodeConfig) -> Self {
        Self { configured: config.election, credit: Duration::ZERO }
    }

    /// Counts one tick of the node. Returns whether the library ticks too, which it does at most once for each. It
    /// ticks for the fraction `configured / election` of all ticks.
    pub(super) fn tick(&mut self, election: Duration) -> bool {
        self.credit += self.configured;
        let rest = self.credit.checked_sub(election);
        self.credit = rest.map_or(self.credit, |rest| rest.min(election));
        rest.is_some()
    }
}

impl Node {
    /// Returns the current timers.
    #[must_use]
    pub fn timers(&self) -> Timers {
        self.timers
    }

    /// Changes the timers. This is safe at any time and in any order of masters: a voter keeps the promises that it has
    /// made, and a leader's lease is never longer than the promises of the voters that confirmed it.
    pub fn set_timers(&mut self, timers: Timers) {
        if timers != self.timers {
            self.lease.set_length(timers.promise());
            self.raw.mut_store().keep_bytes = timers.keep_bytes;
            self.raw.skip_bcast_commit(!timers.is_distant);
            self.timers = timers;
        }
    }

    /// Extends the *silence* of a restarted voter: the time in which it grants no vote, because it may have promised
    /// that to a leader before the restart. That promise may be longer than its initial timers imply. Must be called
    /// before the first tick.
    pub fn extend_silence(&mut self, promise: Duration) {
        if self.silent_until > self.last_tick {
            self.silent_until = self.silent_until.max(self.last_tick + promise);
        }
    }
}

/// Whether a member's last message arrived within the election timeout before `last_tick`.
pub(super) fn is_recent(last_contact: Option<&Duration>, last_tick: Duration, timers: &Timers) -> bool {
    last_contact.is_some_and(|last_contact| last_tick < *last_contact + timers.election)
}
