//! The simulated network: message latency and loss. Masters exchange messages that may be lost, duplicated and
//! reordered. All other nodes use connections, which preserve order and fail as a whole.

mod wan;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mooseng_protocol::pb;
use mooseng_protocol::rpc::Rpc as _;
use prost::Message as _;

use crate::entropy::Rng;
pub(crate) use wan::{Geography, REGIONS, Wan, region_name};

/// A machine.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum NodeAddr {
    Master(u64),
    Server(u32),
    Client(u64),
}

impl NodeAddr {
    /// Returns a unique number, for the run's hash.
    pub(crate) fn number(self) -> u64 {
        match self {
            Self::Master(id) => id,
            Self::Server(index) => 1000 + u64::from(index),
            Self::Client(number) => 2000 + number,
        }
    }
}

/// What follows when a master's port loses large packets.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum LargePackets {
    /// Of the clients' messages, only keep-alives pass. A large frame blocks a link between masters for good, because a
    /// new handshake is large too.
    StallConnection,
    /// Only the frames between masters that are large or carry log entries are lost.
    LoseEntries,
}

/// The largest frame that fits a small packet.
const SMALL_FRAME_MAX: usize = 1400;

/// The network's present state.
#[derive(Debug)]
pub(crate) struct Net {
    rng: Rng,
    cut: BTreeSet<(NodeAddr, NodeAddr)>,
    /// Messages lost, and messages duplicated, per thousand.
    pub(crate) loss: u64,
    pub(crate) duplication: u64,
    /// Messages per thousand that are delayed behind many later ones.
    pub(crate) delayed: u64,
    /// The maximum latency of a message.
    pub(crate) slowest: Duration,
    /// A master whose port loses large packets.
    pub(crate) large_packets: Option<(u64, LargePackets)>,
    /// The links between regions, in a stretched cluster.
    pub(crate) wan: Option<Wan>,
    last_arrival: BTreeMap<(NodeAddr, NodeAddr), Duration>,
}

const FASTEST: Duration = Duration::from_micros(100);
/// The maximum latency of a delayed message.
const DELAY_MAX: Duration = Duration::from_secs(2);

impl Net {
    pub(crate) fn new(rng: Rng) -> Self {
        let slowest = Duration::from_millis(3);
        Self {
            rng,
            cut: BTreeSet::new(),
            loss: 0,
            duplication: 0,
            delayed: 0,
            slowest,
            large_packets: None,
            wan: None,
            last_arrival: BTreeMap::new(),
        }
    }

    /// Blocks all traffic from `from` to `to`.
    pub(crate) fn cut(&mut self, from: NodeAddr, to: NodeAddr) {
        self.cut.insert((from, to));
    }

    /// Whether any link is cut.
    pub(crate) fn is_cut(&self) -> bool {
        !self.cut.is_empty()
    }

    /// Whether any link is cut or unreliable.
    pub(crate) fn is_impaired(&self, now: Duration) -> bool {
        self.is_cut() || self.loss + self.delayed > 0 || self.wan.as_ref().is_some_and(|wan| wan.is_cut(now))
    }

    /// Clears all network faults, except cuts between regions.
    pub(crate) fn heal(&mut self) {
        self.cut.clear();
        self.large_packets = None;
        self.loss = 0;
        self.duplication = 0;
        self.delayed = 0;
        self.slowest = Duration::from_millis(3);
    }

    /// Returns whether a frame between two masters is lost for its size, and blocks their link if that follows.
    pub(crate) fn loses_frame(&mut self, from: u64, to: u64, frame: &pb::RaftFrame) -> bool {
        let Some((master, effect)) = self.large_packets else { return false };
        if master != from && master != to {
            return false;
        }
        let is_large = frame.encoded_len() > SMALL_FRAME_MAX;
        match effect {
            LargePackets::StallConnection => {
                if is_large {
                    self.cut(NodeAddr::Master(from), NodeAddr::Master(to));
                }
                is_large
            }
            LargePackets::LoseEntries => {
                let mut messages = frame.groups.iter().flat_map(|group| &group.messages);
                is_large || messages.any(|message| !message.entries.is_empty())
            }
        }
    }

    /// Whether a request to a master is lost for the size of its connection's packets.
    pub(crate) fn loses_request(&self, from: NodeAddr, master: u64, kind: u16) -> bool {
        self.large_packets == Some((master, LargePackets::StallConnection))
            && matches!(from, NodeAddr::Client(_))
            && kind != pb::ResumeSessionRequest::KIND
    }

    /// Whether a client can open a connection to a master.
    pub(crate) fn passes_handshake(&self, now: Duration, client: NodeAddr, master: u64) -> bool {
        self.earliest(now, client, NodeAddr::Master(master)).is_some()
            && self.earliest(now, NodeAddr::Master(master), client).is_some()
            && !self.loses_request(client, master, pb::Hello::KIND)
    }

    /// Returns the earliest arrival of data sent at `now`, or `None` if the way is blocked.
    fn earliest(&self, now: Duration, from: NodeAddr, to: NodeAddr) -> Option<Duration> {
        let delay = self.wan.as_ref().map_or(Some(Duration::ZERO), |wan| wan.delay(now, from, to))?;
        (!self.cut.contains(&(from, to))).then_some(now + delay)
    }

    /// Returns the arrival times of a message sent at `now`: none, one or two.
    pub(crate) fn message(&mut self, now: Duration, from: NodeAddr, to: NodeAddr) -> Vec<Duration> {
        let Some(earliest) = self.earliest(now, from, to).filter(|_| !self.rng.chance(self.loss)) else {
            return Vec::new();
        };
        let copies = 1 + usize::from(self.rng.chance(self.duplication));
        let mut arrivals = Vec::with_capacity(copies);
        for _ in 0..copies {
            let slowest = if self.rng.chance(self.delayed) { DELAY_MAX } else { self.slowest };
            arrivals.push(earliest + self.rng.between(FASTEST, slowest));
        }
        arrivals
    }

    /// Returns when bytes sent over the connection at `now` arrive, after all earlier bytes, or `None` if the
    /// connection breaks.
    pub(crate) fn stream(&mut self, now: Duration, from: NodeAddr, to: NodeAddr) -> Option<Duration> {
        let earliest = self.earliest(now, from, to).filter(|_| !self.rng.chance(self.loss / 4))?;
        let arrival = earliest + self.rng.between(FASTEST, self.slowest);
        let last = self.last_arrival.entry((from, to)).or_default();
        *last = arrival.max(*last + Duration::from_micros(1));
        Some(*last)
    }
}
