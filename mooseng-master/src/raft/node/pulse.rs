//! Pulses: the messages that another thread may send for a node whose own thread is blocked.
//!
//! A pulse is a heartbeat, or the reply to one, without a commit index or a lease request. It says only what the node
//! has already said in that term, so it is as safe as a delayed message. It postpones an election, and renews no lease.

use raft::eraftpb::MessageType;

use super::{Node, Role};
use crate::raft::Message;

/// A heartbeat or its reply.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pulse {
    from: u64,
    to: u64,
    term: u64,
    kind: MessageType,
}

impl Pulse {
    pub(crate) fn message(self) -> Message {
        let Self { from, to, term, kind } = self;
        Message { kind: kind as u32, from, to, term, ..Message::default() }
    }
}

impl Node {
    /// Returns a leader's pulses for all members, or a follower's for its leader. There are none before the term is
    /// durable.
    pub(crate) fn pulses(&self) -> impl Iterator<Item = Pulse> {
        let from = self.raw.raft.id;
        let term = self.term();
        let leader = self.raw.raft.leader_id;
        let leads = self.role() == Role::Leader;
        let kind = if leads { MessageType::MsgHeartbeat } else { MessageType::MsgHeartbeatResponse };
        let (submitted_term, term_output) = self.term_submitted;
        let is_term_durable = submitted_term == term && term_output <= self.persisted;
        let may_send = is_term_durable && !self.is_handing_over();
        let members = &self.raw.store().conf_state;
        let all = members.voters.iter().chain(&members.learners).copied();
        all.filter(move |to| may_send && *to != from && (leads || *to == leader)).map(move |to| Pulse {
            from,
            to,
            term,
            kind,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::testing::{NOW, campaign, drain_output, from, node};
    use super::*;

    /// Runs a node for two seconds in which it receives only this pulse, every 50 ms.
    fn receive(node: &mut Node, pulse: Pulse) -> Duration {
        for ms in (10..=2000).step_by(10) {
            let now = Duration::from_millis(ms);
            if ms % 50 == 0 {
                node.step(now, pulse.message());
            }
            node.tick(now);
            drain_output(node);
        }
        Duration::from_secs(2)
    }

    #[test]
    fn pulses_keep_the_leader_and_renew_no_lease() {
        let mut leader = node(3);
        campaign(&mut leader);
        leader.step(NOW, from(3, MessageType::MsgRequestVoteResponse, 1));
        drain_output(&mut leader);
        leader.step(NOW, Message { index: 1, ..from(3, MessageType::MsgAppendResponse, 1) });
        let beats: Vec<Pulse> = leader.pulses().collect();
        assert_eq!(beats.iter().map(|beat| beat.to).collect::<Vec<_>>(), [1, 3]);

        let mut follower = node(3);
        let beat = Pulse { from: 1, to: 2, ..beats[0] };
        follower.step(NOW, beat.message());
        assert_eq!(follower.pulses().count(), 0, "the term is not durable");
        receive(&mut follower, beat);
        assert_eq!((follower.role(), follower.term()), (Role::Follower, 1));
        let replies: Vec<Pulse> = follower.pulses().collect();
        assert_eq!(replies.iter().map(|reply| reply.to).collect::<Vec<_>>(), [1]);

        let now = receive(&mut leader, Pulse { from: 3, to: 2, ..replies[0] });
        assert_eq!(leader.role(), Role::Leader);
        assert!(!leader.may_serve_reads(now));
    }
}
