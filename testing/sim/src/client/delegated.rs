//! Delegated operations of a client (see docs/design/leases.md).

use std::time::Duration;

use mooseng_client::cache::{AppliedOp, MetaCache, OpTime, RequestStamp};
use mooseng_client::file::SmallOutcome;
use mooseng_client::messages::names::{delegated_op, op_result};
use mooseng_client::rpc::Kind;
use mooseng_client::writeback::{
    DelegatedOp, Entry, EntryName, Goal, OpKind, OpQueue, OpResult, RejectedOp, Step,
};
use mooseng_client::{Caller, NewNode};
use mooseng_protocol::{convert, pb};
use mooseng_types::{FileKind, FileName, FsError, InodeId, NewObject, SetAttr, TimeNs};

use super::cache::attr_of;
use super::call::Attr;
use super::process::{Process, Result};
use super::write_back::Job;
use crate::bug::Bug;
use crate::clock::EPOCH;

/// An acknowledgement and the master to send it to.
type Confirm = (u64, pb::AcknowledgeForgetRequest);

/// Polling interval for due work.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

fn place_of((directory, name): (u64, &str)) -> Option<EntryName> {
    Some((InodeId::from_raw(directory), FileName::parse(name.as_bytes()).ok()?))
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
        let (place, mode) = (place_of(place)?, u16::try_from(mode).ok()?);
        self.change_delegated(|cache, changes, when| {
            let inode = changes.next_inode(when.asked.at)?;
            let new = NewObject { kind, mode, uid: 0, gid: 0, rdev: 0, target_bytes: 0 };
            let attr = cache.make((place.0, &place.1), &new, inode, when)?;
            let node = NewNode { kind, mode, rdev: 0, target: Vec::new(), caller: Caller::default() };
            let what = OpKind::Make { place, node, open };
            Some((DelegatedOp { inode, made: attr.ctime, what }, attr.into()))
        })
    }

    /// Removes a name locally under a delegation.
    pub(super) fn remove_delegated(&self, place: (u64, &str), is_directory: bool) -> Option<()> {
        let place = place_of(place)?;
        self.change_delegated(|cache, _, when| {
            let AppliedOp { inode, made, .. } = cache.remove_name((place.0, &place.1), is_directory, when)?;
            Some((DelegatedOp { inode, made, what: OpKind::Remove { place, is_directory } }, ()))
        })
    }

    /// Moves a name locally under a delegation.
    pub(super) fn rename_delegated(
        &self,
        from: (u64, &str),
        to: (u64, &str),
        may_replace: bool,
    ) -> Option<()> {
        let (from, to) = (place_of(from)?, place_of(to)?);
        self.change_delegated(|cache, _, when| {
            let done = cache.move_name((from.0, &from.1), (to.0, &to.1), may_replace, when)?;
            let AppliedOp { inode, replaced, made } = done;
            Some((DelegatedOp { inode, made, what: OpKind::Move { from, to, replaced } }, ()))
        })
    }

    /// Changes attributes locally under a delegation.
    pub(super) fn setattr_delegated(&self, object: InodeId, change: SetAttr) -> Option<Attr> {
        self.change_delegated(|cache, changes, when| {
            let is_file =
                cache.attr(object, when.asked.at).is_some_and(|known| known.attr.kind == FileKind::File);
            if is_file && !changes.may_set_file(when.asked.at) {
                return None;
            }
            let (attr, takes_rights_away) = cache.set_attributes(object, &change, when)?;
            let what = OpKind::Set { change, takes_rights_away };
            Some((DelegatedOp { inode: object, made: attr.ctime, what }, attr.into()))
        })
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
        let Some(reply) = attr_of(&self.query_now("getattr", ask).await?) else { return Ok(false) };
        let now = self.timestamp();
        self.memory().cache.apply_delegation(&reply, asked, now.stamp, now.at);
        Ok(reply.delegated)
    }

    fn change_delegated<T>(
        &self,
        change: impl FnOnce(&mut MetaCache, &OpQueue<Confirm>, OpTime) -> Option<(DelegatedOp, T)>,
    ) -> Option<T> {
        let when = OpTime { asked: self.timestamp(), wall: self.wall() };
        let memory = &mut *self.memory();
        if !memory.delegated_ops.may_change(when.asked.at) {
            return None;
        }
        let (change, result) = change(&mut memory.cache, &memory.delegated_ops, when)?;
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
                Step::Send(entries) => Box::pin(self.send_batch(&entries, begun)).await?,
            }
        }
    }

    async fn send_batch(&self, entries: &[Entry], begun: RequestStamp) -> Result<()> {
        self.port.note(|| format!("batch: {entries:?}"));
        let request = |meta| {
            let change = |entry: &Entry| match entry {
                Entry::Op(op) => delegated_op(op),
                Entry::Content(inode) => {
                    let change = self.memory().ready.get(inode).and_then(|content| content.change(meta));
                    change.unwrap_or_else(|| {
                        panic!("the queue sends the content of {inode}, which is not stored")
                    })
                }
            };
            pb::BatchRequest { meta: Some(meta), changes: entries.iter().map(change).collect() }
        };
        let reply = self.numbered(Kind::Query, "flush delegated operations", request).await;
        let (mut answers, mut results) = (reply.iter().flat_map(|reply| reply.answers.clone()), Vec::new());
        for entry in entries {
            let Entry::Content(inode) = entry else {
                results.extend(answers.next().map(op_result));
                continue;
            };
            let outcome = match (answers.next(), &reply) {
                (_, Err(error)) => SmallOutcome::Failed(error.clone()),
                // It is sent again.
                (None, _) => continue,
                (Some(answer), _) if answer.refusal > 0 => {
                    SmallOutcome::Failed(FsError::from_code(answer.refusal).into())
                }
                (Some(answer), _) => {
                    SmallOutcome::Saved(self.memory().delegated_ops.amended(convert::attr(answer.attr)?))
                }
            };
            let content = self.memory().ready.remove(inode);
            content.into_iter().for_each(|content| self.end_content(content, outcome.clone(), begun));
        }
        match &reply {
            Ok(_) => self.batch_replied(&results, begun),
            Err(error) => {
                self.memory().delegated_ops.failed(self.port.now());
                return Err(error.clone());
            }
        }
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
