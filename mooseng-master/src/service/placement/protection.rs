//! Applies the rule of regions to write grants: which servers a chain may lose, and when its writer must wait.
//!
//! The rule is that, while the regions are protected, no chunk depends on one of them (docs/design/regions.md). The
//! error `LeaseHeld` makes the writer wait and repeat its request.

use std::time::Duration;

use mooseng_meta::{ChunkRow, MetaState, Protection, ServerMode};
use mooseng_protocol::status::CallError;
use mooseng_types::{ChunkId, ChunkIndex, ChunkVersion, FsError, InodeId, RegionState, ReplicaId, ServerId};

use super::Placer;
use crate::conn::ConnId;
use crate::multiregion::failover::{Advice, Blocked, Fault};

/// A request for a write lease, with the leader's choice of servers.
pub(in crate::service) struct Chain<'a> {
    pub(in crate::service) at: (InodeId, ChunkIndex),
    /// The chunk, unless the grant creates one.
    pub(in crate::service) existing: Option<(ChunkId, &'a ChunkRow)>,
    /// The writer's connection.
    pub(in crate::service) conn: ConnId,
    /// The servers for a new chunk, or for one that may replace the existing one.
    pub(in crate::service) candidates: &'a [ServerId],
    /// The servers to exclude.
    pub(in crate::service) failed: &'a mut Vec<ServerId>,
    /// Whether to issue a new version even if no server is excluded.
    pub(in crate::service) renew: &'a mut bool,
}

impl Placer<'_> {
    /// Corrects the servers that a grant excludes. An error makes the writer wait, unless a region is full.
    pub(in crate::service) fn protect(
        &mut self,
        state: &MetaState,
        now: Duration,
        chain: Chain<'_>,
    ) -> Result<(), CallError> {
        let Some(rule) = state.regions().protection() else { return Ok(()) };
        let Some((chunk, row)) = chain.existing else { return self.protect_new(state, rule, now, &chain) };
        let Ok(current) = row.layout.copies() else { return Ok(()) };
        let registry = &self.cluster.registry;
        let writer_region = self.cluster.location_of(chain.conn).map_or("", |place| place.region);
        if let Some(lost) = rule.state.degraded() {
            // The servers of the lost region are excluded in advance, which spares the writer a timeout for each chunk.
            // A writer in that region may still reach them, so it keeps those that are up.
            let is_lost = |server: &&ServerId| {
                let is_up = registry.get(**server).is_some_and(|known| known.is_up(now));
                registry.region_of(**server) == lost && (writer_region != lost || !is_up)
            };
            let outside = || current.iter().filter(|server| registry.region_of(**server) != lost);
            if outside().any(|server| !chain.failed.contains(server)) {
                let more: Vec<&ServerId> =
                    current.iter().filter(is_lost).filter(|server| !chain.failed.contains(server)).collect();
                chain.failed.extend(more);
            } else if writer_region == lost
                && let Some(server) = outside().next()
                && self.fault(chunk, row, writer_region, *server, now).is_between_regions()
            {
                // The writer is in the lost region and reaches no server outside it. The state keeps the chain as it
                // is, but the failure is recorded for the failover, which may then give up the other region instead.
                let region = registry.region_of(*server).to_owned();
                let blocked = Blocked {
                    chunk: chain.at,
                    committed: row.committed,
                    region: &region,
                    fault: Fault::Link,
                };
                self.advise(rule, now, blocked);
            }
            return Ok(());
        }
        let (dropped, remaining): (Vec<ServerId>, Vec<ServerId>) =
            current.iter().partition(|server| chain.failed.contains(server));
        // `span` counts data regions up to two. The request stands if the chain keeps two regions, or never had two.
        if registry.span(rule, &remaining) == 2 || registry.span(rule, current) < 2 {
            return Ok(());
        }
        let can_replace = row.is_uncommitted() && registry.span(rule, chain.candidates) == 2;
        let faults =
            dropped.iter().map(|server| (self.fault(chunk, row, writer_region, *server, now), *server));
        // The fault that comes last in the order of `Fault` decides.
        let Some((fault, server)) = faults.max() else { return Ok(()) };
        let region = registry.region_of(server).to_owned();
        let blocked = Blocked { chunk: chain.at, committed: row.committed, region: &region, fault };
        // Replacements that keep failing to reach a region count against it, but a server or a known cut is just avoided.
        if can_replace && fault != Fault::Link {
            return Ok(());
        }
        match self.advise(rule, now, blocked) {
            Advice::Wait => return Err(FsError::LeaseHeld.into()),
            // The writer tries the same chain again, under a new version.
            Advice::Retry if !can_replace => {
                chain.failed.clear();
                *chain.renew = true;
            }
            Advice::Retry | Advice::Shrink => {}
        }
        Ok(())
    }

    /// Makes the writer of a new chunk wait while only one region has a server for it.
    fn protect_new(
        &mut self,
        state: &MetaState,
        rule: Protection<'_>,
        now: Duration,
        chain: &Chain<'_>,
    ) -> Result<(), CallError> {
        let registry = &self.cluster.registry;
        // The writer has excluded every server, which does not mean that they are full.
        if chain.candidates.is_empty() {
            return Err(FsError::LeaseHeld.into());
        }
        if rule.state.degraded().is_some() || registry.span(rule, chain.candidates) == 2 {
            return Ok(());
        }
        let regions = registry.regions(rule, now);
        // A cluster that is being stretched keeps serving until a second region has servers.
        if regions.len() < 2 && *rule.state == RegionState::Recovering {
            return Ok(());
        }
        let is_covered = |name| chain.candidates.iter().any(|server| registry.region_of(*server) == name);
        let mut missing = regions.iter().filter(|region| !is_covered(region.name));
        let is_full = |name| {
            let mut normal =
                registry.in_region(name).filter(|known| known.mode == ServerMode::Normal).peekable();
            normal.peek().is_some() && normal.all(|known| known.is_up(now) && known.space_for_copies() == 0)
        };
        let are_missing_full =
            missing.clone().next().is_some() && missing.clone().all(|region| is_full(region.name));
        if are_missing_full {
            let must_wait =
                self.awaits_space(state, chain.at, now) || self.claims_trash(state, chain.at, &[], now);
            return Err(if must_wait { FsError::LeaseHeld } else { FsError::NoSpace }.into());
        }
        // The failover notices a silent region by itself. A region that is up and offers no server, as in maintenance,
        // must be reported to it.
        if let Some(region) = missing.find(|region| region.is_up && !is_full(region.name)) {
            let committed = ChunkVersion::from_raw(0);
            let blocked = Blocked { chunk: chain.at, committed, region: region.name, fault: Fault::Link };
            self.advise(rule, now, blocked);
        }
        Err(FsError::LeaseHeld.into())
    }

    fn advise(&mut self, rule: Protection<'_>, now: Duration, blocked: Blocked<'_>) -> Advice {
        self.ledger.failover.advise(now, (rule.state, rule.layout.on_region_loss), blocked)
    }

    /// Returns why a chain cannot use a server.
    fn fault(
        &self,
        chunk: ChunkId,
        row: &ChunkRow,
        writer_region: &str,
        server: ServerId,
        now: Duration,
    ) -> Fault {
        let Some(known) = self.cluster.registry.get(server) else { return Fault::Server };
        let region = known.place.region.as_str();
        if !known.is_up(now) {
            let is_lost = self.ledger.failover.is_lost(known.heard, now);
            // The fault is the server's own only if it is lost while others in its region are up.
            let is_alone = is_lost && self.cluster.registry.in_region(region).any(|other| other.is_up(now));
            return if is_alone { Fault::Server } else { Fault::Absent };
        }
        let has_failed = match self.cluster.registry.copy(server, ReplicaId::full_copy(chunk)) {
            Some(copy) => copy.in_doubt,
            // A new copy is reported late, or was never created because the link is down.
            None => {
                known.has_reported(chunk.cell())
                    && (!row.is_uncommitted() || known.disks.iter().any(|disk| disk.failed))
            }
        };
        let mut chain_regions = row
            .layout
            .replicas(chunk)
            .map(|(other, _)| self.cluster.registry.region_of(other))
            .chain([writer_region]);
        if has_failed {
            Fault::Server
        } else if region == writer_region {
            Fault::Local
        } else if chain_regions.any(|other| self.cluster.registry.links.is_down(other, region)) {
            Fault::Cut
        } else {
            Fault::Link
        }
    }
}
