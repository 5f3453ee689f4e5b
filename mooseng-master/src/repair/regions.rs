//! Repair across regions: finds the chunks that depend on one region, and the moves that end or avoid that.
//!
//! The *span* of some servers is the number of data regions that they are in, counted up to two. A server *widens* a
//! set if adding it raises the span.

use mooseng_meta::{ChunkRow, Protection, ServerMode};
use mooseng_types::{ChunkId, ChunkVersion, Goal, ReplicaId, ServerId};

use super::coverage::placeable_count;
use super::moves::Moves;
use super::{Availability, CopyState, ShardView};
use crate::multiregion::placement::protection::{ShardRoom, takes_data};
use crate::registry::Registry;

/// Whether a chunk would not survive the loss of some region. A briefly absent server counts as having its copy.
/// For a server that is up, `has_copy` decides, given the version that the server has reported.
pub(crate) fn is_dependent(
    rule: Protection<'_>,
    registry: &Registry,
    availability: impl Fn(ServerId) -> Availability,
    chunk: ChunkId,
    row: &ChunkRow,
    has_copy: impl Fn(ServerId, Option<ChunkVersion>) -> bool,
) -> bool {
    // The writer of new shards may commit without some of them.
    if row.is_uncommitted() && row.layout.code().is_some() {
        return true;
    }
    let is_present = |server: ServerId, replica: ReplicaId| match availability(server) {
        Availability::Missed | Availability::Gone => false,
        Availability::Serving if !row.is_uncommitted() => {
            has_copy(server, registry.copy(server, replica).map(|copy| copy.version))
        }
        Availability::Serving | Availability::Away => true,
    };
    !registry.survives(rule, chunk, &row.layout, is_present)
}

/// Returns the servers that take new data when they are up.
fn in_service(registry: &Registry) -> impl Iterator<Item = ServerId> {
    registry.iter().filter(|(_, known)| known.mode == ServerMode::Normal).map(|(server, _)| server)
}

impl Moves {
    /// Corrects the moves of a chunk with good copies on `listed` and `unlisted`: none may cost it a region that it
    /// needs, and a chunk in one region moves a copy to another.
    pub(super) fn across_regions(
        mut self,
        rule: Protection<'_>,
        registry: &Registry,
        goals: &[Goal],
        listed: &[ServerId],
        unlisted: &[ServerId],
    ) -> Self {
        let span = registry.span(rule, listed);
        let without = |gone: &[ServerId]| -> Vec<ServerId> {
            listed.iter().copied().filter(|server| !gone.contains(server)).collect()
        };
        let widens = |rest: &[ServerId], server: &ServerId| {
            registry.span(rule, rest.iter().chain([server])) > registry.span(rule, rest)
        };
        // A copy is needed if the span would fall without it.
        self.needed = listed.iter().copied().filter(|server| widens(&without(&[*server]), server)).collect();
        let staying = without(&self.leaving);
        // A move for the sake of labels is dropped if the staying copies are in fewer than two regions, and no matching
        // server would add one.
        if self.only_matching && !self.leaving.is_empty() && registry.span(rule, &staying) < 2 {
            let is_other = |server: &ServerId| !listed.contains(server) && widens(&staying, server);
            let others: Vec<ServerId> = in_service(registry).filter(is_other).collect();
            if placeable_count(goals, &staying, &others, registry) == 0 {
                self.leaving.clear();
            }
        }
        let can_help = |server| takes_data(rule, registry.region_of(server)) && widens(listed, &server);
        self.is_exposed = span < 2 && in_service(registry).any(can_help);
        if self.is_exposed && self.leaving.is_empty() {
            // One copy that is not needed leaves, a spare one if possible, and any server in service may replace it.
            let mut least_useful_first = self.spare.iter().chain(listed.iter().rev());
            self.leaving.extend(least_useful_first.find(|server| !self.needed.contains(server)));
            let is_normal = |server: &ServerId| in_service(registry).any(|other| other == *server);
            self.replacements = unlisted.iter().copied().filter(is_normal).collect();
            self.only_matching = false;
        }
        let staying = without(&self.leaving);
        // The replacement must add a region if the staying copies span fewer than the chunk has now, or than it can
        // gain.
        self.must_widen = registry.span(rule, &staying) < span + usize::from(self.is_exposed);
        if self.must_widen {
            self.replacements.retain(|server| widens(&staying, server));
        }
        self
    }
}

impl ShardView {
    /// Adjusts the view so that no step leaves the chunk dependent on one region.
    pub(super) fn apply_protection(&mut self, rule: Protection<'_>, registry: &Registry) {
        self.limit_per_region(rule, registry);
        self.await_other_region(rule, registry);
    }

    /// Keeps a decoding incomplete while its finished copies depend on one region, by hiding the excess among them.
    /// After a timeout more copies are built than needed, and the first to finish may share a region.
    fn await_other_region(&mut self, rule: Protection<'_>, registry: &Registry) {
        let is_decoding = self.code.is_some() && self.wanted != self.code && self.copies_wanted > 1;
        let Some(version) = self.build() else { return };
        if !is_decoding || !rule.is_protected() {
            return;
        }
        let finished = CopyState::Good { version, verified: true };
        let is_finished = |&(_, index, state): &(ServerId, u8, CopyState)| index == 0 && state == finished;
        let servers: Vec<ServerId> =
            self.unlisted.iter().filter(|copy| is_finished(copy)).map(|copy| copy.0).collect();
        if !rule.survives(servers.iter().map(|server| registry.region_of(*server)), 1) {
            let excess = servers.get(self.copies_wanted - 1..).unwrap_or_default();
            self.unlisted.retain(|copy| !(is_finished(copy) && excess.contains(&copy.0)));
        }
    }

    /// Limits the shards per region to what the code may lose. Excess shards move. If the servers cannot hold the
    /// shards that way, the chunk is kept as full copies.
    fn limit_per_region(&mut self, rule: Protection<'_>, registry: &Registry) {
        let Some(code) = self.code.or(self.wanted) else { return };
        // Counts how many of the servers can take one shard each within the limit per region.
        let room_on = |servers: &mut dyn Iterator<Item = ServerId>| {
            let mut room = ShardRoom::new(rule, code);
            let mut fitting = 0;
            for server in servers {
                let fits = room.take(registry.region_of(server));
                fitting += usize::from(fits);
            }
            fitting
        };
        let has_room = room_on(&mut in_service(registry)) >= usize::from(code.shards());
        if self.code.is_none() {
            // Shards need every region, so encoding waits for the end of an outage.
            if !has_room || rule.state.degraded().is_some() {
                self.wanted = None;
            }
            return;
        }
        let listed: Vec<ServerId> = self.listed.iter().map(|(server, _)| *server).collect();
        // The chunk returns to full copies if neither the servers in service nor its present ones keep to the limit.
        if !has_room && room_on(&mut listed.iter().copied()) < listed.len() {
            self.wanted = None;
            return;
        }
        let is_good = |state: &CopyState| matches!(state, CopyState::Good { .. });
        let is_lost = |state: &CopyState| !is_good(state) && *state != CopyState::Away(Availability::Away);
        let mut room = ShardRoom::new(rule, code);
        let staying =
            self.listed.iter().filter(|(server, state)| !is_lost(state) && !self.leaving.contains(server));
        let mut excess = Vec::new();
        for (server, _) in staying {
            let fits = room.take(registry.region_of(*server));
            if !fits {
                excess.push(*server);
            }
        }
        self.leaving.extend(excess);
        // An unlisted shard is no replacement if its region has no room for another.
        let is_unwelcome =
            |server: &ServerId| !listed.contains(server) && !room.has(registry.region_of(*server));
        if self.transfer.is_none() {
            self.leaving.extend(self.unlisted.iter().map(|(server, ..)| *server).filter(is_unwelcome));
        }
        // The state would refuse such a spare shard in place of a lost one.
        if rule.is_protected() && self.listed.iter().any(|(_, state)| is_lost(state)) {
            self.unlisted.retain(|(server, index, _)| *index == 0 || !is_unwelcome(server));
        }
    }
}
