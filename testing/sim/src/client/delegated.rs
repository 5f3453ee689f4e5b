//! Delegated operations of a client (see docs/design/leases.md).

use std::collections::BTreeSet;
use std::time::Duration;

use mooseng_client::cache::{OpTime, RequestStamp};
use mooseng_client::file::SmallOutcome;
use mooseng_client::messages::batch::{self, Item};
use mooseng_client::messages::names::attr_reply;
use mooseng_client::rpc::Kind;
use mooseng_client::writeback::{
    DelegatedOp, Entry, EntryName, Goal, LocalChange, OpResult, RejectedOp, Step,
};
use mooseng_client::{Caller, NewNode};
use mooseng_protocol::pb;
use mooseng_types::{FileKind, FileName, InodeId, SetAttr, TimeNs};

use super::call::Attr;
use super::process::{Process, Result};
use super::write_back::Job;
use crate::bug::Bug;
use crate::clock::EPOCH;

/// An acknowledgement and the master to send it to.
type Confirm = (u64, pb::AcknowledgeForgetRequest);

/// Polling interval for due work.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

pub(super) fn place_of((directory, name): (u64, &str)) -> EntryName {
    let name =
        FileName::parse(name.as_bytes()).unwrap_or_else(|_| panic!("a workload uses the name {name:?}"));
    (InodeId::from_raw(directory), name)
}

pub(super) fn new_node(kind: FileKind, mode: u32) -> NewNode {
    NewNode { kind, mode: mode as u16, rdev: 0, target: Vec::new(), caller: Caller::default() }
}

impl Process {
    /// Creates an object locally, if the directory is delegated to this client.
    pub(super) fn create_delegated(
        &self,
        place: (u64, &str),
        kind: FileKind,
        mode: u32,
        open: Option<u64>,
    ) -> Option<Attr> {
        let (parent, name) = place_of(place);
        self.change_delegated(|local| local.make(parent, &name, &new_node(kind, mode), 0, open))
            .map(Attr::from)
    }

    /// Removes a name locally under a delegation.
    pub(super) fn remove_delegated(&self, place: (u64, &str), is_directory: bool) -> Option<()> {
        let (parent, name) = place_of(place);
        self.change_delegated(|local| Some((local.remove(parent, &name, is_directory)?, ())))
    }

    /// Moves a name locally under a delegation.
    pub(super) fn rename_delegated(
        &self,
        from: (u64, &str),
        to: (u64, &str),
        may_replace: bool,
    ) -> Option<()> {
        let (from, to) = (place_of(from), place_of(to));
        self.change_delegated(|local| {
            Some((local.rename((from.0, &from.1), (to.0, &to.1), may_replace)?, ()))
        })
    }

    /// Changes attributes locally under a delegation.
    pub(super) fn setattr_delegated(&self, object: InodeId, change: SetAttr) -> Option<Attr> {
        self.change_delegated(|local| local.set(object, change)).map(Attr::from)
    }

    /// Requests the delegation of a file or directory.
    pub(super) async fn request_delegation(&self, object: InodeId) -> Result<bool> {
        let asked = self.timestamp();
        {
            let memory = &mut *self.memory();
            if !memory.delegated_ops.wants_delegation(&mut memory.cache, object, asked.at) {
                return Ok(false);
            }
        }
        let ask = |session| pb::GetAttrRequest { inode: object.raw(), session, delegate: true };
        let reply = attr_reply(&self.query_now("getattr", ask).await?)?;
        let now = self.timestamp();
        self.memory().cache.insert_delegation(&reply, asked, now.stamp, now.at);
        Ok(reply.delegated)
    }

    fn change_delegated<T>(
        &self,
        change: impl FnOnce(LocalChange<'_, Confirm>) -> Option<(DelegatedOp, T)>,
    ) -> Option<T> {
        let when = OpTime { asked: self.timestamp(), wall: self.wall() };
        let memory = &mut *self.memory();
        let (change, result) = change(LocalChange::begin(&mut memory.cache, &memory.delegated_ops, when)?)?;
        memory.delegated_ops.changed(change, when.asked.at);
        Some(result)
    }

    /// Returns the number of delegated operations performed.
    pub(super) fn changes(&self) -> u64 {
        self.memory().delegated_ops.count()
    }

    /// Whether the masters have the first `count` operations.
    pub(super) fn is_sent(&self, count: u64) -> bool {
        self.memory().delegated_ops.is_sent(count)
    }

    /// The time of day.
    pub(super) fn wall(&self) -> TimeNs {
        TimeNs::from_timespec(EPOCH, 0)
            .plus_ms(u64::try_from(self.port.now().as_millis()).unwrap_or(u64::MAX))
    }

    /// Sends all earlier delegated operations to the masters and waits for completion.
    pub(super) async fn flush_delegated(&self) -> Result<()> {
        let goal = self.memory().delegated_ops.flush_goal();
        self.reach(goal).await
    }

    /// Takes the queue's steps until `goal` is reached. For [`Goal::Due`], that is when it would have to wait.
    pub(super) async fn reach(&self, goal: Goal) -> Result<()> {
        loop {
            let begun = self.timestamp();
            let step = self.memory().delegated_ops.step(goal, begun.at);
            match step {
                Step::Done => return Ok(()),
                Step::Wait(_) if goal == Goal::Due => return Ok(()),
                Step::Wait(_) => self.port.sleep(POLL_INTERVAL).await,
                Step::Store(inodes) => self.take_contents(inodes),
                Step::FallBack(inodes) => {
                    self.memory()
                        .jobs
                        .extend(inodes.into_iter().map(|inode| Job::Flush { inode, is_ordered: true }));
                }
                Step::Send(entries) => Box::pin(self.send_batch(entries, begun)).await?,
            }
        }
    }

    async fn send_batch(&self, entries: Vec<Entry>, begun: RequestStamp) -> Result<()> {
        self.port.note(|| format!("batch: {entries:?}"));
        let item = |entry| match entry {
            Entry::Op(op) => Item::Op(op),
            Entry::Content(inode) => match self.memory().ready.remove(&inode) {
                Some(content) => Item::Content(Box::new(content)),
                None => panic!("the queue sends the content of {inode}, which is not stored"),
            },
        };
        let batch: Vec<_> = entries.into_iter().map(item).collect();
        let request = |meta| batch::request(meta, &batch, &BTreeSet::new());
        let answers =
            match batch::answers(self.numbered(Kind::Query, "flush delegated operations", request).await) {
                Ok(answers) => answers,
                Err(error) => {
                    for content in batch.into_iter().filter_map(Item::into_content) {
                        self.end_content(content, SmallOutcome::Failed(error.clone()), begun);
                    }
                    self.memory().delegated_ops.failed(self.port.now());
                    return Err(error);
                }
            };
        let (results, unanswered) = batch::distribute(batch, answers, |content, result| {
            let result = result.map(|attr| self.memory().delegated_ops.amend(attr));
            self.end_content(content, result.map_or_else(SmallOutcome::Failed, SmallOutcome::Saved), begun);
        });
        self.memory().ready.extend(unanswered.into_iter().map(|content| (content.inode, content)));
        self.batch_replied(&results, begun);
        Ok(())
    }

    fn batch_replied(&self, answers: &[OpResult], begun: RequestStamp) {
        let now = self.timestamp();
        let refused = {
            let memory = &mut *self.memory();
            memory.delegated_ops.on_reply(&mut memory.cache, answers, begun, now)
        };
        if let Some(RejectedOp { change, error, .. }) = refused {
            // Only a client that lost contact can conflict with another client's change.
            self.port.note(|| format!("{change:?} was refused: {error}"));
            if self.is_undisturbed() {
                self.oracle.borrow_mut().report_violation(format!(
                    "no_lost_name: {change:?} was performed under a delegation but refused: {error}"
                ));
            }
        }
        self.send_flushed_acks();
    }

    /// Sends this acknowledgement once the masters have all delegated operations.
    pub(super) fn ack_after_flush(&self, master: u64, request: pb::AcknowledgeForgetRequest) {
        if self.bug == Some(Bug::AckBeforeDelegatedOps) {
            return self.port.send_to_master(master, &request);
        }
        self.memory().delegated_ops.queue_ack((master, request));
        self.send_flushed_acks();
    }

    pub(super) fn send_flushed_acks(&self) {
        let confirmed = self.memory().delegated_ops.take_ready_acks();
        for (master, request) in confirmed {
            let still_delegated = self.still_delegated();
            self.port.send_to_master(master, &pb::AcknowledgeForgetRequest { still_delegated, ..request });
        }
    }

    /// Returns the directories with unsent operations, for a new leader.
    pub(super) fn dirty_directories(&self) -> Vec<u64> {
        self.memory().delegated_ops.directories().iter().map(|inode| inode.raw()).collect()
    }

    /// Sends due operations and reserves inode numbers, indefinitely.
    pub(super) async fn flush_delegated_loop(self) {
        loop {
            self.port.sleep(POLL_INTERVAL).await;
            if self.memory().delegated_ops.wants_numbers() {
                let request = |meta| pb::ReserveInodesRequest { meta: Some(meta) };
                if let Ok(reply) = self.numbered(Kind::Query, "reserve inode numbers", request).await {
                    self.memory().delegated_ops.reserved(InodeId::from_raw(reply.first), reply.count);
                }
            }
            // Operations that failed to send are retried.
            drop(self.reach(Goal::Due).await);
        }
    }
}
