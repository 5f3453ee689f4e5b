//! Tells a chunk that is lost from one whose servers are only away.

use std::time::Duration;

use mooseng_meta::MetaState;
use mooseng_types::{ChunkId, ReplicaId, ServerId};

use super::{Availability, Ledger};
use crate::registry::Registry;

/// Whether the bytes of a chunk can be read, from best to worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Readability {
    /// Nothing is known against it.
    Readable,
    /// It needs a server that is expected to return.
    Away,
    /// Too many of its copies or shards are gone, damaged or stale, or on servers that repair has given up.
    Lost,
}

impl Readability {
    /// Judges a chunk together with all chunks underneath it.
    pub(crate) fn of(
        chunk: ChunkId,
        state: &MetaState,
        registry: &Registry,
        ledger: &Ledger,
        now: Duration,
    ) -> Self {
        let Some(row) = state.chunk(chunk) else { return Self::Readable };
        let is_reported = !row.is_uncommitted() && !ledger.awaits_report(chunk, now);
        let judge = |(id, replica): (ServerId, ReplicaId)| match registry.get(id).filter(|it| it.is_up(now)) {
            Some(server) if is_reported && server.has_reported(chunk.cell()) => {
                let is_current = registry.copy(id, replica).is_some_and(|copy| copy.version >= row.committed);
                if is_current { Self::Readable } else { Self::Lost }
            }
            Some(_) => Self::Readable,
            None if ledger.availabilities.of(id) == Availability::Gone => Self::Lost,
            None => Self::Away,
        };
        let mut replicas: Vec<_> = row.layout.replicas(chunk).map(judge).collect();
        replicas.sort_unstable();
        let needed = row.layout.code().map_or(1, |code| usize::from(code.data()));
        let own = replicas.get(needed - 1).copied().unwrap_or(Self::Lost);
        row.below.map_or(own, |below| own.max(Self::of(below.chunk, state, registry, ledger, now)))
    }
}
