//! A chunk's row combined with its servers' reports of their copies.

mod salvage;

use mooseng_meta::ChunkRow;
use mooseng_types::{ChunkVersion, Code, ServerId};

use super::Availability;
use super::moves::Moves;
use crate::registry::Copy;

pub(super) use self::salvage::Salvage;

/// A copy, as far as this leader knows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CopyState {
    /// The copy is intact and at least as new as the committed version.
    Good {
        /// Its version.
        version: ChunkVersion,
        /// Whether every block has been verified under this leader.
        verified: bool,
    },
    /// The copy is current, but its server stopped during a write.
    InDoubt {
        /// Its version.
        version: ChunkVersion,
        /// Whether every block has been verified under this leader.
        verified: bool,
    },
    /// The copy is older than the committed version.
    Stale {
        /// Its version.
        version: ChunkVersion,
    },
    /// The server is up and has no copy.
    Lost,
    /// The server is absent, with this availability.
    Away(Availability),
}

/// All inputs of a decision about a chunk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ChunkView {
    /// Copies that its class wants.
    pub(crate) wanted: usize,
    /// The last committed version.
    pub(crate) committed: ChunkVersion,
    /// The last granted version.
    pub(crate) granted: ChunkVersion,
    /// Whether a session holds the write lease.
    pub(crate) leased: bool,
    /// Whether a writer has died, so that its data may be on some copies only.
    pub(crate) differs: bool,
    /// The version that this leader has reserved for reconciling the copies.
    pub(crate) reserved: Option<ReservedVersion>,
    /// Whether the chunk has holes that the copy with the reserved version has yet to confirm.
    pub(crate) has_unconfirmed_holes: bool,
    /// The server whose copy an administrator has accepted because none is good.
    pub(crate) accepted: Option<ServerId>,
    /// The copies listed in the row, in its order.
    pub(crate) listed: Vec<(ServerId, CopyState)>,
    /// The servers of the listed copies that count as good although their reports have yet to show it.
    pub(crate) unreported: Vec<ServerId>,
    /// The unlisted copies that servers have.
    pub(crate) unlisted: Vec<(ServerId, CopyState)>,
    /// The copies that are in the wrong place.
    pub(crate) moves: Moves,
    /// The salvage options from its damaged copies.
    pub(crate) salvage: Salvage,
}

impl CopyState {
    /// Its version, if it is known.
    pub(crate) fn version(self) -> Option<ChunkVersion> {
        match self {
            Self::Good { version, .. } | Self::InDoubt { version, .. } | Self::Stale { version } => {
                Some(version)
            }
            Self::Lost | Self::Away(_) => None,
        }
    }

    /// Whether every block has been verified under this leader.
    pub(crate) fn is_verified(self) -> bool {
        matches!(self, Self::Good { verified: true, .. } | Self::InDoubt { verified: true, .. })
    }

    /// Whether its server is only temporarily absent and may return with the copy.
    pub(crate) fn may_return(self) -> bool {
        matches!(self, Self::Away(away) if away < Availability::Gone)
    }

    /// Returns this state if the server is serving, and otherwise [`CopyState::Away`].
    pub(super) fn or_away(self, availability: Availability) -> Self {
        if availability == Availability::Serving { self } else { Self::Away(availability) }
    }

    /// Returns the state of a copy from the report of a server that is up.
    pub(super) fn from_report(reported: Option<Copy>, committed: ChunkVersion) -> Self {
        match reported {
            None => Self::Lost,
            Some(Copy { version, .. }) if version < committed => Self::Stale { version },
            Some(Copy { version, in_doubt: true, verified, .. }) => Self::InDoubt { version, verified },
            Some(Copy { version, verified, .. }) => Self::Good { version, verified },
        }
    }
}

impl ChunkView {
    /// Combines a chunk's row and its `servers` with the reported copies in `reported` and each server's availability.
    pub(crate) fn new(
        row: &ChunkRow,
        servers: &[ServerId],
        wanted: usize,
        reserved: Option<ReservedVersion>,
        reported: &[(ServerId, Copy)],
        availability: impl Fn(ServerId) -> Availability,
    ) -> Self {
        let of = |server: ServerId| {
            reported.iter().find(|(other, _)| *other == server).map(|(_, reported)| *reported)
        };
        let listed = |&server: &ServerId| {
            (server, CopyState::from_report(of(server), row.committed).or_away(availability(server)))
        };
        let unlisted = reported
            .iter()
            .filter(|(server, _)| !servers.contains(server) && availability(*server) == Availability::Serving)
            .map(|(server, reported)| (*server, CopyState::from_report(Some(*reported), row.committed)));
        Self {
            wanted,
            committed: row.committed,
            granted: row.granted,
            leased: row.lease.is_some(),
            differs: row.differs,
            reserved,
            has_unconfirmed_holes: false,
            accepted: None,
            listed: servers.iter().map(listed).collect(),
            unreported: Vec::new(),
            unlisted: unlisted.collect(),
            moves: Moves::default(),
            salvage: Salvage::default(),
        }
    }

    /// Finds misplaced copies, unless the chunk has too few. Those of a chunk being written are found, but stay until
    /// it is quiescent. `of` takes the servers of the good listed copies, and those of the good unlisted ones.
    pub(crate) fn find_moves(&mut self, of: impl FnOnce(&[ServerId], &[ServerId]) -> Moves) {
        let good = |copies: &[(ServerId, CopyState)]| -> Vec<ServerId> {
            let good = copies.iter().filter(|(_, state)| matches!(state, CopyState::Good { .. }));
            good.map(|(server, _)| *server).collect()
        };
        let listed = good(&self.listed);
        if listed.len() >= self.wanted {
            self.moves = of(&listed, &good(&self.unlisted));
        }
    }

    /// Returns the best copy outside the row that has all synced data, even if it is in doubt or has a version without a
    /// commit. Such a copy has left a chain since the last commit, or is on an adopted disk.
    pub(crate) fn complete_unlisted(&self) -> Option<(ServerId, CopyState)> {
        // A version above the granted one was written after the backup from which the row was restored.
        let complete = self.committed..=self.granted;
        self.unlisted
            .iter()
            .copied()
            .filter(|(_, state)| state.version().is_some_and(|version| complete.contains(&version)))
            .max_by_key(|(_, state)| (matches!(state, CopyState::Good { .. }), state.version()))
    }

    /// Returns the view as if the writer had committed and released the lease.
    pub(crate) fn as_if_idle(&self) -> Self {
        // If no listed copy is good, the last copy may be an unlisted one with the writer's version. `granted` then
        // stays, because lowering it would disqualify that copy.
        let has_good_copy = self.listed.iter().any(|(_, state)| matches!(state, CopyState::Good { .. }));
        let granted = if has_good_copy { self.committed } else { self.granted };
        Self { leased: false, granted, ..self.clone() }
    }

    /// Whether all good copies are identical and stay so: nothing was written since the commit, and no client can
    /// write.
    pub(crate) fn is_quiet(&self) -> bool {
        !self.leased && !self.differs && self.committed == self.granted
    }
}

/// A version reserved for repair, to reconcile differing copies or to change a chunk's layout. All replicas created
/// under it must be consistent even if the file or its class changes, so the parameters are fixed at reservation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ReservedVersion {
    pub(crate) version: ChunkVersion,
    /// The length of the chunk at that time.
    pub(crate) length_bytes: u64,
    /// The code that was wanted, if any.
    pub(crate) code: Option<Code>,
    /// The server that was commanded to adopt the version. It may have done so without reporting it yet.
    pub(crate) chosen: Option<ServerId>,
}
