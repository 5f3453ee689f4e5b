//! Sends delegated operations to the masters before any other request of this client.

use mooseng_protocol::convert::BadMessage;
use mooseng_protocol::pb;
use mooseng_protocol::pb::batch_change::Change;
use mooseng_types::{FsError, InodeId};

use super::MasterClient;
use crate::rpc::Kind;
use crate::runtime::messages::names as messages;
use crate::runtime::op_queue::Task;
use crate::runtime::revocations::{Revocations, Subject};
use crate::writeback::{DelegatedOp, OpResult};
use crate::{ClientError, Result, interrupt};

impl MasterClient {
    /// Flushes all earlier delegated operations to the masters.
    pub(crate) fn flush_ops(&self) -> Result<()> {
        let Some(count) = self.op_queue.unsent() else { return Ok(()) };
        loop {
            let since = self.revocations.fences();
            let Some((changes, begun)) = self.op_queue.begin(count)? else { return Ok(()) };
            let send = || Revocations::scope_since(Subject::Names, since, || self.send_ops(&changes));
            // A batch that is sent again under a new number could conflict with itself.
            match interrupt::masked(send) {
                Ok(results) => self.op_queue.on_reply(&results, begun),
                // The queue drops what is fenced.
                Err(error) if error.is(FsError::LocksRevoked) && self.revocations.fences() != since => {
                    self.op_queue.failed();
                }
                // The masters will never accept this operation.
                Err(ClientError::Refused(error))
                    if !matches!(error, FsError::SessionExpired | FsError::LocksRevoked) =>
                {
                    let refused = OpResult { refused: Some(error), delegated: false, names_delegated: false };
                    self.op_queue.on_reply(&[refused], begun);
                }
                Err(error) => {
                    self.op_queue.failed();
                    return Err(error);
                }
            }
        }
    }

    /// The body of the thread that flushes delegated operations when they are due. Runs while the client exists.
    pub(crate) fn run_op_flusher(&self, is_alive: impl Fn() -> bool) {
        while let Some(task) = self.op_queue.next_task(&is_alive) {
            let done = match task {
                Task::Reserve => self.reserve_inodes(),
                Task::Flush => self.flush_ops(),
            };
            if let Err(error) = done {
                tracing::warn!(%error, ?task, "failed to flush delegated operations or reserve inode numbers; retrying");
                self.op_queue.pause();
            }
        }
    }

    fn reserve_inodes(&self) -> Result<()> {
        // A retry under another session is safe: unused inode numbers cost nothing.
        let request = |meta| pb::ReserveInodesRequest { meta: Some(meta) };
        let reply = self.numbered(Kind::Query, "reserve inode numbers", request)?;
        self.op_queue.reserved(InodeId::from_raw(reply.first), reply.count);
        Ok(())
    }

    fn send_ops(&self, ops: &[DelegatedOp]) -> Result<Vec<OpResult>> {
        let with_locks = self.op_queue.with_locks();
        let convert = |op: &DelegatedOp| {
            let mut entry = messages::delegated_op(op);
            if let Some(Change::Create(create)) = &mut entry.change {
                create.delegate_locks = with_locks.contains(&op.inode);
            }
            entry
        };
        // A retry under another session is safe: each operation is applied once and overwrites nothing newer.
        let reply = self.numbered(Kind::Query, "flush delegated operations", |meta| pb::BatchRequest {
            meta: Some(meta),
            changes: ops.iter().map(convert).collect(),
        })?;
        if reply.answers.is_empty() {
            return Err(BadMessage { field: "answers" }.into());
        }
        Ok(reply.answers.into_iter().map(messages::op_result).collect())
    }
}
