//! Asks the masters for the cluster's state, as an administrator. `None` means that there is no answer yet.

use std::sync::Arc;

use mooseng_protocol::handshake::Caller;
use mooseng_protocol::pb::{self, ChunkCondition};
use mooseng_protocol::principal::Role;
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::status::CallError;

use crate::fleet::Fleet;
use crate::link::{Link, MASTERS, new_caller};

/// An administrator's connections to all masters.
pub(crate) struct Observer {
    fleet: Arc<Fleet>,
    caller: Caller,
    links: [Option<Link>; MASTERS],
    /// The master that last answered as the leader.
    pub(crate) leader: usize,
}

impl Observer {
    pub(crate) fn new(fleet: &Arc<Fleet>) -> Self {
        let caller = new_caller(&fleet.keys, Role::Admin, "observer");
        Self { fleet: Arc::clone(fleet), caller, links: Default::default(), leader: 0 }
    }

    fn ask<R: Rpc>(&mut self, master: usize, request: &R) -> Option<R::Reply> {
        let connect = || Link::connect(&self.fleet.masters[master], &self.caller).ok();
        let mut link = self.links[master].take().or_else(connect)?;
        let reply = link.call(request);
        link.pushes.clear();
        self.links[master] = (!matches!(reply, Err(CallError::Transport(_)))).then_some(link);
        reply.ok()
    }

    /// Returns the chunk totals, which only the leader has.
    pub(crate) fn health(&mut self) -> Option<pb::ChunkHealthReply> {
        let first = self.leader;
        (first..first + MASTERS).find_map(|master| {
            let health = self.ask(master % MASTERS, &pb::ChunkHealthRequest {})?;
            self.leader = master % MASTERS;
            Some(health)
        })
    }

    /// Returns the leader's status.
    pub(crate) fn status(&mut self) -> Option<pb::ClusterStatusReply> {
        self.health()?;
        self.ask(self.leader, &pb::ClusterStatusRequest {}).filter(|status| role(status) == "leader")
    }

    /// Whether both a master and the leader see that master as a voter, and it has no predecessor left.
    pub(crate) fn votes(&mut self, master: usize) -> bool {
        let own = self.ask(master, &pb::ClusterStatusRequest {});
        own.is_some_and(|own| matches!(role(&own), "follower" | "leader"))
            && self.status().is_some_and(|status| {
                let votes = |it: &pb::MasterStatus| it.voter && matches!(&*it.role, "follower" | "leader");
                status.joining.is_empty()
                    && status.masters.len() == MASTERS
                    && status.masters.iter().all(votes)
            })
    }
}

fn role(status: &pb::ClusterStatusReply) -> &str {
    status.cells.first().map_or("", |cell| &cell.role)
}

/// Returns the number of chunks that lack a good copy.
pub(crate) fn at_risk(health: &pb::ChunkHealthReply) -> u64 {
    let harmless = [ChunkCondition::OverGoal, ChunkCondition::Misplaced];
    // A chunk can be in several conditions.
    health
        .conditions
        .iter()
        .filter(|it| !harmless.contains(&it.condition()))
        .map(|it| it.chunks)
        .max()
        .unwrap_or(0)
}

/// Whether the leader has checked all chunks, and none lacks a copy.
pub(crate) fn is_healthy(health: &pb::ChunkHealthReply) -> bool {
    health.complete && !health.provisional && at_risk(health) == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn health_needs_a_complete_count_and_no_lacking_copy() {
        let health = |complete, condition: ChunkCondition| pb::ChunkHealthReply {
            complete,
            conditions: vec![pb::ConditionCount { condition: condition.into(), chunks: 1 }],
            ..Default::default()
        };
        assert!(is_healthy(&health(true, ChunkCondition::OverGoal)));
        assert!(!is_healthy(&health(false, ChunkCondition::OverGoal)));
        assert!(!is_healthy(&health(true, ChunkCondition::Endangered)));
        assert!(!is_healthy(&pb::ChunkHealthReply {
            provisional: true,
            ..health(true, ChunkCondition::OverGoal)
        }));
    }
}
