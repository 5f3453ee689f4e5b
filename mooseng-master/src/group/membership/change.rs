//! Membership changes: how the leader chooses them, and how they are applied.
//!
//! The leader admits the initially configured masters during bootstrap, any new incarnation of a member (one that lost
//! its disk), and any master that an administrator names. Each joins as a learner, receives a snapshot, and becomes a
//! voter once it has caught up.

use std::sync::Arc;
use std::time::Duration;

use mooseng_env::Entropy;
use mooseng_meta::{Member, Membership, MetaState};
use mooseng_protocol::group_entry::MemberNote;
use mooseng_types::MasterId;

use crate::group::moves::next_move;
use crate::group::{Effect, Group, GroupConfig, JoinRequest, Peer};
use crate::raft::{LogEntry, MembershipChange, Node, NodeConfig, Recovered, Role};

impl Group {
    /// Proposes one change toward the desired membership. Returns whether there is nothing to do.
    pub(crate) fn reconcile_membership(&mut self, root: Option<&Self>, now: Duration) -> bool {
        // A membership change is proposed without a ticket, so a waiting proposal that has none may be an earlier
        // change that is still pending.
        if self.waiting.values().any(|(_, ticket)| ticket.is_none()) {
            return false;
        }
        // A new address is recorded by adding the member again in its role. In every release, that changes only its
        // details.
        let add_again = |member: Member| {
            let id = member.id;
            let change =
                if member.voter { MembershipChange::Voter(id) } else { MembershipChange::Learner(id) };
            (change, member)
        };
        let Some((change, member)) = next_move(self, root).map(add_again).or_else(|| next_change(self, now))
        else {
            return true;
        };
        tracing::info!(
            ?change,
            name = member.name,
            address = member.address,
            "changing the group membership"
        );
        // A change that is refused now is found again later.
        drop(self.propose_change(change, &member, None));
        false
    }

    /// Applies a committed membership change.
    pub(crate) fn apply_change(&mut self, logged: &LogEntry) {
        let Some((change, details)) = read_change(logged) else {
            tracing::error!(
                index = logged.index,
                "a committed membership change cannot be decoded; run the same release on all masters"
            );
            std::process::abort();
        };
        if !self.node.apply_change(logged.index, change) {
            return self.state.skip(logged.index);
        }
        let id = change.node();
        match change {
            MembershipChange::Remove(_) => {
                self.membership.left.insert(id.number(), (id, details.address));
                self.members.remove(id);
            }
            MembershipChange::Voter(_) | MembershipChange::Learner(_) => self.members.put(Member {
                id,
                name: details.name,
                address: details.address,
                voter: matches!(change, MembershipChange::Voter(_)),
                wants_vote: details.wants_vote,
            }),
        }
        self.state.set_membership(logged.index, self.members.clone());
        self.flushing.group_changed = logged.index;
        self.membership.join_requests.retain(|_, join_request| join_request.id != id);
        self.effects.push(Effect::Relink);
        if self.node.role() == Role::Leader && change == MembershipChange::Remove(id) {
            self.membership_handler().send_view(id);
        }
    }
}

/// Returns the member details that are logged with a change.
pub(crate) fn member_note(member: &Member) -> MemberNote {
    let Member { id, name, address, voter: _, wants_vote } = member;
    MemberNote { id: id.raw(), name: name.clone(), address: address.clone(), wants_vote: *wants_vote }
}

/// Decodes the membership change and the member details of an entry.
pub(crate) fn read_change(logged: &LogEntry) -> Option<(MembershipChange, MemberNote)> {
    let (change, context) = MembershipChange::of_entry(logged)?;
    Some((change, MemberNote::decode(context)?))
}

fn learner(join_request: &JoinRequest, wants_vote: bool) -> Member {
    Member {
        id: join_request.id,
        name: join_request.name.clone(),
        address: join_request.address.clone(),
        voter: false,
        wants_vote,
    }
}

/// Returns the applied membership. In a cluster created before membership was stored in the state, it comes from the
/// configuration.
pub(crate) fn group_of(config: &GroupConfig, state: &MetaState, recovered: &Recovered) -> Membership {
    // A joining master may have seen a term, but has no entries until it receives a snapshot.
    let (purged_index, _) = recovered.purged;
    let blank = state.applied_index() == 0 && purged_index == 0 && recovered.entries.is_empty();
    if blank { state.membership().clone() } else { known_group(state, &config.peers) }
}

/// Returns the membership stored in the state, or the configured one if the state predates stored membership.
pub(crate) fn known_group(state: &MetaState, peers: &[Peer]) -> Membership {
    let group = state.membership().clone();
    if !group.members.is_empty() {
        return group;
    }
    let member = |peer: &Peer| Member {
        id: MasterId::from_raw(peer.id),
        name: peer.name.clone(),
        address: peer.address.clone(),
        voter: true,
        wants_vote: true,
    };
    Membership { epoch: 1, members: peers.iter().map(member).collect() }
}

/// Creates the consensus core of a master whose membership is `group` as of the entry `applied`.
pub(crate) fn node(
    config: &GroupConfig,
    group: &Membership,
    applied: u64,
    recovered: Recovered,
    now: Duration,
    entropy: &Arc<dyn Entropy>,
) -> Node {
    let node_config = NodeConfig {
        id: config.id,
        voters: group.voters(),
        learners: group.learners(),
        heartbeat: config.heartbeat,
        election: config.election,
        applied,
        keep_bytes: config.log_keep_bytes,
    };
    Node::new(&node_config, recovered, now, Arc::clone(entropy))
}

/// Returns the next step in admitting a master: as a learner, in place of its predecessor, or as a voter.
fn next_change(group: &Group, now: Duration) -> Option<(MembershipChange, Member)> {
    let bootstrapping = group.state.settings().is_none();
    let configured = |number: u64| group.config.peers.iter().any(|peer| peer.id == number);
    // A non-member is admitted if it replaces an inactive member with its number, or, while the cluster is being
    // bootstrapped, if it is a configured master.
    let wanted = |join_request: &&JoinRequest| {
        let old = group.members.by_number(join_request.id.number());
        group.members.get(join_request.id).is_none()
            && match old {
                Some(old) => !group.node.is_active(old.id),
                None => bootstrapping && configured(join_request.id.number()),
            }
    };
    if let Some(join_request) = group.membership.pending_joins(now).find(wanted) {
        let wants_vote = group.members.by_number(join_request.id.number()).is_none_or(|old| old.wants_vote);
        return Some((MembershipChange::Learner(join_request.id), learner(join_request, wants_vote)));
    }
    // A learner that has caught up first displaces its inactive predecessor, and then becomes a voter if it wants to.
    let ready = |member: &&Member| !member.voter && group.node.has_caught_up(member.id);
    for member in group.members.members.iter().filter(ready) {
        let old = group.members.members.iter().find(|other| {
            other.id != member.id
                && other.id.number() == member.id.number()
                && !group.node.is_active(other.id)
        });
        if let Some(old) = old {
            return Some((MembershipChange::Remove(old.id), old.clone()));
        }
        if member.wants_vote {
            return Some((MembershipChange::Voter(member.id), member.clone()));
        }
    }
    None
}
