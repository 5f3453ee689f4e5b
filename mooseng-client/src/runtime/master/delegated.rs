//! Sends delegated operations, and the contents among them, to the masters before any other request of this client.

use std::cell::Cell;
use std::collections::BTreeSet;

use mooseng_protocol::attribution::Attributed;
use mooseng_protocol::pb;
use mooseng_protocol::rpc::Rpc;
use mooseng_types::{FsError, InodeId};

use super::MasterClient;
use crate::common::interrupt;
use crate::pure::cache::RequestStamp;
use crate::pure::file::SmallOutcome;
use crate::pure::rpc::Kind;
use crate::pure::writeback::{Entry, Goal, Needs, OpQueue, Step};
use crate::runtime::held_slot::HeldSlot;
use crate::runtime::messages::batch::{self, Item};
use crate::runtime::op_queue::{ContentHost, Task};
use crate::runtime::revocations::{Revocations, Subject};
use crate::runtime::scoped::with_value;
use crate::{ClientError, Result};

thread_local! {
    /// What this thread's requests depend on; `None` for all queued operations.
    static NEEDS: Cell<Option<Needs>> = const { Cell::new(None) };
}

/// Sends the queue of delegated operations to the masters, in batches.
#[derive(Clone, Copy)]
pub(crate) struct OpSender<'a> {
    masters: &'a MasterClient,
}

impl MasterClient {
    pub(crate) fn op_sender(&self) -> OpSender<'_> {
        OpSender { masters: self }
    }

    /// Runs `requests`, which may pass the queued operations that they do not need while those wait for chunkservers.
    /// With [`Needs::Nothing`] they fail instead. An enclosing call takes precedence.
    pub(crate) fn overtaking_unrelated_ops<T>(needs: Needs, requests: impl FnOnce() -> T) -> T {
        with_value(&NEEDS, NEEDS.get().or(Some(needs)), requests)
    }

    /// Flushes all earlier delegated operations to the masters, except those that the request is
    /// [passing](MasterClient::overtaking_unrelated_ops).
    pub(crate) fn flush_ops(&self) -> Result<()> {
        let Some(count) = self.op_queue.unsent() else { return Ok(()) };
        let Some(needs) = NEEDS.get() else { return self.op_sender().reach(Goal::Sent { count }) };
        self.op_sender().reach(Goal::Passing { count, needs })?;
        if needs == Needs::Nothing && !self.op_queue.is_sent(count) {
            let last = "they wait for chunkservers".to_owned();
            return Err(ClientError::GaveUp { what: "flush delegated operations", after_ms: 0, last });
        }
        Ok(())
    }

    /// Like `flush_ops`, for a lookup in this directory. Returns the objects that the passed operations concern: the
    /// masters' attributes of those are out of date.
    pub(super) fn flush_ops_in(&self, directory: InodeId) -> Result<BTreeSet<InodeId>> {
        let Some(count) = self.op_queue.unsent() else { return Ok(BTreeSet::new()) };
        Self::overtaking_unrelated_ops(Needs::Object(directory), || self.flush_ops())?;
        Ok(self.op_queue.read(|queue| if queue.is_sent(count) { BTreeSet::new() } else { queue.concerned() }))
    }

    /// Sends a read-only request that concerns only this object.
    pub(super) fn query_about<R: Rpc>(
        &self,
        object: InodeId,
        what: &'static str,
        make: impl Fn(u64) -> R,
    ) -> Result<R::Reply> {
        Self::overtaking_unrelated_ops(Needs::Object(object), || self.query(what, make))
    }
}

impl OpSender<'_> {
    /// Takes the queue's steps until `goal` is reached.
    pub(crate) fn reach(&self, goal: Goal) -> Result<()> {
        loop {
            self.masters.failure().check()?;
            let fences_before = self.masters.revocations.fences();
            match self.masters.op_queue.next_step(goal, || self.masters.check_wait())? {
                (Step::Done, _) => {
                    debug_assert!(
                        !matches!(goal, Goal::Sent { count } if !self.masters.op_queue.is_sent(count)),
                        "a request overtakes delegated operations"
                    );
                    return Ok(());
                }
                (step, begun) => self.take_step(step, begun, fences_before)?,
            }
        }
    }

    /// The body of the thread that flushes delegated operations when they are due. Runs while the client exists.
    pub(crate) fn run_op_flusher(&self, is_alive: impl Fn() -> bool) {
        while let Some((task, fences_before)) =
            self.masters.op_queue.next_task(&is_alive, || self.masters.revocations.fences())
        {
            let done = match task {
                Task::Reserve => self.reserve_inodes(),
                Task::Flush => self.masters.flush_ops(),
                Task::Step(step, begun) => self.take_step(step, begun, fences_before),
            };
            if let Err(error) = done {
                tracing::warn!(%error, "failed to flush delegated operations or reserve inode numbers; retrying");
                self.masters.op_queue.pause();
            }
        }
    }

    fn reserve_inodes(&self) -> Result<()> {
        // A retry under another session is safe: unused inode numbers cost nothing.
        let request = |meta| pb::ReserveInodesRequest { meta: Some(meta) };
        let reply = self.masters.numbered(Kind::Query, "reserve inode numbers", request)?;
        self.masters.op_queue.reserved(InodeId::from_raw(reply.first), reply.count);
        Ok(())
    }

    /// Takes a step that was chosen when the client had seen `fences_before` fences.
    fn take_step(&self, step: Step, begun: RequestStamp, fences_before: u64) -> Result<()> {
        let host = self.masters.op_queue.host();
        match (step, host) {
            (Step::Send(entries), host) => {
                return self.flush_batch(entries, host.as_deref(), begun, fences_before);
            }
            (Step::Store(inodes), Some(host)) => host.store(inodes),
            (Step::FallBack(inodes), Some(host)) => host.fall_back(inodes),
            // The client was dropped without being closed, and its files with it.
            (Step::Store(_) | Step::FallBack(_), None) => return Err(FsError::Io.into()),
            (Step::Done | Step::Wait(_), _) => {}
        }
        Ok(())
    }

    /// Sends one batch, and reports the result to the queue and the files.
    fn flush_batch(
        &self,
        entries: Vec<Entry>,
        host: Option<&dyn ContentHost>,
        begun: RequestStamp,
        fences_before: u64,
    ) -> Result<()> {
        let queue = &self.masters.op_queue;
        let end_content = |file, outcome| {
            if let Some(host) = host {
                host.end(file, outcome, begun);
            }
        };

        let mut batch = Vec::with_capacity(entries.len());
        let mut is_complete = true;
        for entry in entries {
            match entry {
                Entry::Op(op) => batch.push(Item::Op(op)),
                Entry::Content(inode) => {
                    let Some(mut file) = queue.take_ready(inode) else {
                        is_complete = false;
                        queue.report(|queue, now| queue.lost(inode, now));
                        continue;
                    };
                    if host.is_some_and(|host| host.refresh(&mut file)) {
                        batch.push(Item::Content(Box::new(file)));
                    } else {
                        is_complete = false;
                        end_content(file, SmallOutcome::Failed(FsError::LocksRevoked.into()));
                    }
                }
            }
        }
        // Later operations may depend on the missing content, as a rename that replaces another file does.
        if !is_complete {
            self.requeue(batch);
            return Ok(());
        }

        // No interrupt ends the call, because a batch that is sent again under a new number could conflict with itself.
        let send = || Revocations::scope_since(Subject::Batch, fences_before, || self.send_batch(&batch));
        let answers = match batch::answers(interrupt::masked(send)) {
            Ok(answers) => answers,
            Err(error)
                if error.is(FsError::LocksRevoked) && self.masters.revocations.fences() != fences_before =>
            {
                self.requeue(batch);
                return Ok(());
            }
            Err(error) => {
                for file in batch.into_iter().filter_map(Item::into_content) {
                    end_content(file, SmallOutcome::Failed(error.clone()));
                }
                queue.failed();
                return Err(error);
            }
        };

        // The masters stop at the first refusal, so the rest of the batch stays queued.
        let (results, unanswered) = batch::distribute(batch, answers, |file, result| {
            let outcome = match result {
                Ok(attr) => SmallOutcome::Saved(queue.amended(attr)),
                Err(error) => SmallOutcome::Failed(error),
            };
            end_content(file, outcome);
        });
        queue.put_back(unanswered.into_iter());
        queue.on_reply(&results, begun);
        Ok(())
    }

    /// Returns a batch that was not applied. The queue drops what is fenced, and chooses the batch again.
    fn requeue(&self, batch: Vec<Item<HeldSlot>>) {
        self.masters.op_queue.put_back(batch.into_iter().filter_map(Item::into_content));
        self.masters.op_queue.failed();
    }

    fn send_batch(&self, batch: &[Item<HeldSlot>]) -> Result<pb::BatchReply> {
        let with_locks = self.masters.op_queue.read(|queue| OpQueue::with_locks(queue).clone());
        let users = self.masters.op_queue.read(|queue| batch::users(batch, queue.users()));
        // A retry under another session is safe: each change is applied once and overwrites nothing newer.
        self.masters
            .numbered(Kind::Query, "flush delegated operations", |meta| {
                Attributed::new(batch::request(meta, batch, &with_locks), &users)
            })
            .inspect(|reply| self.masters.charge_batch(reply))
    }
}
