//! The divergence check. Each replica reports the rolling hash of its state, and the leader compares them. A diverged
//! replica is taken out of service before it sends further replies.

pub(crate) mod digests;

use mooseng_meta::Membership;
use mooseng_types::{CellId, MasterId};

use self::digests::{Digests, Divergence};
use super::{DivergenceNotice, Effect, Group, GroupConfig, MembershipState, PeerMessages};
use crate::raft::{Node, Role};

/// Compares the members' state hashes, and takes a diverged replica out of service.
pub(super) struct DivergenceCheck<'a> {
    config: &'a GroupConfig,
    members: &'a Membership,
    node: &'a Node,
    cell: CellId,
    digests: &'a mut Digests,
    membership: &'a mut MembershipState,
    effects: &'a mut Vec<Effect>,
}

impl Group {
    pub(super) fn divergence_check(&mut self) -> DivergenceCheck<'_> {
        let cell = self.cell();
        DivergenceCheck {
            config: &self.config,
            members: &self.members,
            node: &self.node,
            cell,
            digests: &mut self.digests,
            membership: &mut self.membership,
            effects: &mut self.effects,
        }
    }
}

impl DivergenceCheck<'_> {
    /// Handles another master's state hash or divergence notice.
    pub(super) fn receive(&mut self, reports: &PeerMessages) {
        // A notice counts only if it names this incarnation, and a hash that this replica really had at that index.
        if let Some(differs) = &reports.differs
            && differs.member == self.config.id
            && self.digests.recorded(differs.index) == Some(differs.theirs)
        {
            self.leave_service(differs.index, differs.theirs, differs.majority);
        }
        let Some(from) = reports.messages.first().map(|message| MasterId::from_raw(message.from)) else {
            return;
        };
        let Some((index, digest)) = reports.digest else { return };
        if self.node.role() != Role::Leader {
            return;
        }
        self.digests.record_peer(from, index, digest);
        let members: Vec<MasterId> = self.members.members.iter().map(|member| member.id).collect();
        self.digests.retain(&members);
        let Some(Divergence { at, member, theirs, majority }) =
            self.digests.verdict(&members, self.config.id)
        else {
            return;
        };
        tracing::error!(%member, index = at, theirs, majority, "a master's state differs from the others'; taking it out of service");
        if member == self.config.id {
            return self.leave_service(at, theirs, majority);
        }
        let differs = Some(DivergenceNotice { index: at, theirs, majority, member });
        self.effects.push(Effect::Send(member, PeerMessages { differs, ..PeerMessages::of(self.cell) }));
    }

    fn leave_service(&mut self, index: u64, own: u64, others: u64) {
        let id = self.config.id;
        self.membership.removed = true;
        self.effects.push(Effect::OutOfService(format!(
            "master {} differs from the others in its state: at or before entry {index} its rolling hash is {own:016x}, theirs {others:016x}",
            id.number()
        )));
    }
}
