//! Judges servers as the target of a move that an assessment chooses.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use mooseng_types::{ChunkId, ServerId};

use super::{Availability, Inspector};

/// How far a server is from taking a replica.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Readiness {
    Ready,
    Full,
    Down,
    Excluded,
}

impl Inspector<'_> {
    /// Returns the readiness of an eligible server. A replica that `has_arrived` there needs no further space.
    pub(super) fn readiness(self, id: ServerId, has_arrived: bool) -> Readiness {
        let Some(server) = self.registry.get(id) else { return Readiness::Excluded };
        if server.has_stalled_disk || self.ledger.availabilities.of(id) != Availability::Serving {
            Readiness::Down
        } else if server.can_fetch() || has_arrived {
            Readiness::Ready
        } else {
            Readiness::Full
        }
    }
}

/// Breaks ties between targets. Every assessment must choose the same server, and different chunks different ones.
pub(super) fn tie_breaker(chunk: ChunkId, target: ServerId) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one((chunk, target))
}
