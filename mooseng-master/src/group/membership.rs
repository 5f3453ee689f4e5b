//! Group membership from this master's side: bootstrap, joining, and detecting its own removal.
//!
//! A master with a new directory is in no group: it sends join requests to every configured master and does not vote.
//! If all of them send join requests, no group exists yet, and the one with the lowest number bootstraps it. The
//! exception is when any of them had a group whose log was damaged: an empty group must not replace it. The leader's
//! side of admission is in `change`.

pub(super) mod change;
mod handler;

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_meta::{Member, Membership};
use mooseng_types::{CellId, MasterId};

use super::routes::Routes;
use super::{Effect, Group, GroupConfig};
use crate::raft::{HardState, Persist, Recovered, Role};

/// The interval between join requests.
const JOIN_EVERY: Duration = Duration::from_millis(100);
/// A join request expires after this time unless it is repeated.
const JOIN_EXPIRY: Duration = Duration::from_secs(1);
/// The maximum number of pending join requests, and of members learned from other masters.
const MASTERS_MAX: usize = 32;
/// The index and term after which the log of a bootstrapped group starts. It is not 0, so that every later member needs
/// a snapshot, which identifies the bootstrapping master.
const BOOTSTRAP_BASE: (u64, u64) = (1, 1);

/// A pending join request.
#[derive(Clone, Debug)]
pub(crate) struct JoinRequest {
    pub(crate) id: MasterId,
    pub(crate) name: String,
    pub(crate) address: String,
    /// Whether the sender was in a group that may be unknown to this master.
    lost_group: bool,
    received_at: Duration,
}

/// The leader's record of what a master has acknowledged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Acknowledged {
    /// The last entry that the master has on disk.
    pub index: u64,
    /// The leader's term.
    pub term: u64,
    /// The epoch of the leader's group; 0 from a release without cells.
    pub epoch: u64,
}

/// Another master's reply to this master's Hello.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PeerHello {
    /// Its configured number.
    pub number: u64,
    /// The address that was dialed.
    pub address: String,
    /// The epoch of its root group.
    pub epoch: u64,
    /// What this master has acknowledged to the other, for each cell that the other leads.
    pub acknowledged: BTreeMap<CellId, Acknowledged>,
    /// The last index of this master's log when it connected, for each cell.
    pub had: BTreeMap<CellId, u64>,
}

/// The local, unreplicated membership state.
#[derive(Debug, Default)]
pub(crate) struct MembershipState {
    last_request: Duration,
    /// The join requests, by configured number.
    pub(super) join_requests: BTreeMap<u64, JoinRequest>,
    /// While this master has no group: the members that other masters have reported.
    pub(super) reported_members: Vec<(MasterId, String)>,
    pub(super) bootstrapping: bool,
    /// Whether it has been logged that no joining master may bootstrap a group.
    logged_lost: bool,
    /// The masters removed while this one was a member, by number. They must be notified.
    pub(super) left: BTreeMap<u64, (MasterId, String)>,
    /// The later epoch that was last claimed without confirmation.
    claimed_epoch: u64,
    /// Whether the group has excluded this master. This incarnation is never admitted again.
    pub(crate) removed: bool,
}

impl MembershipState {
    /// Returns the unexpired join requests.
    pub(crate) fn pending_joins(&self, now: Duration) -> impl Iterator<Item = &JoinRequest> {
        self.join_requests
            .values()
            .filter(move |join_request| now.saturating_sub(join_request.received_at) < JOIN_EXPIRY)
    }

    /// Drops expired join requests and returns whether another one fits.
    fn has_space(&mut self, now: Duration) -> bool {
        self.join_requests
            .retain(|_, join_request| now.saturating_sub(join_request.received_at) < JOIN_EXPIRY);
        self.join_requests.len() < MASTERS_MAX
    }
}

impl Group {
    /// Whether this master is in no group.
    pub(crate) fn is_outside(&self) -> bool {
        self.members.members.is_empty()
    }

    /// Bootstraps a group of only this master. The others are admitted in the usual way.
    pub(super) fn bootstrap(&mut self, now: Duration) {
        tracing::info!(cell = %self.cell(), "bootstrapping the master group");
        self.membership.bootstrapping = true;
        let (index, term) = BOOTSTRAP_BASE;
        let own = Member {
            id: self.config.id,
            name: self.config.name.clone(),
            address: self.config.address.clone(),
            voter: true,
            wants_vote: true,
        };
        self.state.bootstrap(index, term, Membership { epoch: 1, members: vec![own] });
        self.flush(now);
    }

    /// Starts the log once the store holds the new group.
    pub(super) fn finish_bootstrap(&mut self, now: Duration) {
        if !self.membership.bootstrapping {
            return;
        }
        self.membership.bootstrapping = false;
        let (index, term) = BOOTSTRAP_BASE;
        let hard_state = HardState { term, vote: 0, commit: index };
        self.members = self.state.membership().clone();
        let recovered = Recovered { hard_state, purged: BOOTSTRAP_BASE, entries: Vec::new() };
        self.node = change::node(&self.config, &self.members, index, recovered, now, &self.entropy);
        let snapshot = Some(BOOTSTRAP_BASE);
        self.effects.push(Effect::Persist(Persist { number: 0, snapshot, entries: Vec::new(), hard_state }));
        self.flushing.purged = index;
        self.effects.push(Effect::Relink);
    }

    /// Returns what a master has acknowledged, if this master leads.
    pub(crate) fn acknowledged_by(&self, id: MasterId) -> Option<Acknowledged> {
        let index = self.node.matched(id);
        let term = self.node.term();
        (self.node.role() == Role::Leader).then_some(Acknowledged { index, term, epoch: self.members.epoch })
    }

    /// Handles another master's reply to this master's Hello. It is trusted only if it comes from a master's address in
    /// the membership or configuration, since an incoming connection could claim anything.
    pub fn hello_received(&mut self, hello: &PeerHello) {
        self.membership_handler().hello_received(hello);
    }

    /// Returns the masters to connect to: the configured ones, the members, and those owed a reply. Addresses in the
    /// membership take precedence over configured ones.
    pub fn links(&self) -> BTreeMap<MasterId, String> {
        links(&self.config, &self.members, &self.membership, &self.routes)
    }
}

/// See [`Group::links`].
fn links(
    config: &GroupConfig,
    members: &Membership,
    membership: &MembershipState,
    routes: &Routes,
) -> BTreeMap<MasterId, String> {
    // The cell map may name a master that has left the cluster, and so has no address.
    let reachable = config.peers.iter().filter(|peer| !peer.address.is_empty());
    let configured = reachable.map(|peer| (peer.id, peer.id, peer.address.clone()));
    let link_to = |id: MasterId, address: &String| {
        (id.number(), id.raw(), routes.address(id).unwrap_or(address).clone())
    };
    let join_requests = membership
        .join_requests
        .values()
        .filter(|join_request| is_dialled(join_request, members, routes))
        .map(|join_request| link_to(join_request.id, &join_request.address));
    let reported = membership.reported_members.iter().map(|(id, address)| link_to(*id, address));
    // Another master may have sent a later membership than this one has applied.
    let later = routes.later.iter().flat_map(|view| &view.members);
    let current = members.members.iter().chain(later).map(|member| link_to(member.id, &member.address));
    let left = membership.left.values().map(|(id, address)| link_to(*id, address));
    // Each source yields (number, raw id, address). Of several entries with one number, the last in this chain wins.
    let by_number: BTreeMap<u64, (u64, String)> = configured
        .chain(reported)
        .chain(left)
        .chain(current)
        .chain(join_requests)
        .filter(|(number, ..)| *number != config.id.number())
        .map(|(number, id, address)| (number, (id, address)))
        .collect();
    by_number.into_values().map(|(id, address)| (MasterId::from_raw(id), address)).collect()
}

/// Whether the sender of a join request is dialled. There is one link for each number, so a newcomer must not displace
/// a member with its number that still answers at another address.
fn is_dialled(request: &JoinRequest, members: &Membership, routes: &Routes) -> bool {
    let predecessor = members.by_number(request.id.number());
    members.get(request.id).is_some()
        || predecessor.is_none_or(|old| old.address == request.address || !routes.is_connected(old))
}

#[cfg(test)]
mod tests;
