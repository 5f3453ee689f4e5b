//! Exchanges join requests, views of the membership and epochs with the other masters, and notices this master's removal.
//!
//! A *view* is a master's list of the members, with the epoch and the log index at which it held.

use std::time::Duration;

use mooseng_meta::{Membership, MetaState};
use mooseng_protocol::limits::TEXT_MAX;
use mooseng_types::{CellId, MasterId};

use super::{
    Acknowledged, JOIN_EVERY, JOIN_EXPIRY, JoinRequest, MASTERS_MAX, MembershipState, PeerHello, links,
};
use crate::group::routes::Routes;
use crate::group::{
    AddressClaim, Assignment, Effect, Group, GroupConfig, Join, PeerMessages, View, first_term,
};
use crate::raft::Node;

/// This master's side of the group's membership: joining it, and learning that it continues without this master.
pub(crate) struct MembershipHandler<'a> {
    config: &'a GroupConfig,
    members: &'a Membership,
    state: &'a MetaState,
    /// The parameters from the cell map; `None` for a cell that is not in it.
    assignment: Option<Assignment>,
    is_storeless: bool,
    membership: &'a mut MembershipState,
    routes: &'a mut Routes,
    recovered_epoch: &'a mut u64,
    node: &'a mut Node,
    effects: &'a mut Vec<Effect>,
}

impl Group {
    pub(crate) fn membership_handler(&mut self) -> MembershipHandler<'_> {
        MembershipHandler {
            config: &self.config,
            members: &self.members,
            state: &self.state,
            assignment: self.assignment,
            is_storeless: self.storage.is_storeless,
            membership: &mut self.membership,
            routes: &mut self.routes,
            recovered_epoch: &mut self.recovered_epoch,
            node: &mut self.node,
            effects: &mut self.effects,
        }
    }
}

impl MembershipHandler<'_> {
    fn cell(&self) -> CellId {
        self.state.cell()
    }

    fn is_outside(&self) -> bool {
        self.members.members.is_empty()
    }

    /// See [`Group::peer_epoch`].
    fn peer_epoch(&self) -> u64 {
        self.members.epoch.max(*self.recovered_epoch)
    }

    /// Sends the join requests that are due. Returns whether this master is to bootstrap the group.
    pub(in crate::group) fn poll(&mut self, now: Duration) -> bool {
        self.forget_absent_successors(now);
        if self.is_storeless {
            // The replies name all masters, which this one must reach.
            if self.cell() == CellId::ROOT {
                self.send_join_requests(now);
            }
            return false;
        }
        if !self.is_outside() {
            return false;
        }

        self.send_join_requests(now);
        self.assignment.is_none_or(|assignment| assignment.may_bootstrap)
            && self.all_are_joining(now)
            && self.should_bootstrap(now)
    }

    /// Drops the expired requests of masters that wanted to replace a member at another address. Such a request can
    /// take the member's link, so the member is dialled again afterwards.
    fn forget_absent_successors(&mut self, now: Duration) {
        let members = self.members;
        let requests = &mut self.membership.join_requests;
        let before = requests.len();
        requests.retain(|number, request| {
            now.saturating_sub(request.received_at) < JOIN_EXPIRY
                || members.get(request.id).is_some()
                || members.by_number(*number).is_none_or(|member| member.address == request.address)
        });
        if requests.len() < before {
            self.effects.push(Effect::Relink);
        }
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
            lost_group: self.config.lost_group || self.is_storeless,
        };
        for to in links(self.config, self.members, self.membership, self.routes).into_keys() {
            let join = Some(join.clone());
            self.effects.push(Effect::Send(to, PeerMessages { join, ..PeerMessages::of(self.cell()) }));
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

    /// Whether this master has the lowest number, and no master has lost a group that an empty one would replace.
    fn should_bootstrap(&mut self, now: Duration) -> bool {
        let lost = |join_request: &JoinRequest| join_request.lost_group;
        let has_lost = self.config.lost_group || self.membership.pending_joins(now).any(lost);
        // A cell that the map lists as being created has no data to lose.
        if has_lost && self.assignment.is_none() {
            if !self.membership.logged_lost {
                self.membership.logged_lost = true;
                tracing::error!(
                    "all masters have lost their data, and at least one moved its data aside as damaged or has `bootstrap = false`; refusing to bootstrap an empty file system in its place; if other masters still run, add them to `peers`; see docs/masters.md"
                );
            }
            return false;
        }
        let own = self.config.id.number();
        self.config.peers.iter().all(|peer| peer.id >= own) && !self.membership.bootstrapping
    }

    /// Handles another master's join request or membership view.
    pub(in crate::group) fn receive(&mut self, now: Duration, batch: &mut PeerMessages) {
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

    pub(super) fn receive_join(&mut self, now: Duration, join: Join) {
        let id = join.id;
        if id.number() == 0 || id.number() == self.config.id.number() {
            return;
        }
        let known = self.membership.join_requests.contains_key(&id.number());
        let is_too_long = join.name.len() > TEXT_MAX || join.address.len() > TEXT_MAX;
        if is_too_long || (!known && !self.membership.has_space(now)) {
            return;
        }
        let has_new_address =
            self.membership.join_requests.get(&id.number()).is_none_or(|known| known.address != join.address);
        // A learner that was admitted at a wrong address knows no member to send a claim to, so its join request counts
        // as one. It has no vote to protect, so `u64::MAX` waives the check that its log is complete.
        if self.members.get(id).is_some_and(|member| !member.voter) {
            self.routes.receive_claim(
                self.config,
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
        if has_new_address {
            self.effects.push(Effect::Relink);
        }
        if !self.is_outside() {
            self.send_view(id);
        }
    }

    pub(in crate::group) fn send_view(&mut self, to: MasterId) {
        let epoch = self.members.epoch;
        let members = self.members.members.clone();
        let view = View { epoch, index: self.state.applied_index(), members };
        // The recipient can be this master: a forged message may claim its id, and it may be leader when it learns of
        // its removal.
        if to != self.config.id {
            self.effects
                .push(Effect::Send(to, PeerMessages { view: Some(view), ..PeerMessages::of(self.cell()) }));
        }
    }

    pub(super) fn receive_view(&mut self, view: &View) {
        if self.is_outside() {
            let members = view
                .members
                .iter()
                .take(MASTERS_MAX)
                .map(|member| (member.id, member.address.clone()))
                .collect();
            if self.membership.reported_members != members {
                self.membership.reported_members = members;
                self.effects.push(Effect::Relink);
            }
            return;
        }
        let is_listed = view.members.iter().any(|member| member.id == self.config.id);
        let later = view.epoch == self.members.epoch && view.index > self.state.applied_index();
        if view.epoch > self.members.epoch {
            self.log_claimed_epoch(view.epoch)
        } else if later && !is_listed {
            self.leave_permanently(view.epoch)
        } else if later
            && self.cell() == CellId::ROOT
            && self.routes.later.as_ref().is_none_or(|known| known.index < view.index)
        {
            // This master is behind, and keeps the newest view so that it can dial the members that it does not know.
            self.routes.later = Some(view.clone());
            self.effects.push(Effect::Relink);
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

    /// Logs an unconfirmed claim of a later epoch. Any peer could make one; a master of that epoch confirms it in its
    /// Hello reply.
    pub(super) fn log_claimed_epoch(&mut self, epoch: u64) {
        if self.membership.claimed_epoch != epoch {
            self.membership.claimed_epoch = epoch;
            tracing::warn!(
                epoch,
                own = self.members.epoch,
                "a peer claims a later group epoch that no known master has confirmed; ignoring the claim"
            );
        }
    }

    /// Whether the messages are of this epoch. A sender of an earlier epoch is sent the current view; messages of a
    /// later epoch are ignored.
    pub(in crate::group) fn is_of_this_epoch(&mut self, batch: &PeerMessages) -> bool {
        let own = self.peer_epoch();
        let theirs = batch.epoch;
        // An epoch of 0 is unknown, and matches any.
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
    pub(in crate::group) fn hello_received(&mut self, hello: &PeerHello) {
        if self.cell() == CellId::ROOT {
            self.routes.connected(hello.number, &hello.address);
            // The other master may have missed changes of the group or lost its directory, and so know no address to
            // reply to.
            if let Some(member) = self.members.by_number(hello.number)
                && !self.membership.removed
            {
                self.send_view(member.id);
            }
        }
        let is_sender =
            |number: u64, address: &str| (number, address) == (hello.number, hello.address.as_str());
        let known = self.members.members.iter().any(|member| is_sender(member.id.number(), &member.address))
            || self.config.peers.iter().any(|peer| is_sender(peer.id, &peer.address));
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
        // A release without cells sends 0 here.
        let epoch = if epoch == 0 { hello.epoch } else { epoch };
        // A current leader has an acknowledgement of more entries than this master's log had when it connected.
        if epoch == self.members.epoch && term >= self.node.term() && index > had {
            self.lose_log(index, had);
        }
    }

    /// Leaves service because the log is shorter than what this master acknowledged to the leader. Continuing would let
    /// it vote and count toward a majority without the acknowledged entries.
    fn lose_log(&mut self, acknowledged: u64, had: u64) {
        if !self.membership.removed {
            self.membership.removed = true;
            let next = if self.assignment.is_some() {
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
        if !self.membership.removed {
            self.membership.removed = true;
            if self.assignment.is_some() {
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

    /// Handles a later epoch that a known master has confirmed.
    fn follow_recovery(&mut self, epoch: u64) {
        if self.cell() != CellId::ROOT || self.state.cell_map().is_empty() {
            return self.leave_permanently(epoch);
        }
        if epoch > self.peer_epoch() {
            tracing::warn!(
                epoch,
                "cell 0 was force-recovered; waiting for its snapshot, while the other cells continue"
            );
            *self.recovered_epoch = epoch;
            self.node.step_down(first_term(epoch));
        }
    }
}
