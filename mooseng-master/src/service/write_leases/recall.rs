//! Sends the recalls of chunk write leases, and handles their acknowledgements.

use std::time::Duration;

use mooseng_meta::{LeaseChanges, LeaseConflict, MetaState};
use mooseng_protocol::pb;
use mooseng_protocol::principal::Principal;
use mooseng_protocol::recall::Recalled;
use mooseng_protocol::status::CallError;
use mooseng_types::{CellId, ChunkIndex, InodeId};

use crate::conn::ConnId;
use crate::group::{Group, Groups};
use crate::service::Service;
use crate::service::dispatch::{Action, respond};
use crate::service::metadata::changes;
use crate::write_lease::is_held;

/// The maximum number of conflicting leases recalled at once for one request.
const AT_ONCE_MAX: u32 = 64;

impl Service {
    /// Asks the holders of leases on this chunk of the file, and on those after it, to give them back.
    pub(crate) fn recall(&mut self, state: &MetaState, inode: InodeId, from: ChunkIndex, now: Duration) {
        let recalls = &mut self.cell(state.cell()).recalls;
        let mut events = false;
        for (index, _, row) in state.locate(inode, from, AT_ONCE_MAX).unwrap_or_default() {
            if let Some(holder) = row.lease {
                events |= recalls.want(Recalled::Chunk { inode, index }, holder, now);
            }
        }
        if events {
            self.send_recalls(state.cell(), now);
        }
    }

    /// Recalls the leases on chunks that are being quiesced.
    pub(crate) fn recall_for_quiesce(&mut self, state: &MetaState, now: Duration) {
        let cell = self.cell(state.cell());
        for chunk in cell.ledger.quiescer.held() {
            let Some(row) = state.chunk(chunk) else { continue };
            if let Some(holder) = row.lease {
                cell.recalls.want(Recalled::Chunk { inode: row.inode, index: row.index }, holder, now);
            }
        }
    }

    /// Sends the recalls of a cell that are due. A lapsed holder cannot answer, so its lease is revoked instead,
    /// unless only a cut has asked for it.
    pub(crate) fn send_recalls(&mut self, cell: CellId, now: Duration) {
        let Some(cell) = self.cells.get_mut(&cell) else { return };
        for Recalled::Chunk { inode, index } in
            cell.recalls.drop_lapsed(now, |it| cell.sessions.is_lapsed(it))
        {
            cell.sessions.revoke(inode, index);
        }
        for (conn, recall) in cell.recalls.due(now, |session| cell.sessions.conn(session)) {
            self.out.push(conn, &pb::Recall::from(recall));
        }
    }

    /// Drops unwanted recalls and sends those that are due.
    pub(crate) fn poll_recalls(&mut self, cell: CellId, now: Duration) {
        self.cell(cell).recalls.drop_unwanted(now);
        self.send_recalls(cell, now);
    }

    /// Ends the recalls of leases that an applied entry has moved.
    pub(crate) fn end_recalls(&mut self, group: &Group, moved: LeaseChanges) {
        let state = group.state();
        self.cell(group.cell()).recalls.moved(moved, |what, holder| {
            let Recalled::Chunk { inode, index } = what;
            is_held(state, LeaseConflict { inode, index, holder })
        });
    }

    /// Handles a session's acknowledgement that it has queued a recall.
    pub(crate) fn acknowledge_recall(
        &mut self,
        groups: &Groups,
        from: &Principal,
        conn: ConnId,
        it: pb::AcknowledgeRecallRequest,
    ) -> Result<Action, CallError> {
        let session = changes::session(it.session);
        let cell = groups.of_session(session)?.cell();
        self.may_use(from, session)?;
        self.cell(cell).recalls.acknowledged(session, it.number, conn);
        respond(&pb::Empty {})
    }
}

#[cfg(test)]
mod tests;
