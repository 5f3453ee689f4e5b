//! Group membership from this master's side: bootstrap, joining, and detecting its own removal.
//!
//! A master with a new directory is in no group: it sends join requests to every configured master and does not vote.
//! If all of them send join requests, no group exists yet, and the one with the lowest number bootstraps it. The
//! exception is when any of them had a group whose log was damaged: an empty group must not replace it. The leader's
//! side of admission is in `change`.

pub(super) mod change;

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_meta::{Member, Membership};
use mooseng_protocol::limits::TEXT_MAX;
use mooseng_types::{CellId, MasterId};

use super::{AddressClaim, Effect, Group, Join, PeerMessages, View};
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

    pub(super) fn poll_membership(&mut self, now: Duration) {
        self.forget_absent_successors(now);
        if self.storage.is_storeless {
            // The replies name all masters, which this one must reach.
            if self.cell() == CellId::ROOT {
                self.send_join_requests(now);
            }
        } else if self.is_outside() {
            self.send_join_requests(now);
            if self.assignment.is_none_or(|assignment| assignment.may_bootstrap) && self.all_are_joining(now)
            {
                self.bootstrap_unless_lost(now);
            }
        }
    }

    /// Drops the expired requests of masters that wanted to replace a member at another address, to dial that again.
    fn forget_absent_successors(&mut self, now: Duration) {
        let members = &self.members;
        let requests = &mut self.membership.join_requests;
        let before = requests.len();
        requests.retain(|number, request| {
            now.saturating_sub(request.received_at) < JOIN_EXPIRY
                || members.get(request.id).is_some()
                || members.by_number(*number).is_none_or(|member| member.address == request.address)
        });
        if requests.len() < before {
            self.relink();
        }
    }

    /// Whether the sender of a join request is dialled. It must not cut off a member that answers elsewhere.
    fn is_dialled(&self, request: &JoinRequest) -> bool {
        let predecessor = self.members.by_number(request.id.number());
        self.members.get(request.id).is_some()
            || predecessor.is_none_or(|old| old.address == request.address || !self.routes.is_connected(old))
    }

    fn send_join_requests(&mut self, now: Duration) {
        if now.saturating_sub(self.membership.last_request) < JOIN_EVERY
            && self.membership.last_request > Duration::ZERO
        {
            return;
        }
        self.membership.last_request = now;
        let join = Join {
            id: self.config.id,
            name: self.config.name.clone(),
            address: self.config.address.clone(),
            lost_group: self.config.lost_group || self.storage.is_storeless,
        };
        for to in self.links().into_keys() {
            let join = Some(join.clone());
            self.effects.push(Effect::Send(to, PeerMessages { join, ..self.empty_batch() }));
        }
    }

    /// Whether all configured masters are sending join requests, so that none can have a group.
    fn all_are_joining(&self, now: Duration) -> bool {
        let own = self.config.id.number();
        let mut others = self.config.peers.iter().filter(|peer| peer.id != own);
        let asks = |number: u64| {
            self.membership.pending_joins(now).any(|join_request| join_request.id.number() == number)
        };
        self.membership.reported_members.is_empty() && others.all(|peer| asks(peer.id))
    }

    fn bootstrap_unless_lost(&mut self, now: Duration) {
        let lost = |join_request: &JoinRequest| join_request.lost_group;
        let has_lost = self.config.lost_group || self.membership.pending_joins(now).any(lost);
        // A cell that the map lists as being created has no data to lose.
        if has_lost && !self.is_assigned() {
            if !std::mem::replace(&mut self.membership.logged_lost, true) {
                tracing::error!(
                    "all masters have lost their data, and at least one moved its data aside as damaged or has `bootstrap = false`; refusing to bootstrap an empty file system in its place; if other masters still run, add them to `peers`; see docs/masters.md"
                );
            }
            return;
        }
        let own = self.config.id.number();
        if self.config.peers.iter().all(|peer| peer.id >= own) && !self.membership.bootstrapping {
            self.bootstrap(now);
        }
    }

    /// Bootstraps a group of only this master. The others are admitted in the usual way.
    fn bootstrap(&mut self, now: Duration) {
        tracing::info!(cell = %self.cell(), "bootstrapping the master group");
        self.membership.bootstrapping = true;
        let (index, term) = BOOTSTRAP_BASE;
        self.state.bootstrap(index, term, Membership { epoch: 1, members: vec![self.own_member()] });
        self.flush(now);
    }

    fn own_member(&self) -> Member {
        Member {
            id: self.config.id,
            name: self.config.name.clone(),
            address: self.config.address.clone(),
            voter: true,
            wants_vote: true,
        }
    }

    /// Starts the log once the store holds the new group.
    pub(super) fn finish_bootstrap(&mut self, now: Duration) {
        if !std::mem::take(&mut self.membership.bootstrapping) {
            return;
        }
        let (index, term) = BOOTSTRAP_BASE;
        let hard_state = HardState { term, vote: 0, commit: index };
        self.members = self.state.membership().clone();
        let recovered = Recovered { hard_state, purged: BOOTSTRAP_BASE, entries: Vec::new() };
        self.node = change::node(&self.config, &self.members, index, recovered, now, &self.entropy);
        let snapshot = Some(BOOTSTRAP_BASE);
        self.effects.push(Effect::Persist(Persist { number: 0, snapshot, entries: Vec::new(), hard_state }));
        self.flushing.purged = index;
        self.relink();
    }

    /// Handles another master's join request or membership view.
    pub(super) fn receive_membership(&mut self, now: Duration, batch: &mut PeerMessages) {
        if let Some(join) = batch.join.take() {
            self.receive_join(now, join);
        }
        if let Some(view) = batch.view.take() {
            self.receive_view(&view);
        }
        // A non-member that sends Raft messages has been removed, unless it is a new member not yet known here.
        let sender = batch.messages.first().map(|message| MasterId::from_raw(message.from));
        if let Some(from) = sender.filter(|from| !self.is_outside() && self.members.get(*from).is_none()) {
            self.send_view(from);
        }
    }

    fn receive_join(&mut self, now: Duration, join: Join) {
        let id = join.id;
        if id.number() == 0 || id.number() == self.config.id.number() {
            return;
        }
        let known = self.membership.join_requests.contains_key(&id.number());
        if join.name.len().max(join.address.len()) > TEXT_MAX || (!known && !self.membership.has_space(now)) {
            return;
        }
        let fresh =
            self.membership.join_requests.get(&id.number()).is_none_or(|known| known.address != join.address);
        // A learner that was admitted at a wrong address knows no member to send a claim to. It has no vote to protect.
        if self.members.get(id).is_some_and(|member| !member.voter) {
            self.receive_claim(
                id,
                AddressClaim {
                    address: join.address.clone(),
                    last_index: u64::MAX,
                    ..AddressClaim::default()
                },
                now,
            );
        }
        let name = join.name;
        let address = join.address;
        let lost_group = join.lost_group;
        let join_request = JoinRequest { id, name, address, lost_group, received_at: now };
        self.membership.join_requests.insert(id.number(), join_request);
        if fresh {
            self.relink();
        }
        if !self.is_outside() {
            self.send_view(id);
        }
    }

    pub(super) fn send_view(&mut self, to: MasterId) {
        let epoch = self.members.epoch;
        let members = self.members.members.clone();
        let view = View { epoch, index: self.state.applied_index(), members };
        // The recipient can be this master: a forged message may claim its id, and it may be leader when it learns of
        // its removal.
        if to != self.config.id {
            self.effects.push(Effect::Send(to, PeerMessages { view: Some(view), ..self.empty_batch() }));
        }
    }

    fn receive_view(&mut self, view: &View) {
        if self.is_outside() {
            let members = view
                .members
                .iter()
                .take(MASTERS_MAX)
                .map(|member| (member.id, member.address.clone()))
                .collect();
            if self.membership.reported_members != members {
                self.membership.reported_members = members;
                self.relink();
            }
            return;
        }
        let there = view.members.iter().any(|member| member.id == self.config.id);
        let later = view.epoch == self.members.epoch && view.index > self.state.applied_index();
        if view.epoch > self.members.epoch {
            self.log_claimed_epoch(view.epoch)
        } else if later && !there {
            self.leave_permanently(view.epoch)
        } else if later
            && self.cell() == CellId::ROOT
            && self.routes.later.as_ref().is_none_or(|known| known.index < view.index)
        {
            self.routes.later = Some(view.clone());
            self.relink();
        }
    }

    /// Whether this group's epoch is earlier than one that a chunkserver or client has seen. Such a node must not use
    /// this group.
    pub(crate) fn is_of_an_earlier_epoch(&mut self, epoch: u64) -> bool {
        let later = !self.is_outside() && epoch > self.members.epoch;
        if later {
            self.log_claimed_epoch(epoch);
        }
        later
    }

    /// Returns what a master has acknowledged, if this master leads.
    pub(crate) fn acknowledged_by(&self, id: MasterId) -> Option<Acknowledged> {
        let index = self.node.matched(id);
        let term = self.node.term();
        (self.node.role() == Role::Leader).then_some(Acknowledged { index, term, epoch: self.members.epoch })
    }

    /// Logs an unconfirmed claim of a later epoch. Any peer could make one; a master of that epoch confirms it in its
    /// Hello reply.
    fn log_claimed_epoch(&mut self, epoch: u64) {
        if std::mem::replace(&mut self.membership.claimed_epoch, epoch) != epoch {
            tracing::warn!(
                epoch,
                own = self.members.epoch,
                "a peer claims a later group epoch that no known master has confirmed; ignoring the claim"
            );
        }
    }

    /// Whether the messages are of this epoch. A sender of an earlier epoch is sent the current view; messages of a
    /// later epoch are ignored.
    pub(super) fn is_of_this_epoch(&mut self, batch: &PeerMessages) -> bool {
        let own = self.peer_epoch();
        let theirs = batch.epoch;
        if own == 0 || theirs == 0 || own == theirs {
            return true;
        }
        match batch.messages.first() {
            _ if theirs > own => self.log_claimed_epoch(theirs),
            Some(message) => self.send_view(MasterId::from_raw(message.from)),
            None => {}
        }
        false
    }

    /// Handles another master's reply to this master's Hello. It is trusted only if it comes from a master's address in
    /// the membership or configuration, since an incoming connection could claim anything.
    pub fn hello_received(&mut self, hello: &PeerHello) {
        if self.cell() == CellId::ROOT {
            self.routes.connected(hello.number, &hello.address);
            // It may have missed changes of the group or lost its directory, and so know no address to reply to.
            if let Some(member) = self.members.by_number(hello.number).filter(|_| !self.is_removed()) {
                self.send_view(member.id);
            }
        }
        let at = |number: u64, address: &str| (number, address) == (hello.number, hello.address.as_str());
        let known = self.members.members.iter().any(|member| at(member.id.number(), &member.address))
            || self.config.peers.iter().any(|peer| at(peer.id, &peer.address));
        if self.is_outside() || !known {
            return;
        }
        // Each cell has its own epoch. Those of the other cells are confirmed by their reports.
        if self.cell() == CellId::ROOT && hello.epoch > self.members.epoch {
            return self.follow_recovery(hello.epoch);
        }
        let Some(&Acknowledged { index, term, epoch }) = hello.acknowledged.get(&self.cell()) else { return };
        // The group may have been started after the connection was made.
        let Some(&had) = hello.had.get(&self.cell()) else { return };
        let epoch = if epoch == 0 { hello.epoch } else { epoch };
        if epoch == self.members.epoch && term >= self.node.term() && index > had {
            self.lose_log(index, had);
        }
    }

    /// Leaves service because the log is shorter than what this master acknowledged to the leader. Continuing would let
    /// it vote and count toward a majority without the acknowledged entries.
    fn lose_log(&mut self, acknowledged: u64, had: u64) {
        if !std::mem::replace(&mut self.membership.removed, true) {
            let next = if self.is_assigned() {
                "Remove it from the cell and add it again"
            } else {
                "It moves its state aside and rejoins as a new master"
            };
            let why = format!(
                "this master had acknowledged the log up to entry {acknowledged}, and its log ends at {had}: its data directory is out of date, perhaps restored from a backup. {next}"
            );
            tracing::error!(cell = %self.cell(), "{why}");
            self.effects.push(Effect::LostLog(why));
        }
    }

    pub(crate) fn leave_permanently(&mut self, epoch: u64) {
        if !std::mem::replace(&mut self.membership.removed, true) {
            if self.is_assigned() {
                let why = format!("the cell's group continues without this master (epoch {epoch})");
                return self.effects.push(Effect::LeftBehind(why));
            }
            let number = self.config.id.number();
            let why = format!(
                "the group of masters continues without master {number}: it was removed, or excluded when the group was force-recovered (epoch {epoch}). Stop it; it can rejoin with an empty data directory"
            );
            tracing::error!("{why}");
            self.effects.push(Effect::LeftBehind(why));
        }
    }

    /// Returns the masters to connect to: the configured ones, the members, and those owed a reply. Addresses in the
    /// membership take precedence over configured ones.
    pub fn links(&self) -> BTreeMap<MasterId, String> {
        // The cell map may name a master that has left the cluster, and so has no address.
        let reachable = self.config.peers.iter().filter(|peer| !peer.address.is_empty());
        let configured = reachable.map(|peer| (peer.id, peer.id, peer.address.clone()));
        let of = |id: MasterId, address: &String| {
            (id.number(), id.raw(), self.routes.address(id).unwrap_or(address).clone())
        };
        let join_requests = self
            .membership
            .join_requests
            .values()
            .filter(|join_request| self.is_dialled(join_request))
            .map(|join_request| of(join_request.id, &join_request.address));
        let received_at = self.membership.reported_members.iter().map(|(id, address)| of(*id, address));
        let later = self.routes.later.iter().flat_map(|view| &view.members);
        let members = self.members.members.iter().chain(later).map(|member| of(member.id, &member.address));
        let left = self.membership.left.values().map(|(id, address)| of(*id, address));
        let by_number: BTreeMap<u64, (u64, String)> = configured
            .chain(received_at)
            .chain(left)
            .chain(members)
            .chain(join_requests)
            .filter(|(number, ..)| *number != self.config.id.number())
            .map(|(number, id, address)| (number, (id, address)))
            .collect();
        by_number.into_values().map(|(id, address)| (MasterId::from_raw(id), address)).collect()
    }

    pub(super) fn relink(&mut self) {
        self.effects.push(Effect::Relink);
    }
}

#[cfg(test)]
mod tests;
