//! Sends the recalls of chunk write leases, and handles their acknowledgements.

use std::time::Duration;

use mooseng_meta::{LeaseChanges, LeaseConflict, MetaState};
use mooseng_protocol::pb;
use mooseng_protocol::recall::Recalled;
use mooseng_types::{ChunkIndex, InodeId};

use crate::group::Group;
use crate::registry::sessions::Sessions;
use crate::repair::Quiescer;
use crate::service::outbox::Outbox;
use crate::write_lease::{Recalls, is_held};

/// The maximum number of conflicting leases recalled at once for one request.
const AT_ONCE_MAX: u32 = 64;

/// Recalls a cell's write leases.
pub(in crate::service) struct Recaller<'a> {
    pub(in crate::service) recalls: &'a mut Recalls,
    pub(in crate::service) sessions: &'a mut Sessions,
    pub(in crate::service) out: &'a mut Outbox,
}

impl Recaller<'_> {
    /// Lends this handler to another one.
    pub(crate) fn reborrow(&mut self) -> Recaller<'_> {
        Recaller { recalls: self.recalls, sessions: self.sessions, out: self.out }
    }

    /// Asks the holders of leases on this chunk of the file, and on those after it, to give them back.
    pub(crate) fn recall(&mut self, state: &MetaState, inode: InodeId, from: ChunkIndex, now: Duration) {
        let mut has_new = false;
        for (index, _, row) in state.chunk_table().locate(inode, from, AT_ONCE_MAX).unwrap_or_default() {
            if let Some(holder) = row.lease {
                has_new |= self.recalls.request_or_revoke(Recalled::Chunk { inode, index }, holder, now);
            }
        }
        if has_new {
            self.send_recalls(now);
        }
    }

    /// Requests recalls of the leases on chunks that repair is quiescing: it needs them to have no writer.
    pub(crate) fn recall_for_quiesce(&mut self, quiescer: &Quiescer, state: &MetaState, now: Duration) {
        for chunk in quiescer.held() {
            let Some(row) = state.chunk(chunk) else { continue };
            if let Some(holder) = row.lease {
                self.recalls.request_or_revoke(
                    Recalled::Chunk { inode: row.inode, index: row.index },
                    holder,
                    now,
                );
            }
        }
    }

    /// Sends the recalls of a cell that are due. A lapsed holder cannot answer, so its lease is revoked instead. It
    /// keeps the lease if the recall was only for a snapshot's cut (`Recalls::request`).
    pub(crate) fn send_recalls(&mut self, now: Duration) {
        for Recalled::Chunk { inode, index } in
            self.recalls.drop_lapsed(now, |session| self.sessions.is_lapsed(session))
        {
            self.sessions.revoke(inode, index);
        }
        for (conn, recall) in self.recalls.due(now, |session| self.sessions.conn(session)) {
            self.out.push(conn, &pb::Recall::from(recall));
        }
    }

    /// Drops unwanted recalls and sends those that are due.
    pub(crate) fn poll_recalls(&mut self, now: Duration) {
        self.recalls.drop_unwanted(now);
        self.send_recalls(now);
    }

    /// Ends the recalls of the leases that an applied entry has taken from their holders.
    pub(crate) fn end_recalls(&mut self, group: &Group, moved: LeaseChanges) {
        let state = group.state();
        self.recalls.moved(moved, |what, holder| {
            let Recalled::Chunk { inode, index } = what;
            is_held(state, LeaseConflict { inode, index, holder })
        });
    }
}

#[cfg(test)]
mod tests;
