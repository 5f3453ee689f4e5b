//! Turns a plan into log proposals and chunkserver commands.

use std::collections::BTreeMap;

use mooseng_meta::command::TreeCommand;
use mooseng_meta::{RepairCommand, TimelineCommand};
use mooseng_protocol::token::Priority;
use mooseng_types::{ChunkId, ChunkVersion, ReplicaId, ServerId};

use super::sources::source;
use crate::repair::{Build, Job, Ledger, Plan, Urgency, holes_to_confirm};
use crate::worker::{Fetch, Round, ServerCommand, Source};

/// Starts the jobs of a plan.
pub(super) fn issue(round: &mut Round<'_>, plan: Plan) {
    for chunk in plan.stale {
        round.ledger.mark(chunk, round.now);
    }
    let mut server_commands = CommandBatches::default();
    for (chunk, job) in plan.jobs {
        let replica = ReplicaId::full_copy(chunk);
        let replica_at = |index| ReplicaId::new(chunk, index);
        match job {
            Job::Add { server, version } => {
                round.propose(RepairCommand::AddReplica { chunk, version, server });
            }
            Job::BeginReconcile { granted } => round.propose(RepairCommand::BeginSettle { chunk, granted }),
            Job::Reconcile { server, version } => reconcile(round, chunk, server, version),
            Job::EndReconcile { version } => end_reconcile(round, chunk, version),
            Job::Remove { server } => round.propose(RepairCommand::RemoveReplica { chunk, server }),
            Job::Fetch { server, source, version, replace, small_bytes } => {
                let Some(source) = round.registry.get(source).map(|source| source.address.clone()) else {
                    continue;
                };
                let source = match small_bytes {
                    Some(length) => Source::Small { address: source, length },
                    None => {
                        // An assignment counts as a whole chunk until the server's next heartbeat.
                        round.registry.record_assignment(server);
                        Source::Same(source)
                    }
                };
                let awaited = round.ledger.quiescer.is_held(chunk);
                let priority = priority(round.ledger, chunk, awaited);
                round.send_command(ServerCommand::Fetch(
                    server,
                    Fetch { replica, version, source, replace, awaited, priority },
                ));
            }
            Job::Build { server, index, build, others } => {
                send_build(round, chunk, (index, server), build, &others)
            }
            Job::Reshape { version, layout } => {
                round.propose(RepairCommand::Reshape { chunk, version, layout });
            }
            Job::MoveShard { index, server, version } => {
                round.propose(RepairCommand::MovePart { chunk, version, index, server });
            }
            Job::Adopt(found) => round.propose(TimelineCommand::Adopt(chunk, found)),
            Job::FollowMerge(servers) => round.propose(TreeCommand::FollowMerge(chunk, servers)),
            Job::KeepPatch => round.propose(TreeCommand::KeepPatch(chunk)),
            Job::Describe { server, index } => {
                server_commands.describe.entry(server).or_default().extend(replica_at(index));
            }
            Job::Verify { server, index } => {
                server_commands.verify.entry(server).or_default().extend(replica_at(index));
            }
            Job::Quarantine { server, index, version } => {
                let Some(replica) = replica_at(index) else { continue };
                let keep_s = match round.state().chunk(chunk) {
                    Some(_) => round.limits.tuning.quarantine.as_secs(),
                    None => round.limits.quarantine_unknown_s,
                };
                server_commands.quarantine.entry((server, keep_s)).or_default().push((replica, version));
            }
        }
    }
    server_commands.issue(round);
}

/// Has a server build the replica with this index, and in the same pass the shards of `others`.
fn send_build(
    round: &mut Round<'_>,
    chunk: ChunkId,
    (index, server): (u8, ServerId),
    build: Build,
    others: &[(u8, ServerId)],
) {
    let version = build.version;
    let replace = build.replaces;
    let awaited = round.ledger.is_decode_wanted(chunk);
    let priority = priority(round.ledger, chunk, awaited);
    let Some(source) = source(round, chunk, server, index, build, others) else { return };
    let Some(replica) = ReplicaId::new(chunk, index) else { return };

    round.registry.record_assignment(server);
    for (_, other) in others {
        round.registry.record_assignment(*other);
    }
    let fetch = Fetch { replica, version, source, replace, awaited, priority };
    round.send_command(ServerCommand::Fetch(server, fetch));
}

/// Returns the priority of a chunk's transfer at the disks that take part. A transfer is `awaited` if a client may be
/// waiting for it.
fn priority(ledger: &Ledger, chunk: ChunkId, awaited: bool) -> Priority {
    if awaited || ledger.needs(chunk, Urgency::LastCopy) {
        Priority::Urgent
    } else if ledger.needs(chunk, Urgency::TooFew) || ledger.needs(chunk, Urgency::Doubt) {
        Priority::Repair
    } else {
        Priority::Low
    }
}

/// Has a server's copy adopt the reserved version, and confirm the chunk's holes.
fn reconcile(round: &mut Round<'_>, chunk: ChunkId, server: ServerId, version: ChunkVersion) {
    round.ledger.choose(chunk, server);
    let row = round.state().chunk(chunk);
    let holes = row.map(|row| holes_to_confirm(round.state(), &row)).unwrap_or_default();
    round.send_command(ServerCommand::Reconcile(server, ReplicaId::full_copy(chunk), version, holes));
}

fn end_reconcile(round: &mut Round<'_>, chunk: ChunkId, version: ChunkVersion) {
    match round.ledger.confirmed_holes(chunk).cloned() {
        Some(zeros) => round.propose(RepairCommand::EndSettleSparse { chunk, version, zeros }),
        None => round.propose(RepairCommand::EndSettle { chunk, version }),
    }
}

/// Batches commands of the same kind for each server.
#[derive(Default)]
struct CommandBatches {
    describe: BTreeMap<ServerId, Vec<ReplicaId>>,
    verify: BTreeMap<ServerId, Vec<ReplicaId>>,
    /// By server and by the seconds for which it keeps the replicas.
    quarantine: BTreeMap<(ServerId, u64), Vec<(ReplicaId, ChunkVersion)>>,
}

impl CommandBatches {
    fn issue(self, round: &mut Round<'_>) {
        for (server, replicas) in self.verify {
            round.send_command(ServerCommand::Verify(server, replicas));
        }
        for (server, shards) in self.describe {
            // A server's answer is kept only if its chunk is in `sought`. The planner may ask before the chunk's
            // assessment has added it there, so it is added here.
            for shard in &shards {
                round.ledger.sought.insert(shard.chunk());
            }
            round.send_command(ServerCommand::Describe(server, shards));
        }
        for ((server, keep_s), copies) in self.quarantine {
            round.send_command(ServerCommand::Quarantine(server, copies, keep_s));
        }
    }
}
