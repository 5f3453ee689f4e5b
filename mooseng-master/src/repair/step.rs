//! The steps of repair, and their urgency. The *row* is a chunk's replicated record, which lists its servers. A *lost
//! history* is what happened between a backup and its restore: the chunkservers have its results, but the rows do not.

use mooseng_meta::Layout;
use mooseng_meta::timeline::Adoption;
use mooseng_types::{ChunkVersion, Code, ServerId};

/// The next repair step for a chunk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Step {
    /// Add this intact, verified copy to the row.
    Add {
        /// Its server.
        server: ServerId,
        /// Its version.
        version: ChunkVersion,
    },
    /// Have another server fetch a copy from one of these sources.
    Fetch {
        /// Servers with good copies.
        sources: Vec<(ServerId, ChunkVersion)>,
    },
    /// Have this server fetch its copy again, because it is in doubt or on a draining disk.
    Refetch {
        /// The server.
        server: ServerId,
        /// Servers with good copies.
        sources: Vec<(ServerId, ChunkVersion)>,
    },
    /// Verify these replicas.
    Verify {
        /// The server and shard index of each replica; index 0 is a full copy.
        copies: Vec<(ServerId, u8)>,
    },
    /// Ask for the encoding of shards that a lost history has made.
    Describe {
        /// The server and index of each.
        shards: Vec<(ServerId, u8)>,
    },
    /// Point the row at the replicas of a lost history.
    Adopt(Adoption),
    /// Replace a patch by the successor that a lost history has left on these servers.
    FollowMerge(Vec<ServerId>),
    /// Keep the patch over a chunk, because a lost history may have converted the chunk without it.
    KeepPatch,
    /// Have servers create shards of a chunk, or decode its shards into full copies.
    Build(Build),
    /// Replace the row's layout with this one.
    Reshape {
        /// The version of all replicas in the new layout.
        version: ChunkVersion,
        /// The new layout.
        layout: Layout,
    },
    /// Point the row at another server's shard.
    MoveShard {
        /// The shard index.
        index: u8,
        /// Its server.
        server: ServerId,
        /// Its version.
        version: ChunkVersion,
    },
    /// Reserve a version that no writer gets, because the copies may differ.
    BeginReconcile {
        /// The last granted version.
        granted: ChunkVersion,
    },
    /// Make this server's copy authoritative by having it adopt the reserved version.
    Reconcile {
        /// The server.
        server: ServerId,
        /// The version.
        version: ChunkVersion,
    },
    /// Finish reconciliation: all present copies match the chosen one.
    EndReconcile {
        /// Their version.
        version: ChunkVersion,
    },
    /// Remove this server from the row.
    Remove {
        /// The server.
        server: ServerId,
    },
    /// Quarantine these copies.
    Quarantine {
        /// Their servers, indexes and versions.
        copies: Vec<(ServerId, u8, ChunkVersion)>,
    },
}

/// The priority of a repair step.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Urgency {
    /// One copy is left, or none that the row counts.
    LastCopy,
    /// Copies are missing.
    TooFew,
    /// A copy that was thought to be good may not be.
    Doubt,
    /// A copy is in the wrong place.
    Misplaced,
    /// There are surplus copies.
    TooMany,
}

impl Urgency {
    /// All priorities, the most urgent first.
    pub(crate) const ALL: [Self; 5] =
        [Self::LastCopy, Self::TooFew, Self::Doubt, Self::Misplaced, Self::TooMany];
}

fn newest(sources: &[(ServerId, ChunkVersion)]) -> Option<ChunkVersion> {
    sources.iter().map(|(_, version)| *version).max()
}

impl Step {
    /// Whether it changes the row.
    pub(crate) fn is_change(&self) -> bool {
        matches!(
            self,
            Self::Add { .. }
                | Self::Adopt(_)
                | Self::FollowMerge(_)
                | Self::KeepPatch
                | Self::Remove { .. }
                | Self::BeginReconcile { .. }
                | Self::EndReconcile { .. }
                | Self::Reshape { .. }
                | Self::MoveShard { .. }
        )
    }

    /// Whether the commands that were sent for `self` also accomplish `current`, the chunk's step after a reassessment.
    pub(crate) fn covers(&self, current: &Self) -> bool {
        match (self, current) {
            (Self::Verify { copies }, Self::Verify { copies: left })
            | (Self::Describe { shards: copies }, Self::Describe { shards: left }) => {
                left.iter().all(|copy| copies.contains(copy))
            }
            (Self::Build(build), Self::Build(left)) => {
                build.version == left.version
                    && left.indexes.iter().all(|index| build.indexes.contains(index))
            }
            (Self::Quarantine { copies }, Self::Quarantine { copies: left }) => {
                left.iter().all(|copy| copies.contains(copy))
            }
            (Self::Fetch { sources }, Self::Fetch { sources: latest }) => newest(sources) >= newest(latest),
            (Self::Refetch { server, sources }, Self::Refetch { server: other, sources: latest }) => {
                server == other && newest(sources) >= newest(latest)
            }
            _ => self == current,
        }
    }
}

/// The source from which replicas are built.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Origin {
    /// Any of these full copies.
    Copies(Vec<ServerId>),
    /// As many of these shards as there are data shards. Damaged shards, which the command also lists, make up for any
    /// shortfall.
    Shards(Vec<(ServerId, u8)>),
}

/// Replicas to be built on other servers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Build {
    /// The shard indexes. A full copy is 0 and may occur several times.
    pub(crate) indexes: Vec<u8>,
    /// The version that they get.
    pub(crate) version: ChunkVersion,
    /// The code of the shards being built, or of the source shards.
    pub(crate) code: Code,
    /// The source replicas.
    pub(crate) origin: Origin,
    /// The version of the source replicas.
    pub(crate) made_of: ChunkVersion,
    /// The target server, or `None` for any server without a replica.
    pub(crate) to: Option<ServerId>,
    /// Whether the result replaces that server's existing replica.
    pub(crate) replaces: bool,
}
