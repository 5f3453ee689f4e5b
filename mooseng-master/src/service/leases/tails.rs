//! Carries out the recoveries of open tails.
//!
//! An open tail is a file's last chunk while only its copies record the file's length. A recovery has the chunkservers
//! measure those copies, and proposes the length that they report.

use std::time::Duration;

use mooseng_meta::MetaState;
use mooseng_meta::command::RepairCommand;
use mooseng_protocol::pb;
use mooseng_types::{ChunkId, ReplicaId, ServerId};

use crate::group::{Group, Proposal, Ticket};
use crate::lease::{CopyStatus, LeaseTable, TailStep};
use crate::registry::Registry;
use crate::service::outbox::Outbox;

pub(in crate::service) fn poll(
    leases: &mut LeaseTable,
    registry: &Registry,
    out: &mut Outbox,
    group: &mut Group,
    now: Duration,
) {
    let copies = |chunk| copies_of(group.state(), registry, chunk, now);
    for ((inode, opened), step) in leases.poll_tails(group.state(), copies, now) {
        match step {
            TailStep::Measure(server, chunk) => {
                if let Some(conn) = registry.get(server).and_then(|server| server.conn) {
                    out.push(conn, &pb::MeasureTail { chunk: chunk.raw(), opened });
                }
            }
            TailStep::Warn => {
                tracing::warn!(%inode, "a file's length is unknown until a server of its last chunk returns")
            }
            TailStep::Close(length) => {
                if length.is_none() {
                    tracing::error!(%inode, "every copy of a file's last chunk is lost; keeping its committed length");
                }
                let command =
                    RepairCommand::RecoverTail { inode, opened, length: length.unwrap_or(0) }.into();
                group.enqueue(Proposal::own(command, Ticket::UNAWAITED));
            }
        }
    }
}

/// Returns the copies from which the length of a tail may be recovered.
fn copies_of(
    state: &MetaState,
    registry: &Registry,
    chunk: ChunkId,
    now: Duration,
) -> Vec<(ServerId, CopyStatus)> {
    let Some(row) = state.chunk(chunk) else { return Vec::new() };
    let listed = row.layout.copies().unwrap_or_default();
    let is_current = |server| {
        registry.copy(server, ReplicaId::full_copy(chunk)).is_some_and(|copy| copy.version >= row.committed)
    };
    let status = |id| match registry.get(id) {
        None => CopyStatus::Lost,
        Some(server) if !server.is_up(now) => CopyStatus::Away,
        // A server that has not reported this cell's copies yet is assumed to have a current one.
        Some(server) if is_current(id) || !server.has_reported(chunk.cell()) => CopyStatus::Up,
        Some(server) if server.disks.iter().any(|disk| disk.failed) => CopyStatus::Failed,
        Some(_) => CopyStatus::Unreported,
    };
    let mut copies: Vec<_> = listed.iter().map(|id| (*id, status(*id))).collect();
    if copies.iter().any(|(_, status)| *status == CopyStatus::Up) {
        return copies;
    }
    // No listed copy is up, so full copies (index 0) on servers that the row does not list count too, as on a disk that
    // another server has adopted. Appends skip their commit only under the committed version, so a copy with at least
    // that version has them all.
    for (id, index, copy) in registry.replicas(chunk) {
        if index == 0 && !listed.contains(&id) && (row.committed..=row.granted).contains(&copy.version) {
            copies.push((id, status(id)));
        }
    }
    copies
}
