//! When a node sends a master its addresses and problems, and asks for the others' addresses. Pure.

use std::time::Duration;

use super::names::Resolver;
use super::table::PathTable;
use crate::schema::{ExchangePathsReply, ExchangePathsRequest};

/// The interval of a server, and of a client with problems.
const INTERVAL: Duration = Duration::from_secs(2);
/// The interval of a client without problems.
const QUIET_INTERVAL: Duration = Duration::from_secs(10);

/// The exchange with one master, on one connection.
#[derive(Debug, Default)]
pub struct Exchange {
    /// The version of the master's list of servers in its last reply; 0 before the first.
    known_version: u64,
    /// When to look for something to report.
    check_due: Duration,
    /// When to send a request in any case.
    request_due: Duration,
    /// Whether the master holds problems that this node must withdraw.
    has_reported: bool,
    awaits_reply: bool,
}

impl Exchange {
    /// Returns the request that is due. [`Exchange::receive`] must follow.
    pub fn request(
        &mut self,
        table: &PathTable,
        resolver: &mut dyn Resolver,
        now: Duration,
    ) -> Option<ExchangePathsRequest> {
        let is_server = table.own.is_some();
        // A client that has only ever called its own machine needs no addresses and has no paths to report.
        let takes_part = is_server || table.uses_network;
        if self.awaits_reply || now < self.check_due || !takes_part {
            return None;
        }
        self.check_due = now + INTERVAL;
        let problems = table.problems(resolver, now);
        // A client with no problem to report or to withdraw sends only every `QUIET_INTERVAL`.
        let is_quiet = !is_server && problems.is_empty() && !self.has_reported;
        if is_quiet && now < self.request_due {
            return None;
        }
        self.request_due = now + QUIET_INTERVAL;
        self.has_reported = !problems.is_empty();
        self.awaits_reply = true;
        let mut own = table.own.clone();
        if let Some(own) = &mut own {
            // Other nodes use `seen_at` while they cannot look up the name in this server's first address.
            let sockets = resolver.known(&own.first, Duration::MAX, now).sockets;
            let found = sockets.iter().find(|socket| !socket.ip().is_loopback());
            own.seen_at = found.map(ToString::to_string).unwrap_or_default();
        }
        Some(ExchangePathsRequest { own, problems, known_version: self.known_version })
    }

    /// Takes the reply; `None` if the request has failed.
    pub fn receive(&mut self, table: &mut PathTable, reply: Option<ExchangePathsReply>, now: Duration) {
        self.awaits_reply = false;
        if let Some(reply) = reply {
            self.known_version = reply.version;
            table.learn(reply.servers, now);
        }
    }
}
