//! Changes of the members' addresses: this master's claim, the claims of others, and what the leader records.

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_meta::Member;
use mooseng_protocol::limits::TEXT_MAX;
use mooseng_types::address::Address;
use mooseng_types::{CellId, MasterId};

use super::{AddressClaim, Group};
use crate::multiregion::raft_multiregion::exchange_limit;

/// The interval between claims.
const CLAIM_EVERY: Duration = Duration::from_millis(250);
/// How long an address on a local network may fail before another is considered.
pub(super) const PATIENCE: Duration = Duration::from_secs(1);

impl Group {
    /// Whether the configured address is to replace the recorded one. Others cannot dial a wildcard.
    fn has_moved(&self) -> bool {
        let own = &self.config.address;
        self.routes
            .recorded(self.config.id)
            .is_some_and(|recorded| recorded != own && (is_dialable(own) || !is_dialable(recorded)))
    }

    fn has_leader(&self) -> bool {
        self.leads() || self.node.leader().is_some_and(|leader| self.node.is_active(leader))
    }

    /// Whether this master has moved, and the others do not route to it yet. It may be a copy.
    pub(crate) fn awaits_move(&self) -> bool {
        self.has_moved() && !self.routes.has_taken_part && !self.has_leader()
    }

    pub(super) fn poll_routes(&mut self, now: Duration) {
        if self.cell() != CellId::ROOT {
            return;
        }
        self.routes.has_taken_part = self.has_moved() && (self.routes.has_taken_part || self.has_leader());
        let applied = (self.members.epoch, self.state.applied_index());
        let has_caught_up = self.routes.later.take_if(|view| (view.epoch, view.index) <= applied).is_some();
        let has_changed = self.routes.follow(&self.members.members, now);
        let patience = exchange_limit(PATIENCE, self.rtt_max());
        if self.routes.search(&self.config, self.has_moved(), patience, now) || has_changed || has_caught_up {
            self.relink();
        }
    }

    /// Reports the masters to which the runtime now keeps links.
    pub(crate) fn linked(&mut self, links: &BTreeMap<MasterId, String>) {
        self.routes.keep_links(links);
    }

    /// Returns the claimed addresses that the runtime is to try, beside the links.
    pub(crate) fn probes(&self) -> BTreeMap<MasterId, String> {
        self.routes.claims(false).collect()
    }

    pub(crate) fn probe_answered(&mut self, id: MasterId, address: &str) {
        self.routes.reached(id, address);
    }

    /// Returns this master's claim, if one is due. One that hears from no leader claims too: it may have returned from
    /// an address that was recorded without its knowledge.
    pub(crate) fn take_claim(&mut self, now: Duration) -> Option<AddressClaim> {
        let follows = self.has_leader();
        let has_moved = self.has_moved();
        let reached: Vec<_> = self.routes.claims(true).map(|(_, address)| address).collect();
        if follows && !has_moved && reached.is_empty() {
            self.next_claim = now + PATIENCE;
        }
        if now < self.next_claim || self.is_removed() {
            return None;
        }
        self.next_claim = now + CLAIM_EVERY;
        Some(AddressClaim {
            address: self.config.address.clone(),
            last_index: self.node.last_index(),
            follows,
            reached,
        })
    }

    pub(crate) fn receive_claim(&mut self, from: MasterId, claim: AddressClaim, now: Duration) {
        let address = claim.address.clone();
        self.routes.is_confirmed |= from != self.config.id && claim.reached.contains(&self.config.address);
        if from != self.config.id && is_dialable(&address) && self.routes.claimed(from, claim, now) {
            tracing::info!(peer = %from, address, "a master claims a new address; the leader records it once the master answers there, unless it is a copy");
        }
    }

    /// Returns a member whose address the leader should record, with that address. Other cells follow the `root` group.
    pub(super) fn next_move(&self, root: Option<&Self>) -> Option<Member> {
        let is_only_voter =
            self.members.members.iter().all(|member| !member.voter || member.id == self.config.id);
        let moves = self.has_moved() && (self.routes.is_confirmed || is_only_voter);
        self.state.membership().members.iter().find_map(|member| {
            let address = match root {
                Some(root) => &root.members.get(member.id)?.address,
                None if member.id == self.config.id => moves.then_some(&self.config.address)?,
                None => self.routes.accepted(member.id, self.node.matched(member.id))?,
            };
            (*address != member.address).then(|| Member { address: address.clone(), ..member.clone() })
        })
    }
}

fn is_dialable(address: &str) -> bool {
    address.len() <= TEXT_MAX
        && Address::parse(address, 0).is_ok_and(|parsed| !parsed.is_wildcard() && parsed.port() > 0)
}
