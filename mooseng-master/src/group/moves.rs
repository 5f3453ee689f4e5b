//! Changes of the members' addresses: this master's claim, the claims of others, and what the leader records.
//!
//! A master has *moved* if its configured address differs from the one that the membership records. It then sends the
//! others a *claim* of the new address. They probe that address, and list it in their own claims once it answers.

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_meta::{Member, Membership, MetaState};
use mooseng_protocol::limits::TEXT_MAX;
use mooseng_types::address::Address;
use mooseng_types::{CellId, MasterId};

use super::routes::Routes;
use super::{AddressClaim, Effect, Group, GroupConfig};
use crate::multiregion::raft_multiregion::exchange_limit;
use crate::raft::{Node, Role};

/// The interval between claims.
const CLAIM_EVERY: Duration = Duration::from_millis(250);
/// How long an address on a local network may fail before another is considered.
pub(super) const PATIENCE: Duration = Duration::from_secs(1);

/// Claims this master's address, and follows the addresses of the other members.
pub(crate) struct AddressHandler<'a> {
    config: &'a GroupConfig,
    members: &'a Membership,
    node: &'a Node,
    state: &'a MetaState,
    routes: &'a mut Routes,
    next_claim: &'a mut Duration,
    effects: &'a mut Vec<Effect>,
    is_removed: bool,
    rtt_max: Duration,
}

impl Group {
    pub(crate) fn address_handler(&mut self) -> AddressHandler<'_> {
        let is_removed = self.is_removed();
        let rtt_max = self.rtt_max();
        AddressHandler {
            config: &self.config,
            members: &self.members,
            node: &self.node,
            state: &self.state,
            routes: &mut self.routes,
            next_claim: &mut self.next_claim,
            effects: &mut self.effects,
            is_removed,
            rtt_max,
        }
    }

    /// Whether this master has moved, and the others do not route to it yet: it has had no leader since. It may be a
    /// copy of a master that still runs at the old address.
    pub(crate) fn awaits_move(&self) -> bool {
        self.routes.has_moved(&self.config)
            && !self.routes.has_taken_part
            && !has_leader(&self.node, self.is_removed())
    }

    /// Returns the claimed addresses that the runtime is to try, beside the links.
    pub(crate) fn probes(&self) -> BTreeMap<MasterId, String> {
        self.routes.unreached_claims().collect()
    }
}

fn is_dialable(address: &str) -> bool {
    address.len() <= TEXT_MAX
        && Address::parse(address, 0).is_ok_and(|parsed| !parsed.is_wildcard() && parsed.port() > 0)
}

impl AddressHandler<'_> {
    pub(super) fn poll(&mut self, now: Duration) {
        if self.state.cell() != CellId::ROOT {
            return;
        }
        // The flag is set once the moved master has a leader, and is cleared when its new address is recorded.
        self.routes.has_taken_part = self.routes.has_moved(self.config)
            && (self.routes.has_taken_part || has_leader(self.node, self.is_removed));
        let applied = (self.members.epoch, self.state.applied_index());
        // A membership from another master is dropped once this one has applied as much.
        let has_caught_up = self.routes.later.take_if(|view| (view.epoch, view.index) <= applied).is_some();
        let has_changed = self.routes.follow(&self.members.members, now);
        let has_moved = self.routes.has_moved(self.config);
        let patience = exchange_limit(PATIENCE, self.rtt_max);
        let is_rerouted = self.routes.search(self.config, has_moved, patience, now);
        if is_rerouted || has_changed || has_caught_up {
            self.effects.push(Effect::Relink);
        }
    }

    /// Reports the masters to which the runtime now keeps links.
    pub(crate) fn linked(&mut self, links: &BTreeMap<MasterId, String>) {
        self.routes.keep_links(links);
    }

    pub(crate) fn probe_answered(&mut self, id: MasterId, address: &str) {
        self.routes.reached(id, address);
    }

    /// Returns this master's claim, if one is due. A master that hears from no leader claims too: it may have returned
    /// from an address that was recorded without its knowledge.
    pub(crate) fn take_claim(&mut self, now: Duration) -> Option<AddressClaim> {
        let follows = has_leader(self.node, self.is_removed);
        let has_moved = self.routes.has_moved(self.config);
        let reached: Vec<_> = self.routes.reached_claims().map(|(_, address)| address).collect();
        if follows && !has_moved && reached.is_empty() {
            // There is nothing to claim or to confirm, so the next claim is postponed.
            *self.next_claim = now + PATIENCE;
        }
        if now < *self.next_claim || self.is_removed {
            return None;
        }
        *self.next_claim = now + CLAIM_EVERY;
        Some(AddressClaim {
            address: self.config.address.clone(),
            last_index: self.node.last_index(),
            follows,
            reached,
        })
    }

    /// Handles the claim of another master.
    pub(crate) fn receive_claim(&mut self, from: MasterId, claim: AddressClaim, now: Duration) {
        self.routes.receive_claim(self.config, from, claim, now);
    }
}

impl Routes {
    /// Whether the configured address is to replace the recorded one. Others cannot dial a wildcard.
    fn has_moved(&self, own: &GroupConfig) -> bool {
        self.recorded(own.id).is_some_and(|recorded| {
            *recorded != own.address && (is_dialable(&own.address) || !is_dialable(recorded))
        })
    }

    pub(super) fn receive_claim(
        &mut self,
        own: &GroupConfig,
        from: MasterId,
        claim: AddressClaim,
        now: Duration,
    ) {
        let address = claim.address.clone();
        self.is_confirmed |= from != own.id && claim.reached.contains(&own.address);
        if from != own.id && is_dialable(&address) && self.claimed(from, claim, now) {
            tracing::info!(peer = %from, address, "a master claims a new address; the leader records it once the master answers there, unless it is a copy");
        }
    }
}

/// Whether this master leads, or hears from a leader.
fn has_leader(node: &Node, is_removed: bool) -> bool {
    let leads = node.role() == Role::Leader && !is_removed;
    leads || node.leader().is_some_and(|leader| node.is_active(leader))
}

/// Returns a member whose address the leader should record, with that address. Other cells follow the `root` group.
pub(super) fn next_move(group: &Group, root: Option<&Group>) -> Option<Member> {
    // This master's own move is recorded only after another has reached it there, because the address might resolve on
    // one machine only. The only voter needs no such confirmation.
    let is_only_voter =
        group.members.members.iter().all(|member| !member.voter || member.id == group.config.id);
    let may_record_own =
        group.routes.has_moved(&group.config) && (group.routes.is_confirmed || is_only_voter);
    group.state.membership().members.iter().find_map(|member| {
        let address = match root {
            Some(root) => &root.members.get(member.id)?.address,
            None if member.id == group.config.id && may_record_own => &group.config.address,
            None if member.id == group.config.id => return None,
            None => group.routes.accepted(member.id, group.node.matched(member.id))?,
        };
        (*address != member.address).then(|| Member { address: address.clone(), ..member.clone() })
    })
}
