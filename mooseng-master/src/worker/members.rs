//! Makes a member of a shared directory follow the cell map: it admits and evicts peers, and leaves when it is asked to.
//!
//! The *cell map* is the root cell's list of all cells. A member also keeps a list of its *peers*, the other members,
//! in its own log. An attempt to remove a member ends with its *answer*: the member is either *sealed*, or accepts
//! writes again.

use mooseng_meta::event::{Event, EventRecord};
use mooseng_meta::members::Members;
use mooseng_meta::{CellMap, CellPhase, ClusterCommand, Command, MemberCommand, RoleStage};
use mooseng_types::{CellId, TimeNs};

use super::{Round, Worker};
use crate::multiregion::failover::promotion::Departure;

/// The member worker.
#[derive(Debug)]
pub(super) struct FollowMembers;

impl Worker for FollowMembers {
    fn name(&self) -> &'static str {
        "follow-members"
    }

    fn work(&mut self, round: &mut Round<'_>) {
        let cell = round.group.cell();
        let state = round.group.state();
        let Some(members) = state.members() else {
            return;
        };
        let Some(map) = round.root.map(|root| root.group.state().cell_map()) else {
            return;
        };
        let Some(junction) = map.junction_of(cell) else { return };
        let Some(listed) = map.cell(cell) else { return };
        if let Some(step) = next_change(cell, members, map) {
            if let MemberCommand::Evict(peer) = step {
                let path = String::from_utf8_lossy(&junction.path()).into_owned();
                let message =
                    format!("{path}: cell {} accepts no more changes from cell {}", cell.raw(), peer.raw());
                let event = Some(Event::new("cell", &path, &message));
                round.propose(ClusterCommand::RecordEvents {
                    records: vec![EventRecord { event, subject: None }],
                });
            }
            return round.propose(step);
        }
        let own = state.role();
        let seal = state.cells().cell_state();
        // The last member is removed like any other cell: only if it is empty.
        let is_last = own.stage == RoleStage::Steady && map.siblings(cell).next().is_none();
        if seal.is_sealed || is_last {
            return;
        }
        // `attempt` is the attempt at removal that this member has yet to answer, if any.
        let attempt = match listed.phase {
            CellPhase::Removing { attempt } if attempt > seal.answered_attempt => Some(attempt),
            _ => None,
        };
        // The query with the latest possible time finds any object in the trash.
        if let Some(attempt) = attempt
            && !state.namespace().trash_ending_by(TimeNs::from_raw(i64::MAX), 1).is_empty()
        {
            let steps = round.ledger.promotion.keep_for_trash(cell, attempt);
            return steps.into_iter().for_each(|step| round.propose(step));
        }
        let sessions =
            if own.flush_attempt().is_some() { state.session_table().sessions() } else { Vec::new() };
        // The member can leave without a loss if all of these hold:
        // - It is frozen, and so takes no more changes.
        // - Its log shows that a peer has acknowledged its state, or that it was never used.
        // - It has only its root, or the reports show a peer that can replace it.
        // - It is not installing a round.
        let has_nothing_unique = own.stage == RoleStage::Frozen
            && state.cells().has_nothing_unique()
            && (state.totals().inodes <= 1
                || members.peers.iter().any(|peer| round.reports.can_replace(*peer, state, round.now)))
            && state.imports().sources().iter().all(|(_, source)| !source.is_installing());
        let view = Departure { own, attempt, sessions: &sessions, has_nothing_unique };
        if let Some(step) = round.ledger.promotion.next_departure(round.now, &view) {
            // The log knows only that the peers have acknowledged a round, not whether they still have its data. It
            // would seal a frozen member whose peers lack data, so `Stay` unfreezes the member before the answer.
            if !has_nothing_unique
                && attempt.is_some_and(|attempt| step == Command::from(MemberCommand::Answer(attempt)))
            {
                round.propose(MemberCommand::Stay);
            }
            round.propose(step);
        }
    }
}

/// Returns a step that brings the logged peers closer to the map. The map may lag, so a peer is evicted only if the map
/// records its removal, not if it merely lacks the peer.
fn next_change(cell: CellId, members: &Members, map: &CellMap) -> Option<MemberCommand> {
    let is_new = |id: &CellId| !members.peers.contains(id) && !members.evicted.contains(id);
    let admission = map.siblings(cell).map(|sibling| sibling.id).find(is_new).map(MemberCommand::Admit);
    admission.or_else(|| {
        members.peers.iter().copied().find(|peer| map.was_removed(*peer)).map(MemberCommand::Evict)
    })
}

#[cfg(test)]
mod tests {
    use mooseng_meta::{Cell, MirrorSettings};

    use super::*;

    #[test]
    fn outdated_map_neither_evicts_nor_readmits() {
        let [own, old, new] = [1, 2, 3].map(CellId::from_raw);
        let cell = |id| {
            let region = String::new();
            let voters = vec![1];
            let settings = MirrorSettings::default();
            (id, Cell { id, junction: own, slot: 0, region, voters, phase: CellPhase::Active, settings })
        };
        let earlier = CellMap { cells: [own, old].map(cell).into(), ..CellMap::default() };
        let later =
            CellMap { cells: [own, new].map(cell).into(), removed: [old].into(), ..CellMap::default() };
        let mut members = Members { peers: [old].into(), ..Members::default() };
        assert_eq!(next_change(own, &members, &later), Some(MemberCommand::Admit(new)));
        members.peers.insert(new);
        assert_eq!(next_change(own, &members, &later), Some(MemberCommand::Evict(old)));
        let members = Members { peers: [new].into(), evicted: [old].into() };
        assert_eq!([&earlier, &later].map(|map| next_change(own, &members, map)), [None, None]);
    }
}
