//! What the write lease of an erasure-coded chunk does about failed servers (docs/design/erasure-coding.md). Pure.

use std::collections::VecDeque;
use std::time::Duration;

use mooseng_types::{ChunkCause, Code, ServerId};

use super::{FaultOutcome, Phase, WriteLease};
use crate::pure::chunk::Grant;

/// What the shard on a failed server is worth if that server returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Shard {
    /// It has every acknowledged write.
    Complete,
    /// It has missed a write, or its server has refused it.
    Unusable,
}

/// The failed servers of an erasure-coded chunk. Their shards are rebuilt after the commit.
#[derive(Debug, Default)]
pub(super) struct FailedShards {
    /// The servers that get no writes, oldest first. There are at most as many as parity shards.
    given_up: VecDeque<(ServerId, Shard)>,
    /// One more failed server, which can be given up only in exchange for another.
    surplus: Option<(ServerId, Shard)>,
}

impl FailedShards {
    /// Records a write that all servers of `grant` have acknowledged.
    pub(super) fn acknowledged(&mut self, grant: &Grant) {
        self.surplus = None;
        for (server, shard) in &mut self.given_up {
            let has_write = grant.servers.iter().any(|at| at.server == *server && !at.address.is_empty());
            if !has_write {
                *shard = Shard::Unusable;
            }
        }
    }

    /// Gives up the surplus server, and tries the oldest one with a complete shard again. This needs a new version:
    /// a late reply under the old one would otherwise acknowledge a write which that server has not received.
    pub(super) fn exchange(&mut self) {
        if let Some(surplus) = self.surplus.take()
            && let Some(position) = self.oldest_complete()
        {
            self.given_up.remove(position);
            self.given_up.push_back(surplus);
        }
    }

    /// Clears the addresses of the servers that get no writes.
    pub(super) fn mark(&self, grant: &mut Grant) {
        for placement in &mut grant.servers {
            if self.contains(placement.server) {
                placement.address.clear();
            }
        }
    }

    fn contains(&self, server: ServerId) -> bool {
        self.given_up.iter().any(|(given_up, _)| *given_up == server)
    }

    fn oldest_complete(&self) -> Option<usize> {
        self.given_up.iter().position(|(_, shard)| *shard == Shard::Complete)
    }
}

impl WriteLease {
    /// Handles a failed shard request. As many servers may fail as there are parity shards.
    pub(super) fn shard_failed(
        &mut self,
        code: Code,
        server: ServerId,
        cause: ChunkCause,
        now: Duration,
    ) -> FaultOutcome {
        let shard = match cause {
            ChunkCause::Fenced | ChunkCause::TokenExpired | ChunkCause::TokenInvalid => {
                self.phase = Phase::Wanted;
                return FaultOutcome::Again;
            }
            ChunkCause::Interrupted if !self.is_unsynced() => {
                self.params.renew = true;
                self.phase = Phase::Wanted;
                return FaultOutcome::Again;
            }
            ChunkCause::Busy
            | ChunkCause::Garbled
            | ChunkCause::Stopping
            | ChunkCause::Unreachable
            | ChunkCause::Silent => Shard::Complete,
            _ => Shard::Unusable,
        };
        // A silent server has had its time already, as in a chain.
        let gets_grace = shard == Shard::Complete && cause != ChunkCause::Silent;
        if gets_grace && !self.failures.grace_is_over(server, cause, now, self.timers) {
            return FaultOutcome::Again;
        }
        // Requests that were in flight repeat the fault.
        if self.failed_shards.contains(server) {
            return FaultOutcome::Again;
        }
        if self.failed_shards.given_up.len() < usize::from(code.parity()) {
            self.failed_shards.given_up.push_back((server, shard));
            self.must_fence = true;
            self.exclude(server);
            return FaultOutcome::Again;
        }

        // No further shard can be spared.
        match cause {
            ChunkCause::Busy | ChunkCause::Garbled | ChunkCause::Stopping => {}
            ChunkCause::Unreachable | ChunkCause::Silent => self.report_surplus(server, shard),
            ChunkCause::Full if self.ask_for_space(server, now) => {}
            ChunkCause::Full => return FaultOutcome::NoWritableCopy,
            _ if self.failed_shards.oldest_complete().is_some() => self.report_surplus(server, shard),
            _ => return FaultOutcome::NoWritableCopy,
        }
        FaultOutcome::Again
    }

    /// Requests a new version for an exchange. The request names all failed servers, so that the leader can end the
    /// wait for one whose disk another server has adopted.
    fn report_surplus(&mut self, server: ServerId, shard: Shard) {
        self.failed_shards.surplus = Some((server, shard));
        for (given_up, _) in self.failed_shards.given_up.clone() {
            self.exclude(given_up);
        }
        self.exclude(server);
    }
}
