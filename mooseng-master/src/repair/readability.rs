//! Tells a chunk that is lost from one whose servers are only absent.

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
    /// It needs a server that has been absent for `repair_delay`. The same content may be fetched from elsewhere, but
    /// no caller may get an error, because the server may still return.
    Overdue,
    /// Too many of its copies or shards are gone, damaged or stale, according to their running servers.
    Lost,
}

impl Readability {
    /// Whether waiting for the chunk's own servers has no foreseeable end.
    pub(crate) fn needs_replacement(self) -> bool {
        self >= Self::Overdue
    }

    /// Judges a chunk together with all chunks underneath it.
    pub(crate) fn of(
        chunk: ChunkId,
        state: &MetaState,
        registry: &Registry,
        ledger: &Ledger,
        now: Duration,
    ) -> Self {
        let Some(row) = state.chunk(chunk) else { return Self::Readable };
        let are_reports_due = !row.is_uncommitted() && !ledger.awaits_report(chunk, now);
        let is_current = |server: ServerId, replica: ReplicaId| {
            registry.copy(server, replica).is_some_and(|copy| copy.version >= row.committed)
        };
        let judge = |(id, replica): (ServerId, ReplicaId)| {
            let Some(server) = registry.get(id).filter(|server| server.is_up(now)) else {
                let is_overdue = ledger.availabilities.of(id) == Availability::Gone;
                return if is_overdue { Self::Overdue } else { Self::Away };
            };
            // A replica counts as readable unless its server should have reported the committed version, and has not.
            if !are_reports_due || !server.has_reported(chunk.cell()) || is_current(id, replica) {
                return Self::Readable;
            }
            // Another server may have adopted the disk.
            let has_moved = registry.replicas(chunk).iter().any(|(other, ..)| is_current(*other, replica));
            if has_moved { Self::Overdue } else { Self::Lost }
        };
        let mut replicas: Vec<_> = row.layout.replicas(chunk).map(judge).collect();
        replicas.sort_unstable();
        let needed = row.layout.code().map_or(1, |code| usize::from(code.data()));
        // A read takes the `needed` best replicas, so the worst of those decides.
        let own = replicas.get(needed - 1).copied().unwrap_or(Self::Lost);
        row.below.map_or(own, |below| own.max(Self::of(below.chunk, state, registry, ledger, now)))
    }
}
