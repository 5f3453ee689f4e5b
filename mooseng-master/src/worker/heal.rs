//! Repairs chunks until they meet their goal. The [repair](crate::repair) core makes the decisions; this worker
//! supplies it with rows and reports, and turns its plan into log proposals and chunkserver commands.

mod cluster_view;
mod regions;
mod sources;

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_meta::{RepairCommand, ServerMode};
use mooseng_types::{ChunkId, ChunkVersion, ClassId, FormatVersion, ReplicaId, ServerId, StorageClass};

use self::cluster_view::RoundView;
use self::sources::source;
use super::{Fetch, Round, ServerCommand, Source, Worker};
use crate::registry::KnownServer;
use crate::repair::{
    Availability, ChunkState, ChunkView, ClusterView, CopyState, Job, Jobs, Mark, Seen, ShardView, Step,
    Sweep, Tally, Urgency, assess, assess_shards, next_encoding_step,
};

/// Chunks examined per round; the limit applies separately to marked and swept chunks.
const EXAMINED_MAX: usize = 512;
/// Number of scans for idle files within the shortest archive delay.
const SCANS_PER_DELAY: u32 = 16;
/// Minimum and maximum interval between those scans.
const AGEING_PAUSE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(3600));

/// This leader's record of the commands it issued. A new leader derives its work from rows and reports.
#[derive(Debug, Default)]
pub(super) struct Heal {
    jobs: Jobs,
    led_since: Option<Duration>,
    /// The placement state seen by the last round.
    places: Option<u64>,
    /// Time of the next scan for aged files, valid while the encoding delay equals `encode_delay`.
    ageing_due: Duration,
    encode_delay: Duration,
}

impl Heal {
    fn follow_servers(&mut self, round: &mut Round<'_>, led_since: Duration) {
        let (now, limits, cell) = (round.now, round.limits, round.group.cell());
        let with_patience = regions::with_patience(round, led_since);
        let availability = move |(id, server): (ServerId, &KnownServer)| {
            let in_maintenance = matches!(server.mode, ServerMode::Maintenance { .. });
            let serving = server.is_up(now) && server.has_reported(cell);
            let seen = Seen { serving, heard: server.heard, in_maintenance };
            (id, with_patience(&server.place.region, &|since| Availability::of(seen, now, since, &limits)))
        };
        let forgotten = round.ledger.forgotten.iter().map(|server| (*server, Availability::Gone));
        let standings: Vec<_> = round.registry.iter().map(availability).chain(forgotten).collect();
        for server in round.ledger.availabilities.follow(standings.into_iter()) {
            self.jobs.forget_server(server);
            round.ledger.sweep_server(server);
        }
        let places = round.registry.placement_version();
        if self.places != Some(places) {
            self.places = Some(places);
            round.ledger.sweep_rows();
        }
    }

    /// Schedules scans for time-based goal changes. No chunk entry or report signals that idle content is due for
    /// archiving or that its file is in the trash.
    fn follow_time(&mut self, round: &mut Round<'_>) {
        let encode_delay = round.limits.tuning.parts_delay;
        if round.now < self.ageing_due && encode_delay == self.encode_delay {
            return;
        }
        self.encode_delay = encode_delay;
        let (least, most) = AGEING_PAUSE;
        let encode_delay_s = u32::try_from(encode_delay.as_secs()).unwrap_or(u32::MAX);
        let delays = |(id, class): (ClassId, StorageClass)| {
            let archived = class.archive.is_some().then_some(class.archive_delay_s);
            let trashed = class.trash.is_some().then_some(class.trash_retention_s);
            let is_used = round.state().objects_of(id) != Some(0);
            let coded = (class.is_coded() && is_used).then_some(encode_delay_s);
            [archived, trashed.filter(|retention| *retention > 0), coded].into_iter().flatten().min()
        };
        let shortest = round.state().classes().into_iter().filter_map(delays).min();
        let shortest = shortest.map(|delay_s| Duration::from_secs(delay_s.into()));
        if shortest.is_some() {
            round.ledger.sweep_aged();
        }
        // The short default pause ensures that a class that gains such a goal is noticed soon.
        let pause = shortest.map_or(least, |delay| (delay / SCANS_PER_DELAY).clamp(least, most));
        self.ageing_due = round.now + pause;
    }

    /// Examines the marked chunks and the next chunks of a sweep.
    fn examine_due(&mut self, round: &mut Round<'_>) {
        for (chunk, mark) in round.ledger.take_due(round.now, EXAMINED_MAX) {
            self.examine_marked(round, chunk, mark);
        }
        let Some(sweep) = round.ledger.take_sweep() else { return };
        let left = match sweep {
            Sweep::Rows(from) => {
                let rows = round.state().chunks(from, EXAMINED_MAX);
                for (chunk, _) in &rows {
                    self.examine(round, *chunk);
                }
                let next = rows.last().filter(|_| rows.len() == EXAMINED_MAX);
                next.map(|(last, _)| Sweep::Rows(ChunkId::from_raw(last.raw() + 1)))
            }
            Sweep::Ageing(from) => {
                let rows = round.state().chunks(from, EXAMINED_MAX);
                for (chunk, _) in &rows {
                    if !round.ledger.is_marked(*chunk) {
                        self.examine(round, *chunk);
                    }
                }
                let next = rows.last().filter(|_| rows.len() == EXAMINED_MAX);
                next.map(|(last, _)| Sweep::Ageing(ChunkId::from_raw(last.raw() + 1)))
            }
            Sweep::Server(server, after) => {
                // The server-to-chunk index supplies the copies that a server should have but has not reported.
                // The root cell is also responsible for the chunks of removed cells.
                let mut replicas = match round.state().cell_map().removed.is_empty() {
                    true => round.registry.replicas_in(round.group.cell(), server, after, EXAMINED_MAX),
                    false => round.registry.replicas_of(server, after, EXAMINED_MAX),
                };
                match round.state().replicas_on(server, after, EXAMINED_MAX) {
                    Some(held) => replicas.extend(held),
                    // Without the index, only the chunk rows show what the server should have.
                    None if after.is_none() => round.ledger.sweep_rows(),
                    None => {}
                }
                replicas.sort_unstable();
                replicas.dedup();
                replicas.truncate(EXAMINED_MAX);
                for replica in &replicas {
                    self.examine(round, replica.chunk());
                }
                let next = replicas.last().filter(|_| replicas.len() == EXAMINED_MAX);
                next.map(|last| Sweep::Server(server, Some(*last)))
            }
        };
        round.ledger.swept(sweep, left);
    }

    /// Examines a marked chunk. If its row has just changed again, only its needs during the write are considered,
    /// because a copy that its server has not yet reported again would look stale.
    fn examine_marked(&mut self, round: &mut Round<'_>, chunk: ChunkId, mark: Mark) {
        let is_leased = || round.state().chunk(chunk).is_some_and(|row| row.lease.is_some());
        if mark.ready_at > round.now && !is_leased() {
            round.ledger.mark(chunk, mark.ready_at);
        } else {
            self.assess(round, chunk);
        }
        regions::note_dependence(round, chunk, mark.ready_at <= round.now);
    }

    /// Quiesces continuously written chunks that need repair.
    fn poll_quiesced(&mut self, round: &mut Round<'_>) {
        round.ledger.quiescer.turn(round.now);
        for chunk in round.ledger.quiescer.held().collect::<Vec<_>>() {
            if self.examine_uncommitted(round, chunk) {
                continue;
            }
            let ChunkState::Known { view, .. } = chunk_state(round, chunk) else {
                // Erasure-coded chunks are not written.
                round.ledger.quiescer.end(chunk);
                continue;
            };
            // A copy may look stale only because its server has not yet reported the last write. In that case the row's
            // mark triggers the check.
            let seems_old = view
                .listed
                .iter()
                .any(|(_, state)| matches!(state, CopyState::Stale { .. } | CopyState::Lost));
            if view.leased || !seems_old {
                self.examine(round, chunk);
            }
        }
    }

    /// Counts a chunk that has no commit yet, and has its lease recalled if a drain waits for it. Returns `false` for any other chunk.
    fn examine_uncommitted(&mut self, round: &mut Round<'_>, chunk: ChunkId) -> bool {
        let Some(new) = round.inspector().uncommitted(chunk) else {
            return false;
        };
        if new.blocks_drain {
            round.ledger.quiescer.need(chunk, Urgency::Misplaced, round.now);
        } else {
            round.ledger.quiescer.end(chunk);
        }
        // The matrix counts the chunks of files. This one joins them early only if it needs attention.
        let tally = Some(new.tally).filter(|tally| tally.conditions().next().is_some());
        if tally.is_some() {
            // No row changes when the writer's session lapses.
            round.ledger.mark(chunk, round.now + round.limits.report_lag);
        }
        round.ledger.note(chunk, tally, None);
        self.jobs.follow(chunk, None);
        true
    }

    fn examine(&mut self, round: &mut Round<'_>, chunk: ChunkId) {
        let is_settled = !round.ledger.awaits_report(chunk, round.now);
        self.assess(round, chunk);
        regions::note_dependence(round, chunk, is_settled);
    }

    fn assess(&mut self, round: &mut Round<'_>, chunk: ChunkId) {
        if self.examine_uncommitted(round, chunk) {
            return;
        }
        let step = match chunk_state(round, chunk) {
            ChunkState::Known { row, view, shards } => {
                if view.is_quiet() {
                    round.ledger.release_version(chunk);
                }
                let (mut tally, next) = next_step(round, chunk, &view, shards.as_deref());
                // The tally is shown to users and allows for pending reports; repair assumes that unreported copies may
                // be lost.
                let awaits_report = round.ledger.awaits_report(chunk, round.now);
                // A writer's retries change the row of a missing chunk, but create no copy.
                if view.accepted.is_none()
                    && awaits_report
                    && !(view.leased && round.ledger.is_missing(chunk))
                {
                    tally = next_step(round, chunk, &view.as_if_reported(), shards.as_deref()).0;
                }
                let wanted = if view.leased {
                    next_step(round, chunk, &view.as_if_idle(), None).1
                } else {
                    next.clone()
                };
                match wanted.filter(|(_, step)| is_possible(round, chunk, step)) {
                    Some((urgency, _)) if view.leased => {
                        round.ledger.quiescer.need(chunk, urgency, round.now)
                    }
                    // No client is granted the lease until the step is done.
                    Some(_) => {}
                    None => round.ledger.quiescer.end(chunk),
                }
                // Health counts the chunks of files. The loss of a detached one only repeats a transfer.
                let tally = tally.filter(|_| !row.is_detached());
                round.ledger.note(chunk, tally, next.as_ref().map(|(urgency, _)| *urgency));
                if !awaits_report && view.listed.iter().any(|copy| !has_reported(round, copy)) {
                    round.ledger.mark(chunk, round.now + round.limits.report_lag / 2);
                }
                next.map(|(_, step)| step)
            }
            // The chunk was just encoded and its servers have not reported yet. A waiting writer is not delayed for
            // those reports.
            ChunkState::Encoded { .. }
                if round.ledger.awaits_report(chunk, round.now) && !round.ledger.is_decode_wanted(chunk) =>
            {
                return;
            }
            ChunkState::Encoded { row, view, code } => {
                round.ledger.quiescer.end(chunk);
                if view.committed == view.granted {
                    round.ledger.release_version(chunk);
                }
                let (tally, next) = assess_shards(&view, code);
                round.ledger.note(
                    chunk,
                    Some(tally).filter(|_| !row.is_detached()),
                    next.as_ref().map(|(urgency, _)| *urgency),
                );
                next.map(|(_, step)| step)
            }
            ChunkState::Unknown(copies) => {
                round.ledger.note_unknown(chunk, Some(Urgency::TooMany));
                Some(Step::Quarantine { copies })
            }
            ChunkState::Nothing => {
                round.ledger.quiescer.end(chunk);
                round.ledger.release_version(chunk);
                round.ledger.note(chunk, None, None);
                None
            }
        };
        self.jobs.follow(chunk, step.as_ref());
    }

    fn issue(&mut self, round: &mut Round<'_>) {
        let mut cluster = RoundView(&*round);
        let plan = self.jobs.plan(round.now, &round.limits, round.ledger, &mut cluster);
        for chunk in plan.stale {
            round.ledger.mark(chunk, round.now);
        }
        let mut server_commands = CommandBatches::default();
        for (chunk, job) in plan.jobs {
            let (replica, replica_at) = (ReplicaId::full_copy(chunk), |index| ReplicaId::new(chunk, index));
            match job {
                Job::Add { server, version } => {
                    round.propose(RepairCommand::AddReplica { chunk, version, server });
                }
                Job::BeginReconcile { granted } => {
                    round.propose(RepairCommand::BeginSettle { chunk, granted })
                }
                Job::Reconcile { server, version } => {
                    round.ledger.choose(chunk, server);
                    round.send_command(ServerCommand::Reconcile(server, replica, version));
                }
                Job::EndReconcile { version } => round.propose(RepairCommand::EndSettle { chunk, version }),
                Job::Remove { server } => round.propose(RepairCommand::RemoveReplica { chunk, server }),
                Job::Fetch { server, source, version, replace } => {
                    let Some(source) = round.registry.get(source).map(|source| source.address.clone()) else {
                        continue;
                    };
                    round.registry.record_assignment(server);
                    let (awaited, source) = (round.ledger.quiescer.is_held(chunk), Source::Same(source));
                    round.send_command(ServerCommand::Fetch(
                        server,
                        Fetch { replica, version, source, replace, awaited },
                    ));
                }
                Job::Build { server, index, build, others } => {
                    let (version, replace) = (build.version, build.replaces);
                    let awaited = round.ledger.is_decode_wanted(chunk);
                    let source = source(round, chunk, (server, index), build, &others);
                    if let (Some(replica), Some(source)) = (replica_at(index), source) {
                        round.registry.record_assignment(server);
                        others.iter().for_each(|(_, other)| round.registry.record_assignment(*other));
                        let fetch = Fetch { replica, version, source, replace, awaited };
                        round.send_command(ServerCommand::Fetch(server, fetch));
                    }
                }
                Job::Reshape { version, layout } => {
                    round.propose(RepairCommand::Reshape { chunk, version, layout });
                }
                Job::MoveShard { index, server, version } => {
                    round.propose(RepairCommand::MovePart { chunk, version, index, server });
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
}

/// Batches commands of the same kind for each server.
#[derive(Default)]
struct CommandBatches {
    verify: BTreeMap<ServerId, Vec<ReplicaId>>,
    quarantine: BTreeMap<(ServerId, u64), Vec<(ReplicaId, ChunkVersion)>>,
}

impl CommandBatches {
    fn issue(self, round: &mut Round<'_>) {
        self.verify
            .into_iter()
            .for_each(|(server, replicas)| round.send_command(ServerCommand::Verify(server, replicas)));
        for ((server, keep_s), copies) in self.quarantine {
            round.send_command(ServerCommand::Quarantine(server, copies, keep_s));
        }
    }
}

impl Worker for Heal {
    fn name(&self) -> &'static str {
        "heal"
    }

    fn begin(&mut self) {
        *self = Self::default();
    }

    fn work(&mut self, round: &mut Round<'_>) {
        let led_since = *self.led_since.get_or_insert(round.now);
        self.follow_servers(round, led_since);
        self.follow_time(round);
        round.ledger.expire_write_requests(round.now);
        self.examine_due(round);
        self.poll_quiesced(round);
        self.issue(round);
    }

    fn failed(&mut self, now: Duration, chunk: ChunkId) {
        self.jobs.failed(chunk, now);
    }
}

fn chunk_state(round: &Round<'_>, chunk: ChunkId) -> ChunkState {
    round.inspector().chunk_state(chunk)
}

/// Returns a chunk's health and its next repair step.
fn next_step(
    round: &Round<'_>,
    chunk: ChunkId,
    view: &ChunkView,
    shards: Option<&ShardView>,
) -> (Option<Tally>, Option<(Urgency, Step)>) {
    let (tally, next) = assess(view).unzip();
    // A copy that appears lost may be the only one left.
    let is_early = |copy: &(ServerId, CopyState)| {
        let seems_lost = matches!(copy.1, CopyState::Lost | CopyState::Stale { .. });
        seems_lost && (round.ledger.awaits_report(chunk, round.now) || !has_reported(round, copy))
    };
    let is_in_time = |step: &Step| match step {
        Step::Remove { server } => !view.listed.iter().any(|copy| copy.0 == *server && is_early(copy)),
        _ => true,
    };
    // Masters of an earlier release cannot decode these entries.
    let is_known = |step: &Step| {
        let settles = matches!(step, Step::BeginReconcile { .. } | Step::EndReconcile { .. });
        !settles || round.state().format_version() >= FormatVersion::CLASSES
    };
    let next = next.flatten().filter(|(_, step)| is_known(step) && is_in_time(step));
    let is_committed = tally.is_some();
    let next = match shards {
        Some(shards) if is_committed && round.state().format_version() >= FormatVersion::CODES => {
            next_encoding_step(shards, next)
        }
        _ => next,
    };
    (tally, next.and_then(|(urgency, step)| Some((urgency, regions::permitted(round, chunk, step)?))))
}

/// Whether a copy's lost or stale state is backed by a recent report. A silent server may hold data written since its
/// last one.
fn has_reported(round: &Round<'_>, (server, state): &(ServerId, CopyState)) -> bool {
    let heard = || round.registry.get(*server).and_then(|server| server.heard);
    let is_late = |heard: Duration| round.now.saturating_sub(heard) < round.limits.report_lag / 2;
    !matches!(state, CopyState::Lost | CopyState::Stale { .. }) || heard().is_some_and(is_late)
}

/// Whether a server is available for the step.
fn is_possible(round: &Round<'_>, chunk: ChunkId, step: &Step) -> bool {
    let responds = |id: &ServerId| round.registry.get(*id).is_none_or(|server| !server.has_stalled_disk);
    match step {
        Step::Fetch { .. } => RoundView(round).target(chunk, &|_| true).is_some(),
        Step::Refetch { server, .. } | Step::Reconcile { server, .. } => responds(server),
        Step::Verify { copies } => copies.iter().all(|(server, _)| responds(server)),
        Step::Quarantine { copies } => copies.iter().all(|(server, ..)| responds(server)),
        _ => true,
    }
}
