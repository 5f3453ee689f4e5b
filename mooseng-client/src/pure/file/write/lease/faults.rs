//! Fault handling of a write lease: which server to exclude, when to retry, and when data is lost. Pure.

use std::sync::Arc;
use std::time::Duration;

use mooseng_types::{ChunkCause, ServerId};

use super::{Copies, Phase, Shortage, WriteLease};
use crate::pure::chunk::{Fault, Grant};
use crate::pure::file::action::Prepare;
use crate::pure::file::write::failures::{FailureHistory, GRACE};

/// The consequence of a fault for the failed request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FaultOutcome {
    /// Retry, at the time and under the grant that the lease specifies.
    Again,
    /// The disks are full, so the data cannot be stored.
    Full,
    /// No writable copy is left.
    NoWritableCopy,
}

impl WriteLease {
    /// Handles a failed request under `grant`. Failures under an older grant are ignored.
    pub(crate) fn failed(&mut self, grant: &Grant, fault: Fault, now: Duration) -> FaultOutcome {
        let outcome = self.apply_fault(grant, fault, now);
        // A request without a reply may still be in the network. If its repetition took another path under the same
        // version, it could arrive last, and undo later writes.
        let is_unanswered = matches!(fault.cause, ChunkCause::Silent | ChunkCause::Unreachable);
        if is_unanswered && self.is_newest(grant.chunk.identity()) {
            self.must_fence = true;
            if self.phase != Phase::Granting {
                self.phase = Phase::Wanted;
            }
        }
        outcome
    }

    fn apply_fault(&mut self, grant: &Grant, fault: Fault, now: Duration) -> FaultOutcome {
        // A fault that names no server of the chain is attributed to the first one.
        let first = grant.servers.first().map(|placement| placement.server);
        let server =
            fault.server.filter(|server| grant.servers.iter().any(|at| at.server == *server)).or(first);
        // Failures during a grant request are ignored too: a second request would yield yet another grant.
        if !self.is_newest(grant.chunk.identity()) || self.phase == Phase::Granting {
            return FaultOutcome::Again;
        }
        if let Phase::Preparing { running } = &mut self.phase {
            *running = false;
        }
        self.failures.pause(now, fault.cause);
        let Some(server) = server else {
            self.phase = Phase::Wanted;
            return FaultOutcome::Again;
        };
        if let Some(code) = grant.code() {
            return self.shard_failed(code, server, fault.cause, now);
        }
        match fault.cause {
            // The chunk already exists on its servers, so the leader is asked for space. For a new chunk, in the next
            // arm, it is enough to exclude the full server.
            ChunkCause::Full if self.confirmed > 0 || self.adopted.is_some() || !self.fresh => {
                if self.ask_for_space(server, now) {
                    return FaultOutcome::Again;
                }
                self.failures = FailureHistory::default();
                if grant.servers.len() > 1 {
                    self.copies = Copies::Diverged;
                }
                return FaultOutcome::Full;
            }
            ChunkCause::Full => {
                self.note_full(server);
                self.exclude(server);
            }
            ChunkCause::Damaged | ChunkCause::NoCopy | ChunkCause::Stale
                if grant.servers.len() == 1 && self.failures.lasts(now) >= GRACE =>
            {
                return FaultOutcome::NoWritableCopy;
            }
            ChunkCause::Fenced | ChunkCause::TokenExpired | ChunkCause::TokenInvalid => {
                // A sealed copy refuses the version of a lease that is still held.
                self.params.renew |= fault.cause == ChunkCause::Fenced;
                self.phase = Phase::Wanted;
            }
            // All acknowledged data was synced, so the copy has lost none, and continues under a new version.
            ChunkCause::Interrupted if !self.is_unsynced() => {
                self.params.renew = true;
                self.phase = Phase::Wanted;
            }
            ChunkCause::Interrupted => self.copy_interrupted(grant, server),
            // A client-side timeout names no server; the chain is retried and then reports which one is silent.
            ChunkCause::Silent if fault.server.is_some() => self.exclude_unavailable(grant, server),
            ChunkCause::Busy
            | ChunkCause::Garbled
            | ChunkCause::Stopping
            | ChunkCause::Unreachable
            | ChunkCause::Silent => {
                if self.failures.grace_is_over(server, fault.cause, now, self.timers) {
                    self.exclude_unavailable(grant, server);
                }
            }
            _ => self.exclude(server),
        }
        FaultOutcome::Again
    }

    /// Handles a copy that may have lost unsynced data. It is excluded only after another copy has accepted a request,
    /// and moves to the end of the chain until then: if all copies are in doubt, readers already use the first.
    fn copy_interrupted(&mut self, grant: &Grant, server: ServerId) {
        self.interrupted.insert(server);
        let mut reordered = grant.clone();
        reordered.servers.sort_by_key(|at| self.interrupted.contains(&at.server));
        let head = |grant: &Grant| grant.servers.first().map(|at| at.server);
        if head(grant) == Some(server) && head(&reordered) != Some(server) {
            self.grant = Some(Arc::new(reordered));
        } else if !self.is_lost() {
            self.exclude(server);
        }
    }

    /// Excludes a server that does not respond, unless it may have unsynced data that other copies have lost.
    fn exclude_unavailable(&mut self, grant: &Grant, server: ServerId) {
        let (interrupted, others): (Vec<_>, Vec<_>) =
            grant.servers.iter().map(|at| at.server).partition(|id| self.interrupted.contains(id));
        if interrupted.is_empty() || interrupted.contains(&server) {
            self.exclude(server);
        } else if others.len() > 1 {
            // Several copies may still have the data, so the interrupted ones leave the chain first.
            for id in interrupted {
                self.exclude(id);
            }
        } else {
            // Only this server may still have the data, so the chain is retried unchanged.
            self.params.renew = true;
            self.phase = Phase::Wanted;
        }
    }

    /// Raises the version before the next write, so that no request sent under `grant` can overwrite that write.
    pub(crate) fn fence_writes(&mut self, grant: &Grant) {
        if !self.is_newest(grant.chunk.identity()) {
            return;
        }
        self.must_fence = true;
        if self.phase != Phase::Granting {
            self.params.renew = true;
            self.phase = Phase::Wanted;
        }
    }

    /// Requests a new grant that names this server as failed.
    pub(crate) fn exclude(&mut self, server: ServerId) {
        if !self.params.failed.contains(&server) {
            self.params.failed.push(server);
        }
        self.phase = Phase::Wanted;
    }

    /// Whether every server in the chain has lost the unsynced data.
    pub(crate) fn is_lost(&self) -> bool {
        self.is_unsynced()
            && self.phase == Phase::Held
            && self.grant.as_ref().is_some_and(|grant| {
                grant.servers.iter().all(|placement| self.interrupted.contains(&placement.server))
            })
    }

    /// Abandons unsynced data, which is reported as lost. The copies keep what they have; the truncation is repeated if
    /// it may have been lost, and the inline content is rewritten.
    pub(crate) fn give_up_unsynced(&mut self) {
        self.synced = self.confirmed;
        self.blocks.drop_punches();
        if let Some(patch) = &mut self.patch {
            patch.drop_confirmed();
        }
        self.interrupted.clear();
        self.prepare.extend(self.cut.map(Prepare::Cut));
        self.prepare.extend(self.fill.clone().map(Prepare::Fill));
        if !self.prepare.is_empty() {
            self.prepared = false;
            self.phase = Phase::Preparing { running: false };
        }
    }

    /// Records a failed grant request.
    pub(crate) fn not_granted(&mut self, now: Duration) {
        self.phase = Phase::Wanted;
        self.avoided.clear();
        if self.has_reported_shortage() {
            self.shortage = Shortage::Found;
        }
        self.failures.pause(now, ChunkCause::Unreachable);
    }

    /// Resets a lease that the masters report as no longer held, and returns whether acknowledged data is lost. The
    /// failure history is kept, so that the next request does not repeat the same wait.
    pub(crate) fn reset(&mut self) -> bool {
        let lost = self.is_at_risk();
        let number = self.number;
        let failures = std::mem::take(&mut self.failures);
        let requests_in_flight = self.requests_in_flight;
        let closing = self.closing;
        let syncing = self.syncing;
        // The copies may still have the written blocks.
        let mut blocks = std::mem::take(&mut self.blocks);
        blocks.drop_punches();
        *self = Self {
            requests_in_flight,
            closing,
            syncing,
            failures,
            blocks,
            timers: self.timers,
            ..Self::new(number)
        };
        lost
    }
}
