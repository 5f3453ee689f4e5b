//! The divergence check. Each replica reports the rolling hash of its state, and the leader compares them. A diverged
//! replica is taken out of service before it sends further replies.

pub(crate) mod digests;

use mooseng_types::MasterId;

use super::divergence::digests::Divergence;
use super::{DivergenceNotice, Effect, Group, PeerMessages};
use crate::raft::Role;

impl Group {
    /// Handles another master's state hash or divergence notice.
    pub(super) fn receive_digest(&mut self, reports: &PeerMessages) {
        if let Some(differs) = &reports.differs
            && differs.member == self.config.id
            && self.digests.recorded(differs.index) == Some(differs.theirs)
        {
            self.leave_service(differs.index, differs.theirs, differs.majority);
        }
        let Some(from) = reports.messages.first().map(|message| MasterId::from_raw(message.from)) else {
            return;
        };
        let Some((index, digest)) = reports.digest.filter(|_| self.node.role() == Role::Leader) else {
            return;
        };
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
        self.effects.push(Effect::Send(member, PeerMessages { differs, ..self.empty_batch() }));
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
