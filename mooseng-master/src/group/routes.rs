//! Decides at which address each other master is dialled, and when a move is recorded. Pure.
//!
//! A master at a new address may be a copy whose original still votes. Masters reply only over the links that they have
//! dialled, so a process takes part exactly if the others route to it. docs/design/masters.md gives the rules.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_meta::Member;
use mooseng_types::MasterId;

use super::{GroupConfig, View};

/// A claim expires after this time unless it is repeated.
const CLAIM_EXPIRY: Duration = Duration::from_secs(1);

/// A member's statement of its address.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct AddressClaim {
    pub(crate) address: String,
    /// The end of its log.
    pub(crate) last_index: u64,
    /// Whether the leader's messages reach it.
    pub(crate) follows: bool,
    /// The claimed addresses at which it has reached other members.
    pub(crate) reached: Vec<String>,
}

/// The way to one member.
#[derive(Debug, Default)]
struct Route {
    /// The address in the latest known membership.
    recorded: String,
    is_voter: bool,
    /// An address that is dialled instead.
    detour: Option<String>,
    /// When the dialled address was chosen, or last connected.
    since: Duration,
    /// Whether the recorded address has been tried in vain.
    is_vacant: bool,
    /// Its last claim of another address, and when that arrived.
    claim: Option<(AddressClaim, Duration)>,
    /// Whether it has answered at the claimed address.
    is_reached: bool,
}

/// The routes to the members of the root group, which all groups of a master use.
#[derive(Debug, Default)]
pub(super) struct Routes {
    members: BTreeMap<MasterId, Route>,
    /// The addresses of the established links, by node number.
    connected: BTreeMap<u64, String>,
    /// A membership from another master, until this one has applied as much.
    pub(super) later: Option<View>,
    /// Whether another master has reached this one at its configured address.
    pub(super) is_confirmed: bool,
    /// Whether this process has had a leader although its address is not recorded. It is no copy then.
    pub(super) has_taken_part: bool,
}

impl Routes {
    pub(super) fn connected(&mut self, number: u64, address: &str) {
        self.connected.insert(number, address.to_owned());
    }

    /// Returns whether there was a link.
    pub(super) fn disconnected(&mut self, number: u64) -> bool {
        self.connected.remove(&number).is_some()
    }

    pub(super) fn is_connected(&self, member: &Member) -> bool {
        self.connected.get(&member.id.number()) == Some(&member.address)
    }

    /// Forgets the links that the runtime closes because they are no longer `wanted`.
    pub(super) fn keep_links(&mut self, wanted: &BTreeMap<MasterId, String>) {
        self.connected.retain(|number, at| wanted.iter().any(|(id, to)| id.number() == *number && to == at));
    }

    /// Returns a member's address in the latest known membership.
    pub(super) fn recorded(&self, id: MasterId) -> Option<&str> {
        Some(&self.members.get(&id)?.recorded)
    }

    /// Returns the address at which a member is dialled.
    pub(super) fn address(&self, id: MasterId) -> Option<&String> {
        self.members.get(&id).map(|route| route.detour.as_ref().unwrap_or(&route.recorded))
    }

    /// Records a claim. Returns whether it names another address than before.
    pub(super) fn claimed(&mut self, id: MasterId, claim: AddressClaim, now: Duration) -> bool {
        let Some(route) = self.members.get_mut(&id).filter(|route| route.recorded != claim.address) else {
            return false;
        };
        let is_new = route.claim.as_ref().is_none_or(|(known, _)| known.address != claim.address);
        route.claim = Some((claim, now));
        if is_new {
            route.is_reached = false;
        }
        is_new
    }

    /// Returns the claimed addresses at which their members have answered.
    pub(super) fn reached_claims(&self) -> impl Iterator<Item = (MasterId, String)> {
        self.claims(true)
    }

    /// Returns the claimed addresses at which their members have not answered yet.
    pub(super) fn unreached_claims(&self) -> impl Iterator<Item = (MasterId, String)> {
        self.claims(false)
    }

    fn claims(&self, is_reached: bool) -> impl Iterator<Item = (MasterId, String)> {
        let routes = self.members.iter().filter(move |(_, route)| route.is_reached == is_reached);
        routes.filter_map(|(id, route)| Some((*id, route.claim.as_ref()?.0.address.clone())))
    }

    /// Records that a member has answered a probe.
    pub(super) fn reached(&mut self, id: MasterId, address: &str) {
        if let Some(route) = self.members.get_mut(&id) {
            route.is_reached |= route.claim.as_ref().is_some_and(|(claim, _)| claim.address == address);
        }
    }

    /// Returns the claimed address of a member if the leader may record it. The member must have answered there. It
    /// must also either hear from the leader already, or have failed at its old address and have the log up to
    /// `matched`, the last entry that it has acknowledged.
    pub(super) fn accepted(&self, id: MasterId, matched: u64) -> Option<&String> {
        let route = self.members.get(&id).filter(|route| route.is_reached)?;
        let (claim, _) = route.claim.as_ref()?;
        (claim.follows || (route.is_vacant && claim.last_index >= matched)).then_some(&claim.address)
    }

    /// Adopts the `applied` membership, or the later one. Returns whether an address has changed.
    pub(super) fn follow(&mut self, applied: &[Member], now: Duration) -> bool {
        let members = self.later.as_ref().map_or(applied, |view| &view.members);
        self.members.retain(|id, _| members.iter().any(|member| member.id == *id));
        let mut has_changed = false;
        for member in members {
            let new = || Route { recorded: member.address.clone(), since: now, ..Route::default() };
            let route = self.members.entry(member.id).or_insert_with(new);
            if route.recorded != member.address {
                *route = new();
                has_changed = true;
            }
            route.is_voter = member.voter;
        }
        has_changed
    }

    /// Tries another address of each member that has not answered for `patience`: the one that the member claims or, if
    /// this master `has_moved`, the one in its configuration. Returns whether an address has changed.
    pub(super) fn search(
        &mut self,
        own: &GroupConfig,
        has_moved: bool,
        patience: Duration,
        now: Duration,
    ) -> bool {
        for (id, route) in self.members.iter_mut().filter(|(id, _)| **id != own.id) {
            route.claim.take_if(|(_, at)| now >= *at + CLAIM_EXPIRY);
            if self.connected.get(&id.number()) == Some(route.detour.as_ref().unwrap_or(&route.recorded)) {
                route.since = now;
                // The dialled address works. If it is a detour, the recorded one still counts as vacant.
                route.is_vacant = route.detour.is_some();
            }
            route.is_vacant |= now >= route.since + patience;
        }
        let voters = || self.members.values().filter(|route| route.is_voter);
        // A voter has left its place only if its recorded address has failed and it claims another.
        let in_place = voters().filter(|route| !route.is_vacant || route.claim.is_none()).count();
        // Claims are followed only if this master has moved, or no majority of the voters is in place. Otherwise the
        // voters that have not moved can record the moves.
        let may_follow = has_moved || in_place <= voters().count() / 2;
        let mut has_changed = false;
        for (id, route) in
            self.members.iter_mut().filter(|(id, route)| **id != own.id && now >= route.since + patience)
        {
            let claimed = match &route.claim {
                Some((claim, _)) if may_follow => Some(&claim.address),
                _ => None,
            };
            let configured = own.peers.iter().find(|peer| has_moved && peer.id == id.number());
            let other = claimed.or(configured.map(|peer| &peer.address));
            // A detour that has failed too ends, so the attempts alternate with the recorded address.
            let detour =
                other.filter(|address| route.detour.is_none() && **address != route.recorded).cloned();
            if detour != route.detour {
                route.detour = detour;
                route.since = now;
                has_changed = true;
            }
        }
        has_changed
    }
}
