//! Purges files from the trash of all cells early, for a writer that would otherwise get `ENOSPC`
//! (docs/design/repair.md).
//!
//! The writer *claims* space on each server that is too full for it. It waits until it has the space, or until every
//! cell has answered that its trash is *exhausted*: it has nothing left to purge on those servers.

use std::collections::BTreeSet;
use std::time::Duration;

use mooseng_meta::MetaState;
use mooseng_meta::trash::TrashPosition;
use mooseng_protocol::schema;
use mooseng_protocol::schema::cell_message::Body;
use mooseng_types::{CHUNK_SIZE, CellId, ChunkIndex, FormatVersion, InodeId, MasterId, ServerId};

use super::placement::Placer;
use super::space::SPACE_WAIT_MAX;
use super::{Recipient, Service};
use crate::group::Groups;

/// The time after a purge in which its deletions begin, and a server may still report its earlier free space.
const PURGE_LAG: Duration = Duration::from_secs(1);
/// The least that one purge frees: enough for a server to take a whole chunk again.
const PURGE_BYTES_MIN: u64 = 2 * CHUNK_SIZE;

/// A server that lacks space, and since when a writer has been waiting for it.
type Claim = (ServerId, Duration);

impl Placer<'_> {
    /// Claims space from the trash for a writer that would otherwise fail. Returns whether the writer must wait for a
    /// search or a purge. The servers in `full` have refused the writer, so they count as full whatever they last
    /// reported.
    pub(super) fn claims_trash(
        &mut self,
        state: &MetaState,
        at: (InodeId, ChunkIndex),
        full: &[u32],
        now: Duration,
    ) -> bool {
        if !self.may_have_trash(state, now) && !self.cluster.trash_claims.has_other_cells(state.cell()) {
            return false;
        }
        let since = *self.space_wait(state, at, now).claiming_since.get_or_insert(now);
        let servers = self.space().short_of_space(state, at.0, full, now);
        let claims: Vec<Claim> = servers.into_iter().map(|server| (server, since)).collect();
        // The writer waits unless this cell's trash, and that of every other cell, is exhausted for all claims.
        let mut must_wait = self.search_trash(state, &claims, now).len() < claims.len();
        for (server, since) in claims {
            must_wait |= self.cluster.trash_claims.claim(state.cell(), server, since);
        }
        let wait = self.space_wait(state, at, now);
        if must_wait {
            // A large trash takes long to search and to purge. The start of the wait is advanced, so that this does not
            // use up the time in which the chunk may still be moved to another server.
            wait.since = wait.since.max(now.saturating_sub(SPACE_WAIT_MAX));
        } else {
            // The program may delete a file and try again, so its next attempt gets a new search.
            wait.claiming_since = None;
        }
        must_wait
    }

    /// Whether the cell's trash has objects that may be purged, or had some whose space may not be free yet.
    fn may_have_trash(&self, state: &MetaState, now: Duration) -> bool {
        let has_objects = !state.namespace().trash_from(TrashPosition::FIRST, 1).is_empty();
        let has_purged = self.ledger.trash_search.has_purged_within(SPACE_WAIT_MAX, now);
        (has_objects || has_purged) && !self.ledger.holds_deletions
    }

    /// Has the cell's trash searched for these claims. Returns those for which it has nothing left.
    fn search_trash(&mut self, state: &MetaState, claims: &[Claim], now: Duration) -> Vec<Claim> {
        if !self.may_have_trash(state, now) {
            return claims.to_vec();
        }
        if self.awaits_purged_space(state, claims, now) {
            return Vec::new();
        }
        let search = &mut self.ledger.trash_search;
        let mut exhausted = Vec::new();
        let mut wanted = Vec::new();
        let mut total_bytes = 0u64;
        for &(id, since) in claims {
            let server =
                self.cluster.registry.get(id).filter(|server| state.cells().stores_in(&server.place.region));
            match server {
                Some(server) if !search.is_exhausted(id, since) => {
                    wanted.push(id);
                    let (_, size_bytes) = server.fill();
                    total_bytes = total_bytes.saturating_add(size_bytes);
                }
                _ => exhausted.push((id, since)),
            }
        }
        search.want(wanted, PURGE_BYTES_MIN.max(total_bytes / 100));
        exhausted
    }

    /// Handles the claims of a writer in another cell. Returns those for which this cell has nothing left.
    fn answer_claims(&mut self, state: &MetaState, claims: &[Claim], now: Duration) -> Vec<Claim> {
        if claims.iter().any(|(_, since)| now < *since + SPACE_WAIT_MAX) {
            // A new leader may not delete yet, and can recognise a purge by its predecessor only from the deletions
            // that follow it. In both cases space may still come, so a recent claim is not reported as exhausted.
            let is_new_leader = self.ledger.awaits_timeline;
            if is_new_leader || (!self.ledger.holds_deletions && self.is_freeing(state, claims, now)) {
                return Vec::new();
            }
        }
        self.search_trash(state, claims, now)
    }

    /// Whether the last purge has yet to take effect. Another one before that would delete more than the writers need.
    fn awaits_purged_space(&mut self, state: &MetaState, claims: &[Claim], now: Duration) -> bool {
        if self.ledger.trash_search.has_purged_within(PURGE_LAG, now) {
            return true;
        }
        if !self.ledger.trash_search.has_purged_within(SPACE_WAIT_MAX, now) {
            return false;
        }
        self.is_freeing(state, claims, now)
    }

    /// Whether the cell's deletions are about to make room on a claimed server.
    fn is_freeing(&mut self, state: &MetaState, claims: &[Claim], now: Duration) -> bool {
        let freeing = self.space().freeing_servers(state, now);
        claims.iter().any(|(server, _)| freeing.contains(server)) || self.awaits_orphans(state, None, now)
    }
}

impl Service {
    /// Sends the claims of this master's writers to the leaders of the other cells.
    pub(super) fn send_trash_claims(&mut self, groups: &Groups, now: Duration) {
        let mut cells = BTreeSet::new();
        // A master of an earlier release would never answer.
        let root = groups.root().state();
        if root.format_version() >= FormatVersion::SITES {
            let uptime = now.saturating_sub(self.cluster.started);
            for cell in root.cell_map().cells.keys().copied().chain([CellId::ROOT]) {
                // A stale or missing report is no reason to give up: a cell is silent while it elects a leader.
                let silence = groups.reports().age(cell, now).unwrap_or(uptime);
                if silence < SPACE_WAIT_MAX {
                    cells.insert(cell);
                }
            }
        }
        self.cluster.trash_claims.follow_cells(&cells);
        let claims = self.cluster.trash_claims.take_due(now);
        if !claims.is_empty() {
            let servers = claims.into_iter().map(to_wire).collect();
            let claim = schema::TrashClaim { servers, sent_ns: nanoseconds(now) };
            self.cell_messages.send(Recipient::All, Body::TrashClaim(claim));
        }
    }

    /// Handles a master's claim in each cell that this master leads.
    pub(super) fn answer_trash_claim(
        &mut self,
        groups: &Groups,
        from: MasterId,
        claim: &schema::TrashClaim,
        now: Duration,
    ) {
        // The masters' clocks differ, so only the length of each wait carries over.
        let local = |claimed: &schema::ClaimedServer| {
            let waited = Duration::from_nanos(claim.sent_ns.saturating_sub(claimed.since_ns));
            (ServerId::from_raw(claimed.server), now.saturating_sub(waited))
        };
        let claims: Vec<Claim> = claim.servers.iter().map(local).collect();
        for group in groups.iter() {
            let Some(cell) = self.cells.led_mut(group.cell()) else { continue };
            let exhausted =
                cell.placer(&mut self.cluster, &mut self.out).answer_claims(group.state(), &claims, now);
            let exhausted: BTreeSet<Claim> = exhausted.into_iter().collect();
            let mut servers = claim.servers.clone();
            servers.retain(|claimed| exhausted.contains(&local(claimed)));
            if !servers.is_empty() {
                let answer =
                    schema::TrashExhausted { claimant: from.raw(), cell: group.cell().raw().into(), servers };
                self.cell_messages.send(Recipient::All, Body::TrashExhausted(answer));
            }
        }
    }

    /// Records a cell's answer, if it concerns a claim of this master.
    pub(super) fn record_trash_answer(
        &mut self,
        groups: &Groups,
        answer: &schema::TrashExhausted,
        now: Duration,
    ) {
        let Ok(cell) = crate::wire::read_cell(answer.cell) else { return };
        if answer.claimant != groups.root().config().id.raw() {
            return;
        }
        for claimed in &answer.servers {
            let server = ServerId::from_raw(claimed.server);
            let since = Duration::from_nanos(claimed.since_ns);
            // A later time is from before a restart of this master.
            if since <= now && self.cluster.registry.get(server).is_some() {
                self.cluster.trash_claims.record_answer(cell, server, since);
            }
        }
    }
}

fn to_wire((server, since): Claim) -> schema::ClaimedServer {
    schema::ClaimedServer { server: server.raw(), since_ns: nanoseconds(since) }
}

fn nanoseconds(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}
