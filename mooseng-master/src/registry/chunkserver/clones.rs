//! Tells a clone of a chunkserver from the same server after a restart or a change of address (docs/design/disks.md).
//!
//! A *clone* is a second process that runs with a server's identity. Any process that claims the identity while another
//! holds it is a *rival*.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::conn::ConnId;
use crate::registry::KnownServer;

/// The original must be heard this long after its rival's first attempt. Earlier messages may have been on their way.
const BOTH_RUN_FOR: Duration = Duration::from_secs(2);
/// How long health reports a refused clone.
const REPORTED_FOR: Duration = Duration::from_secs(3600);
/// The most rivals of one server. A further one replaces the oldest.
const RIVALS_MAX: usize = 8;

/// A process that registers under a server's identity.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Claim {
    pub(crate) address: String,
    /// `None` for a server of an earlier release.
    pub(crate) instance: Option<u64>,
}

/// What becomes of a claim.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Verdict {
    /// No other process has the identity.
    Granted,
    /// Another has, but may just have died.
    Undecided,
    /// Both run.
    Cloned,
}

#[derive(Debug)]
struct DuplicateServer {
    claim: Claim,
    conn: ConnId,
    since: Duration,
    refused_at: Option<Duration>,
}

/// The processes that have claimed one server's identity.
#[derive(Debug, Default)]
pub(in crate::registry) struct Claims {
    /// The instance of the process on the server's current connection, if it is known.
    instance: Option<u64>,
    rivals: Vec<DuplicateServer>,
}

impl Claims {
    pub(in crate::registry) fn forget_process(&mut self) {
        self.instance = None;
    }

    /// Whether a process that was not granted the identity uses this connection.
    pub(in crate::registry) fn is_rival(&self, conn: ConnId) -> bool {
        self.rivals.iter().any(|rival| rival.conn == conn)
    }
}

impl KnownServer {
    /// Judges a registration that has arrived over `conn`.
    pub(crate) fn judge(&mut self, claim: Claim, conn: ConnId, now: Duration) -> Verdict {
        let is_other = match (self.claims.instance, claim.instance) {
            (Some(running), Some(claiming)) => running != claiming,
            // Without both instances, only the address tells the processes apart.
            _ => self.address != claim.address,
        };
        let is_contested = is_other && self.is_up(now) && self.conn != Some(conn);
        let rivals = &mut self.claims.rivals;
        // The record of this process's earlier attempt is removed, and is added again below if it is still a rival.
        let earlier = rivals.extract_if(.., |rival| rival.claim == claim).last();
        if !is_contested {
            return Verdict::Granted;
        }
        let since = earlier.map_or(now, |rival| rival.since);
        // Only a message from the original well after the first attempt proves that both processes run.
        let refused_at = (self.heard >= Some(since + BOTH_RUN_FOR)).then_some(now);
        // The oldest rival makes room if the list is full.
        rivals.drain(..rivals.len().saturating_sub(RIVALS_MAX - 1));
        rivals.push(DuplicateServer { claim, conn, since, refused_at });
        if refused_at.is_some() { Verdict::Cloned } else { Verdict::Undecided }
    }

    /// Records which process uses the server's current connection.
    pub(crate) fn identify(&mut self, instance: Option<u64>) {
        self.claims.instance = instance;
    }

    /// Returns the addresses of the clones that were refused recently.
    pub(crate) fn refused_clones(&self, now: Duration) -> impl Iterator<Item = &str> {
        let is_recent =
            move |rival: &&DuplicateServer| rival.refused_at.is_some_and(|at| now < at + REPORTED_FOR);
        let addresses = self.claims.rivals.iter().filter(is_recent).map(|rival| rival.claim.address.as_str());
        BTreeSet::from_iter(addresses).into_iter()
    }
}
