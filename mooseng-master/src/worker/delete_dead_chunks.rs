//! Deletes unreferenced chunks from the chunkservers, and drops their records once all servers have confirmed.

use std::time::Duration;

use mooseng_meta::RepairCommand;
use mooseng_types::{ChunkId, ReplicaId, ServerId};

use super::{RESEND_EVERY, Round, ServerCommand, Worker};

/// Chunks examined per round.
const DEAD_MAX: usize = 1024;

/// The deletion worker and its scan position. The chunks of a server that is down stay listed until it returns or is
/// removed.
#[derive(Debug, Default)]
pub(super) struct DeleteDeadChunks {
    /// The id of the dead chunk at which the next round begins.
    from: u64,
    /// When the unconfirmed deletions were last cleared, so that they are sent again.
    repeated: Duration,
    /// The highest chunk that was reported as wrongly removed.
    reported: Option<ChunkId>,
}

impl DeleteDeadChunks {
    fn report(&mut self, chunk: ChunkId) {
        if self.reported < Some(chunk) {
            self.reported = Some(chunk);
            tracing::error!(%chunk, "refused to delete a chunk that is in use; run `mooseng fsck`, and report this fault");
        }
    }
}

impl Worker for DeleteDeadChunks {
    fn name(&self) -> &'static str {
        "delete-chunks"
    }

    fn begin(&mut self) {
        *self = Self::default();
    }

    fn deletes(&self) -> bool {
        true
    }

    fn work(&mut self, round: &mut Round<'_>) {
        if round.now.saturating_sub(self.repeated) >= RESEND_EVERY {
            self.repeated = round.now;
            round.registry.clear_deletions_of(round.group.cell());
        }
        let dead = round.state().chunk_table().dead_chunks(ChunkId::from_raw(self.from), DEAD_MAX);
        // A short page is the last one, so the next round starts over.
        self.from = if dead.len() < DEAD_MAX { 0 } else { dead.last().map_or(0, |(last, _)| last.raw() + 1) };
        let mut deleted = Vec::new();
        let mut deleted_replicas = Vec::new();
        let mut server_commands: Vec<(ServerId, Vec<ReplicaId>)> = Vec::new();
        // A spared chunk is one that a faulty command removed while it was needed, and that the state put back.
        if let Some(chunk) = round.state().chunk_table().spared_chunk() {
            self.report(chunk);
        }
        for (chunk, mut replicas) in dead {
            if round.state().chunk_table().is_in_use(chunk) {
                self.report(chunk);
                continue;
            }
            replicas.extend(dropped_replicas(round, chunk, &replicas));
            let mut unconfirmed = 0;
            for &(id, replica) in &replicas {
                let Some(server) = round.registry.get_mut(id) else { continue };
                if server.confirmed.contains(&replica) {
                    continue;
                }
                unconfirmed += 1;
                // `deleting` records the orders that were sent, so each replica is ordered once per resend interval.
                if server.is_up(round.now) && server.deleting.insert(replica) {
                    match server_commands.iter_mut().find(|(to, _)| *to == id) {
                        Some((_, replicas)) => replicas.push(replica),
                        None => server_commands.push((id, vec![replica])),
                    }
                }
            }
            if unconfirmed == 0 {
                deleted.push(chunk);
                deleted_replicas.extend(replicas.into_iter().map(|(_, replica)| replica));
            }
        }
        for (server, replicas) in server_commands {
            round.send_command(ServerCommand::Delete(server, replicas));
        }
        if !deleted.is_empty() {
            round.registry.clear_confirmed(&deleted_replicas);
            round.propose(RepairCommand::ForgetDead { chunks: deleted });
        }
    }
}

/// Returns a dead chunk's replicas that had left their chain, which would otherwise take space in a quarantine. Finding
/// them takes a look at every server, so none is returned until the deletion of the `listed` ones is confirmed.
fn dropped_replicas(
    round: &Round<'_>,
    chunk: ChunkId,
    listed: &[(ServerId, ReplicaId)],
) -> Vec<(ServerId, ReplicaId)> {
    let server = |id: &ServerId| round.registry.get(*id);
    if listed.iter().any(|(id, replica)| server(id).is_some_and(|server| !server.confirmed.contains(replica)))
    {
        return Vec::new();
    }
    let reported = round.registry.replicas(chunk).into_iter();
    let up = reported.filter(|(id, ..)| server(id).is_some_and(|server| server.is_up(round.now)));
    up.filter_map(|(id, index, _)| {
        let (_, replica) = listed.iter().find(|(_, replica)| replica.index() == index)?;
        Some((id, *replica))
    })
    .collect()
}
