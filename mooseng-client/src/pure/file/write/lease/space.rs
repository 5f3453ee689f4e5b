//! What a write lease does about full servers. Only the leader knows whether the file's whole storage class is full
//! too, so the lease reports these servers in a grant request. Pure.

use std::time::Duration;

use mooseng_types::{ChunkVersion, ServerId};

use super::{Copies, Phase, WriteLease};
use crate::pure::chunk::Grant;
use crate::pure::file::action::GrantParams;
use crate::pure::file::{File, LeaseKey};

/// How long the leader's "no space" also applies to further pieces.
const REFUSAL_LASTS: Duration = Duration::from_millis(100);

/// The progress of asking the leader for space.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Shortage {
    None,
    /// A grant request must name the full servers.
    Found,
    /// That request is in flight.
    Reported,
    /// The leader has found no space. With `None`, no write has failed since. The first one that fails sets the time
    /// until which the refusal holds.
    Refused(Option<Duration>),
}

/// What a grant request says about the chain, besides its [`GrantParams`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
#[doc(hidden)]
pub struct ChainReport {
    /// Servers that have no space for the chunk.
    pub full: Vec<ServerId>,
    /// The last version under which a change was acknowledged, or 0; `None` while a request is in flight.
    pub acknowledged: Option<ChunkVersion>,
}

impl File {
    /// Returns the report to send with the [`Action::Grant`](crate::pure::file::Action::Grant) of this lease.
    #[must_use]
    #[doc(hidden)]
    pub fn chain_report(&self, key: LeaseKey) -> ChainReport {
        let lease = self.leases.get(&key.index).filter(|lease| lease.number == key.number);
        match lease {
            Some(lease) => {
                let version = match lease.adopted {
                    Some(version) if lease.confirmed > 0 => version,
                    _ => ChunkVersion::from_raw(0),
                };
                let full = if lease.has_reported_shortage() {
                    lease.full.iter().copied().collect()
                } else {
                    Vec::new()
                };
                ChainReport { full, acknowledged: (lease.requests_in_flight == 0).then_some(version) }
            }
            None => ChainReport::default(),
        }
    }
}

impl WriteLease {
    /// Records a full server for a grant request to report. Returns `false` if the leader has just found no space.
    pub(super) fn ask_for_space(&mut self, server: ServerId, now: Duration) -> bool {
        if let Shortage::Refused(until) = &mut self.shortage {
            let refused_until = *until.get_or_insert(now + REFUSAL_LASTS);
            if now < refused_until {
                return false;
            }
        }
        self.note_full(server);
        self.shortage = Shortage::Found;
        self.phase = Phase::Wanted;
        true
    }

    pub(super) fn note_full(&mut self, server: ServerId) {
        if self.full.len() >= super::FAILED_MAX {
            self.full.pop_first();
        }
        self.full.insert(server);
    }

    pub(crate) fn has_reported_shortage(&self) -> bool {
        self.shortage == Shortage::Reported
    }

    /// Adds the full servers to a grant request. Other faults get a request of their own first, which cannot be refused
    /// for lack of space.
    pub(super) fn report_full(&mut self) {
        if self.shortage == Shortage::Found {
            if self.params == GrantParams::default() && self.copies != Copies::Ending {
                self.shortage = Shortage::Reported;
            }
        } else if self.fresh {
            // The chunk has no committed data, so the request simply excludes the full servers.
            for server in self.full.clone() {
                self.exclude(server);
            }
        }
    }

    /// Updates the shortage from a grant that is about to be applied. Returns whether the full servers must be reported
    /// again.
    pub(super) fn shortage_remains(&mut self, grant: &Grant) -> bool {
        let has_full = grant.servers.iter().any(|at| self.full.contains(&at.server));
        self.shortage = match self.shortage {
            // The leader has answered the report with the same chunk and version. That means that space is being freed,
            // on any of the servers.
            Shortage::Reported if self.is_newest(grant.chunk.identity()) => {
                self.full.clear();
                Shortage::None
            }
            Shortage::Found | Shortage::Reported if has_full => Shortage::Found,
            Shortage::Found | Shortage::Reported => Shortage::None,
            other => other,
        };
        self.shortage == Shortage::Found
    }

    /// Handles the leader's "no space". The data is sent once more, because overwrites may still fit. A plain grant
    /// comes first: an attempt whose reply was lost may have raised the version.
    pub(crate) fn space_refused(&mut self) {
        self.full.clear();
        self.shortage = Shortage::Refused(None);
        self.phase = Phase::Wanted;
    }
}
