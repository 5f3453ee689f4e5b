//! Delegated operations of a client (see docs/design/leases.md).

use std::time::Duration;

use mooseng_client::cache::{AppliedOp, MetaCache, OpTime, RequestStamp};
use mooseng_client::messages::names::{delegated_op, op_result};
use mooseng_client::rpc::Kind;
use mooseng_client::writeback::{DelegatedOp, EntryName, OpKind, OpQueue, OpResult, RejectedOp};
use mooseng_client::{Caller, NewNode};
use mooseng_protocol::pb;
use mooseng_types::{FileKind, FileName, InodeId, NewObject, SetAttr, TimeNs};

use super::cache::attr_of;
use super::call::Attr;
use super::process::{Process, Result};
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
        (kind, mode): (FileKind, u32),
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
    pub(super) fn rename_delegated(&self, from: (u64, &str), to: (u64, &str)) -> Option<()> {
        let (from, to) = (place_of(from)?, place_of(to)?);
        self.change_delegated(|cache, _, when| {
            let done = cache.move_name((from.0, &from.1), (to.0, &to.1), true, when)?;
            let AppliedOp { inode, replaced, made } = done;
            Some((DelegatedOp { inode, made, what: OpKind::Move { from, to, replaced } }, ()))
        })
    }

    /// Changes attributes locally under a delegation.
    pub(super) fn setattr_delegated(&self, object: InodeId, change: SetAttr) -> Option<Attr> {
        self.change_delegated(|cache, _, when| {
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
        let count = self.memory().delegated_ops.count();
        while !self.memory().delegated_ops.is_sent(count) {
            let Some(changes) = self.memory().delegated_ops.begin() else {
                self.port.sleep(POLL_INTERVAL).await;
                continue;
            };
            let begun = self.timestamp();
            let changes: Vec<pb::BatchChange> = changes.iter().map(delegated_op).collect();
            let request = |meta| pb::BatchRequest { meta: Some(meta), changes: changes.clone() };
            let answers: Vec<OpResult> =
                match Box::pin(self.numbered(Kind::Query, "flush delegated operations", request)).await {
                    Ok(reply) => reply.answers.into_iter().map(op_result).collect(),
                    Err(error) => {
                        let now = self.port.now();
                        self.memory().delegated_ops.failed(now);
                        return Err(error);
                    }
                };
            self.batch_replied(&answers, begun);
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
            if self.memory().contact.lasts_since(Duration::ZERO, now.at) {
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

    fn send_flushed_acks(&self) {
        let confirmed = self.memory().delegated_ops.take_ready_acks();
        confirmed.into_iter().for_each(|(master, request)| self.port.send_to_master(master, &request));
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
            let now = self.port.now();
            if self.memory().delegated_ops.due().is_some_and(|due| due <= now) {
                // Operations that failed to send are retried.
                drop(self.flush_delegated().await);
            }
        }
    }
}
