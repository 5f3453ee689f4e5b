//! Group membership from this master's side: bootstrap, joining, and detecting its own removal.
//!
//! A master with a new directory is in no group: it sends join requests to every configured master and does not vote.
//! If all of them send join requests, no group exists yet, and the one with the lowest number bootstraps it. The
//! exception is when any of them had a group whose log was damaged: an empty group must not replace it. The leader's
//! side of admission is in `change`.

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_meta::{Member, Membership};
use mooseng_protocol::limits::TEXT_MAX;
use mooseng_types::{CellId, MasterId};

use super::{Effect, Group, Join, PeerMessages, View, change};
use crate::raft::{HardState, Persist, Recovered, Role};

/// The interval between join requests.
const KNOCK_EVERY: Duration = Duration::from_millis(100);
/// A join request expires after this time unless it is repeated.
const KNOCK_FOR: Duration = Duration::from_secs(1);
/// The maximum number of pending join requests, and of members learned from other masters.
const MASTERS_MAX: usize = 32;
/// The index and term after which the log of a bootstrapped group starts. It is not 0, so that every later member needs
/// a snapshot, which identifies the bootstrapping master.
const FOUNDED: (u64, u64) = (1, 1);

/// A pending join request.
#[derive(Clone, Debug)]
pub(crate) struct Knock {
    pub(crate) id: MasterId,
    pub(crate) name: String,
    pub(crate) address: String,
    /// Whether the sender was in a group that may be unknown to this master.
    lost_group: bool,
    heard: Duration,
}

/// The leader's record of what a master has acknowledged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Acknowledged {
    /// The last entry that the master has on disk.
    pub index: u64,
    /// The leader's term.
    pub term: u64,
}

/// Another master's reply to this master's Hello.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Greeting {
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
pub(crate) struct Door {
    knocked: Duration,
    /// The join requests, by configured number.
    pub(super) knocks: BTreeMap<u64, Knock>,
    /// While this master has no group: the members that other masters have reported.
    pub(super) heard_of: Vec<(MasterId, String)>,
    founding: bool,
    /// Whether it has been logged that no joining master may bootstrap a group.
    said_lost: bool,
    /// The masters removed while this one was a member, by number. They must be notified.
    pub(super) left: BTreeMap<u64, (MasterId, String)>,
    /// The later epoch that was last claimed without confirmation.
    doubted_epoch: u64,
    /// Whether the group has excluded this master. This incarnation is never admitted again.
    pub(crate) removed: bool,
}

impl Door {
    /// Returns the unexpired join requests.
    pub(crate) fn asking(&self, now: Duration) -> impl Iterator<Item = &Knock> {
        self.knocks.values().filter(move |knock| now.saturating_sub(knock.heard) < KNOCK_FOR)
    }

    /// Drops expired join requests and returns whether another one fits.
    fn has_room(&mut self, now: Duration) -> bool {
        self.knocks.retain(|_, knock| now.saturating_sub(knock.heard) < KNOCK_FOR);
        self.knocks.len() < MASTERS_MAX
    }
}

impl Group {
    /// Whether this master is in no group.
    pub(super) fn is_outside(&self) -> bool {
        self.members.members.is_empty()
    }

    pub(super) fn keep_group(&mut self, now: Duration) {
        if self.is_outside() {
            self.knock(now);
            if self.do_all_ask(now) {
                self.found_unless_lost(now);
            }
        }
    }

    fn knock(&mut self, now: Duration) {
        if now.saturating_sub(self.door.knocked) < KNOCK_EVERY && self.door.knocked > Duration::ZERO {
            return;
        }
        self.door.knocked = now;
        let join = Join {
            id: self.config.id,
            name: self.config.name.clone(),
            address: self.config.address.clone(),
            lost_group: self.config.lost_group,
        };
        for to in self.links().into_keys() {
            let join = Some(join.clone());
            self.effects.push(Effect::Send(to, PeerMessages { join, ..self.nothing_said() }));
        }
    }

    /// Whether all configured masters are sending join requests, so that none can have a group.
    fn do_all_ask(&self, now: Duration) -> bool {
        let own = self.config.id.number();
        let mut others = self.config.peers.iter().filter(|peer| peer.id != own);
        let asks = |number: u64| self.door.asking(now).any(|knock| knock.id.number() == number);
        self.door.heard_of.is_empty() && others.all(|peer| asks(peer.id))
    }

    fn found_unless_lost(&mut self, now: Duration) {
        let lost = |knock: &Knock| knock.lost_group;
        if self.config.lost_group || self.door.asking(now).any(lost) {
            if !std::mem::replace(&mut self.door.said_lost, true) {
                tracing::error!(
                    "no master has its data any more, and what at least one had is set aside as damaged: nothing is served, because an empty file system must not take its place; docs/operations.md says how to go on"
                );
            }
            return;
        }
        let own = self.config.id.number();
        if self.config.peers.iter().all(|peer| peer.id >= own) && !self.door.founding {
            self.found(now);
        }
    }

    /// Bootstraps a group of only this master. The others are admitted in the usual way.
    fn found(&mut self, now: Duration) {
        tracing::info!("founding the masters' group");
        self.door.founding = true;
        let (index, term) = FOUNDED;
        self.state.found(index, term, Membership { epoch: 1, members: vec![self.own_member()] });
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
    pub(super) fn founded(&mut self, now: Duration) {
        if !std::mem::take(&mut self.door.founding) {
            return;
        }
        let (index, term) = FOUNDED;
        let hard_state = HardState { term, vote: 0, commit: index };
        self.members = self.state.membership().clone();
        let recovered = Recovered { hard_state, purged: FOUNDED, entries: Vec::new() };
        self.node = change::node(&self.config, &self.members, index, recovered, now, &self.entropy);
        let snapshot = Some(FOUNDED);
        self.effects.push(Effect::Persist(Persist { number: 0, snapshot, entries: Vec::new(), hard_state }));
        self.flushing.purged = index;
        self.relink();
    }

    /// Handles another master's join request or membership view.
    pub(super) fn hear_of_group(&mut self, now: Duration, said: &mut PeerMessages) {
        if let Some(join) = said.join.take() {
            self.hear_knock(now, join);
        }
        if let Some(view) = said.view.take() {
            self.hear_view(&view);
        }
        // A non-member that sends Raft messages has been removed, unless it is a new member not yet known here.
        let stranger = said.messages.first().map(|message| MasterId::from_raw(message.from));
        if let Some(from) = stranger.filter(|from| !self.is_outside() && self.members.get(*from).is_none()) {
            self.send_view(from);
        }
    }

    fn hear_knock(&mut self, now: Duration, join: Join) {
        let id = join.id;
        if id.number() == 0 || id.number() == self.config.id.number() {
            return;
        }
        let known = self.door.knocks.contains_key(&id.number());
        if join.name.len().max(join.address.len()) > TEXT_MAX || (!known && !self.door.has_room(now)) {
            return;
        }
        let fresh = self.door.knocks.get(&id.number()).is_none_or(|known| known.address != join.address);
        let (name, address, lost_group) = (join.name, join.address, join.lost_group);
        let knock = Knock { id, name, address, lost_group, heard: now };
        self.door.knocks.insert(id.number(), knock);
        if fresh {
            self.relink();
        }
        if !self.is_outside() {
            self.send_view(id);
        }
    }

    pub(super) fn send_view(&mut self, to: MasterId) {
        let (epoch, members) = (self.members.epoch, self.members.members.clone());
        let view = View { epoch, index: self.state.applied_index(), members };
        // The recipient can be this master: a forged message may claim its id, and it may be leader when it learns of
        // its removal.
        if to != self.config.id {
            self.effects.push(Effect::Send(to, PeerMessages { view: Some(view), ..self.nothing_said() }));
        }
    }

    fn hear_view(&mut self, view: &View) {
        if self.is_outside() {
            let members = view
                .members
                .iter()
                .take(MASTERS_MAX)
                .map(|member| (member.id, member.address.clone()))
                .collect();
            if self.door.heard_of != members {
                self.door.heard_of = members;
                self.relink();
            }
            return;
        }
        let there = view.members.iter().any(|member| member.id == self.config.id);
        let later = view.epoch == self.members.epoch && view.index > self.state.applied_index();
        match () {
            () if view.epoch > self.members.epoch => self.doubt_epoch(view.epoch),
            () if later && !there => self.leave_for_good(view.epoch),
            () => {}
        }
    }

    /// Whether this group's epoch is earlier than one that a chunkserver or client has seen. Such a node must not use
    /// this group.
    pub(crate) fn is_of_an_earlier_epoch(&mut self, epoch: u64) -> bool {
        let later = !self.is_outside() && epoch > self.members.epoch;
        if later {
            self.doubt_epoch(epoch);
        }
        later
    }

    /// Returns what a master has acknowledged, if this master leads.
    pub(crate) fn acknowledged_by(&self, id: MasterId) -> Option<Acknowledged> {
        let (index, term) = (self.node.matched(id), self.node.term());
        (self.node.role() == Role::Leader).then_some(Acknowledged { index, term })
    }

    /// Logs an unconfirmed claim of a later epoch. Any peer could make one; a master of that epoch confirms it in its
    /// Hello reply.
    fn doubt_epoch(&mut self, epoch: u64) {
        if std::mem::replace(&mut self.door.doubted_epoch, epoch) != epoch {
            tracing::warn!(
                epoch,
                own = self.members.epoch,
                "somebody speaks of a later making of the group, of which no master that this one knows has told"
            );
        }
    }

    /// Whether the messages are of this epoch. A sender of an earlier epoch is sent the current view; messages of a
    /// later epoch are ignored.
    pub(super) fn is_of_this_epoch(&mut self, said: &PeerMessages) -> bool {
        let (own, theirs) = (self.members.epoch, said.epoch);
        if own == 0 || theirs == 0 || own == theirs {
            return true;
        }
        match said.messages.first() {
            _ if theirs > own => self.doubt_epoch(theirs),
            Some(message) => self.send_view(MasterId::from_raw(message.from)),
            None => {}
        }
        false
    }

    /// Handles another master's reply to this master's Hello. It is trusted only if it comes from a master's address in
    /// the membership or configuration, since an incoming connection could claim anything.
    pub fn greeted(&mut self, said: &Greeting) {
        let at = |number: u64, address: &str| (number, address) == (said.number, said.address.as_str());
        let known = self.members.members.iter().any(|member| at(member.id.number(), &member.address))
            || self.config.peers.iter().any(|peer| at(peer.id, &peer.address));
        if self.is_outside() || !known {
            return;
        }
        // The epochs of the other groups rise with the root's.
        if self.cell() == CellId::ROOT && said.epoch > self.members.epoch {
            return self.leave_for_good(said.epoch);
        }
        let Some(&Acknowledged { index, term }) = said.acknowledged.get(&self.cell()) else { return };
        let had = said.had.get(&self.cell()).copied().unwrap_or(0);
        if said.epoch == self.members.epoch && term >= self.node.term() && index > had {
            self.lose_log(index, had);
        }
    }

    /// Leaves service because the log is shorter than what this master acknowledged to the leader. Continuing would let
    /// it vote and count toward a majority without the acknowledged entries.
    fn lose_log(&mut self, acknowledged: u64, had: u64) {
        if !std::mem::replace(&mut self.door.removed, true) {
            let why = format!(
                "this master had acknowledged the log up to entry {acknowledged}, and its log ends at {had}: its data directory is of an earlier time, perhaps restored from a backup. It forgets what it has and comes back as a new master"
            );
            tracing::error!("{why}");
            self.effects.push(Effect::LostLog(why));
        }
    }

    pub(crate) fn leave_for_good(&mut self, epoch: u64) {
        if !std::mem::replace(&mut self.door.removed, true) {
            let number = self.config.id.number();
            let why = format!(
                "the group of masters goes on without master {number}: it was removed, or left behind when the group was made anew (epoch {epoch}). Stop it; with an empty data directory it may be let in again"
            );
            tracing::error!("{why}");
            self.effects.push(Effect::LeftBehind(why));
        }
    }

    /// Returns the masters to connect to: the configured ones, the members, and those owed a reply. Addresses in the
    /// membership take precedence over configured ones.
    pub fn links(&self) -> BTreeMap<MasterId, String> {
        let configured = self.config.peers.iter().map(|peer| (peer.id, peer.id, peer.address.clone()));
        let of = |id: MasterId, address: &String| (id.number(), id.raw(), address.clone());
        let knocks = self.door.knocks.values().map(|knock| of(knock.id, &knock.address));
        let heard = self.door.heard_of.iter().map(|(id, address)| of(*id, address));
        let members = self.members.members.iter().map(|member| of(member.id, &member.address));
        let left = self.door.left.values().map(|(id, address)| of(*id, address));
        let by_number: BTreeMap<u64, (u64, String)> = configured
            .chain(heard)
            .chain(left)
            .chain(members)
            .chain(knocks)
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
