//! Repairs chunks until they meet their goal. The [repair](crate::repair) core makes the decisions; this worker
//! supplies it with rows and reports, and turns its plan into log proposals and chunkserver commands.

mod surveyor;

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_meta::{RepairCommand, ServerMode};
use mooseng_types::{ChunkId, ChunkVersion, ClassId, Level, Part, ServerId, StorageClass};

use self::surveyor::Surveyor;
use super::{Fetch, Order, Patch, Round, Source, Worker};
use crate::registry::KnownServer;
use crate::repair::{
    ChunkView, CopyState, Job, Jobs, Making, Mark, Origin, PartsView, Room, Seen, Standing, Step, Subject,
    Sweep, Tally, Uncommitted, Urgency, assess, assess_parts, towards_parts,
};

/// Chunks examined per round; the limit applies separately to marked and swept chunks.
const LOOKED_AT_MAX: usize = 512;
/// Number of scans for idle files within the shortest archive delay.
const LOOKS_PER_DELAY: u32 = 16;
/// Minimum and maximum interval between those scans.
const AGEING_PAUSE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(3600));

/// This leader's record of the commands it issued. A new leader derives its work from rows and reports.
#[derive(Debug, Default)]
pub(super) struct Heal {
    jobs: Jobs,
    led_since: Option<Duration>,
    /// The placement state seen by the last round.
    places: Option<u64>,
    /// Time of the next scan for aged files, valid while the encoding delay equals `parts_delay`.
    ageing_due: Duration,
    parts_delay: Duration,
}

impl Heal {
    fn follow_servers(&mut self, round: &mut Round<'_>, led_since: Duration) {
        let (now, limits) = (round.now, round.limits);
        let standing = |(id, server): (ServerId, &KnownServer)| {
            let excused = matches!(server.mode, ServerMode::Maintenance { .. });
            let serving = server.is_up(now) && server.reported;
            let seen = Seen { serving, heard: server.heard, excused };
            (id, Standing::of(seen, now, led_since, &limits))
        };
        for server in round.ledger.standings.follow(round.registry.iter().map(standing)) {
            self.jobs.forget_server(server);
            round.ledger.sweep_server(server);
        }
        let places = round.registry.places();
        if self.places != Some(places) {
            self.places = Some(places);
            round.ledger.sweep_rows();
        }
    }

    /// Schedules scans for time-based goal changes. No chunk entry or report signals that idle content is due for
    /// archiving or that its file is in the trash.
    fn follow_time(&mut self, round: &mut Round<'_>) {
        let parts_delay = round.limits.tuning.parts_delay;
        if round.now < self.ageing_due && parts_delay == self.parts_delay {
            return;
        }
        self.parts_delay = parts_delay;
        let (least, most) = AGEING_PAUSE;
        let parts_delay_s = u32::try_from(parts_delay.as_secs()).unwrap_or(u32::MAX);
        let delays = |(id, class): (ClassId, StorageClass)| {
            let archived = class.archive.is_some().then_some(class.archive_delay_s);
            let trashed = class.trash.is_some().then_some(class.trash_retention_s);
            let is_used = round.state().objects_of(id) != Some(0);
            let coded = (class.is_coded() && is_used).then_some(parts_delay_s);
            [archived, trashed.filter(|retention| *retention > 0), coded].into_iter().flatten().min()
        };
        let shortest = round.state().classes().into_iter().filter_map(delays).min();
        let shortest = shortest.map(|delay_s| Duration::from_secs(delay_s.into()));
        if shortest.is_some() {
            round.ledger.sweep_aged();
        }
        // The short default pause ensures that a class that gains such a goal is noticed soon.
        let pause = shortest.map_or(least, |delay| (delay / LOOKS_PER_DELAY).clamp(least, most));
        self.ageing_due = round.now + pause;
    }

    /// Examines the marked chunks and the next chunks of a sweep.
    fn look_around(&mut self, round: &mut Round<'_>) {
        for (chunk, mark) in round.ledger.take_due(round.now, LOOKED_AT_MAX) {
            self.look_at_marked(round, chunk, mark);
        }
        let Some(sweep) = round.ledger.take_sweep() else { return };
        let left = match sweep {
            Sweep::Rows(from) => {
                let rows = round.state().chunks(from, LOOKED_AT_MAX);
                for (chunk, _) in &rows {
                    self.look_at(round, *chunk);
                }
                let next = rows.last().filter(|_| rows.len() == LOOKED_AT_MAX);
                next.map(|(last, _)| Sweep::Rows(ChunkId::from_raw(last.raw() + 1)))
            }
            Sweep::Ageing(from) => {
                let rows = round.state().chunks(from, LOOKED_AT_MAX);
                for (chunk, _) in &rows {
                    if !round.ledger.is_marked(*chunk) {
                        self.look_at(round, *chunk);
                    }
                }
                let next = rows.last().filter(|_| rows.len() == LOOKED_AT_MAX);
                next.map(|(last, _)| Sweep::Ageing(ChunkId::from_raw(last.raw() + 1)))
            }
            Sweep::Server(server, after) => {
                // The server-to-chunk index supplies the copies that a server should have but has not reported.
                let mut parts = round.registry.parts_of(server, after, LOOKED_AT_MAX);
                match round.state().held_by(server, after, LOOKED_AT_MAX) {
                    Some(held) => parts.extend(held),
                    // Without the index, only the chunk rows show what the server should have.
                    None if after.is_none() => round.ledger.sweep_rows(),
                    None => {}
                }
                parts.sort_unstable();
                parts.dedup();
                parts.truncate(LOOKED_AT_MAX);
                for part in &parts {
                    self.look_at(round, part.chunk());
                }
                let next = parts.last().filter(|_| parts.len() == LOOKED_AT_MAX);
                next.map(|last| Sweep::Server(server, Some(*last)))
            }
        };
        round.ledger.swept(sweep, left);
    }

    /// Examines a marked chunk. If its row has just changed again, only its needs during the write are considered,
    /// because a copy that its server has not yet reported again would look stale.
    fn look_at_marked(&mut self, round: &mut Round<'_>, chunk: ChunkId, mark: Mark) {
        let is_leased = || round.state().chunk(chunk).is_some_and(|row| row.lease.is_some());
        if mark.ripe > round.now && !is_leased() {
            round.ledger.mark(chunk, mark.ripe);
        } else {
            self.look_at(round, chunk);
        }
    }

    /// Quiesces continuously written chunks that need repair.
    fn look_after_rests(&mut self, round: &mut Round<'_>) {
        round.ledger.rests.turn(round.now);
        for chunk in round.ledger.rests.held().collect::<Vec<_>>() {
            if self.look_at_uncommitted(round, chunk) {
                continue;
            }
            let Subject::Known { view, .. } = subject(round, chunk) else {
                // Erasure-coded chunks are not written.
                round.ledger.rests.end(chunk);
                continue;
            };
            // A copy may look stale only because its server has not yet reported the last write. In that case the row's
            // mark triggers the check.
            let seems_old = view
                .counted
                .iter()
                .any(|(_, state)| matches!(state, CopyState::Stale { .. } | CopyState::Lost));
            if view.leased || !seems_old {
                self.look_at(round, chunk);
            }
        }
    }

    /// Counts a chunk that has no commit yet, and has its lease recalled if a drain waits for it. Returns `false` for any other chunk.
    fn look_at_uncommitted(&mut self, round: &mut Round<'_>, chunk: ChunkId) -> bool {
        let Some(new) = Uncommitted::of(round.state(), round.registry, round.ledger, round.wall, chunk)
        else {
            return false;
        };
        if new.blocks_drain {
            round.ledger.rests.need(chunk, Urgency::Misplaced, round.now);
        } else {
            round.ledger.rests.end(chunk);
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

    fn look_at(&mut self, round: &mut Round<'_>, chunk: ChunkId) {
        if self.look_at_uncommitted(round, chunk) {
            return;
        }
        let step = match subject(round, chunk) {
            Subject::Known { view, parts, .. } => {
                if view.is_quiet() {
                    round.ledger.settled(chunk);
                }
                let (mut tally, next) = next_step(round, chunk, &view, parts.as_deref());
                // The tally is shown to users and allows for pending reports; repair assumes that unreported copies may
                // be lost.
                let awaits_report = round.ledger.awaits_report(chunk, round.now);
                if view.accepted.is_none() && awaits_report {
                    tally = next_step(round, chunk, &view.once_told(), parts.as_deref()).0;
                }
                let wanted =
                    if view.leased { next_step(round, chunk, &view.at_rest(), None).1 } else { next.clone() };
                match wanted.filter(|(_, step)| is_possible(round, chunk, step)) {
                    Some((urgency, _)) if view.leased => round.ledger.rests.need(chunk, urgency, round.now),
                    // No client is granted the lease until the step is done.
                    Some(_) => {}
                    None => round.ledger.rests.end(chunk),
                }
                round.ledger.note(chunk, tally, next.as_ref().map(|(urgency, _)| *urgency));
                if !awaits_report && view.counted.iter().any(|copy| !has_told(round, copy)) {
                    round.ledger.mark(chunk, round.now + round.limits.report_lag / 2);
                }
                next.map(|(_, step)| step)
            }
            // The chunk was just encoded and its servers have not reported yet. A waiting writer is not delayed for
            // those reports.
            Subject::InParts { .. }
                if round.ledger.awaits_report(chunk, round.now) && !round.ledger.is_wanted_whole(chunk) =>
            {
                return;
            }
            Subject::InParts { view, code, .. } => {
                round.ledger.rests.end(chunk);
                if view.committed == view.granted {
                    round.ledger.settled(chunk);
                }
                let (tally, next) = assess_parts(&view, code);
                round.ledger.note(chunk, Some(tally), next.as_ref().map(|(urgency, _)| *urgency));
                next.map(|(_, step)| step)
            }
            Subject::Unknown(copies) => {
                round.ledger.note_unknown(chunk, Some(Urgency::TooMany));
                Some(Step::Condemn { copies })
            }
            Subject::Nothing => {
                round.ledger.rests.end(chunk);
                round.ledger.settled(chunk);
                round.ledger.note(chunk, None, None);
                None
            }
        };
        self.jobs.follow(chunk, step.as_ref());
    }

    fn give(&mut self, round: &mut Round<'_>) {
        let mut room = Surveyor(&*round);
        let plan = self.jobs.plan(round.now, &round.limits, round.ledger, &mut room);
        for chunk in plan.stale {
            round.ledger.mark(chunk, round.now);
        }
        let mut orders = Orders::default();
        for (chunk, job) in plan.jobs {
            let (part, piece) = (Part::whole(chunk), |index| Part::new(chunk, index));
            match job {
                Job::Add { server, version } => {
                    round.propose(RepairCommand::AddReplica { chunk, version, server });
                }
                Job::BeginSettle { granted } => round.propose(RepairCommand::BeginSettle { chunk, granted }),
                Job::Settle { server, version } => {
                    round.ledger.choose(chunk, server);
                    round.order(Order::Settle(server, part, version));
                }
                Job::EndSettle { version } => round.propose(RepairCommand::EndSettle { chunk, version }),
                Job::Strike { server } => round.propose(RepairCommand::RemoveReplica { chunk, server }),
                Job::Fetch { server, source, version, replace } => {
                    let Some(source) = round.registry.get(source).map(|source| source.address.clone()) else {
                        continue;
                    };
                    round.registry.given(server);
                    let (awaited, source) = (round.ledger.rests.is_held(chunk), Source::Same(source));
                    round.order(Order::Fetch(server, Fetch { part, version, source, replace, awaited }));
                }
                Job::Make { server, index, making, others } => {
                    let (version, replace) = (making.version, making.replaces);
                    let awaited = round.ledger.is_wanted_whole(chunk);
                    let source = source(round, chunk, index, making, &others);
                    if let (Some(part), Some(source)) = (piece(index), source) {
                        round.registry.given(server);
                        others.iter().for_each(|(_, other)| round.registry.given(*other));
                        let fetch = Fetch { part, version, source, replace, awaited };
                        round.order(Order::Fetch(server, fetch));
                    }
                }
                Job::Reshape { version, layout } => {
                    round.propose(RepairCommand::Reshape { chunk, version, layout });
                }
                Job::MovePart { index, server, version } => {
                    round.propose(RepairCommand::MovePart { chunk, version, index, server });
                }
                Job::Verify { server, index } => {
                    orders.verify.entry(server).or_default().extend(piece(index));
                }
                Job::Condemn { server, index, version } => {
                    let Some(part) = piece(index) else { continue };
                    let keep_s = match round.state().chunk(chunk) {
                        Some(_) => round.limits.tuning.quarantine.as_secs(),
                        None => round.limits.quarantine_unknown_s,
                    };
                    orders.quarantine.entry((server, keep_s)).or_default().push((part, version));
                }
            }
        }
        orders.give(round);
    }
}

/// Batches commands of the same kind for each server.
#[derive(Default)]
struct Orders {
    verify: BTreeMap<ServerId, Vec<Part>>,
    quarantine: BTreeMap<(ServerId, u64), Vec<(Part, ChunkVersion)>>,
}

impl Orders {
    fn give(self, round: &mut Round<'_>) {
        self.verify.into_iter().for_each(|(server, parts)| round.order(Order::Verify(server, parts)));
        for ((server, keep_s), copies) in self.quarantine {
            round.order(Order::Quarantine(server, copies, keep_s));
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
        round.ledger.forget_writers(round.now);
        self.look_around(round);
        self.look_after_rests(round);
        self.give(round);
    }

    fn failed(&mut self, now: Duration, chunk: ChunkId) {
        self.jobs.failed(chunk, now);
    }
}

fn subject(round: &Round<'_>, chunk: ChunkId) -> Subject {
    Subject::of(round.state(), round.registry, round.ledger, round.wall, chunk)
}

/// Returns the source for a copy or shard: the shard itself if it is being moved, otherwise the inputs of the erasure
/// code. Returns `None` if none of the servers is known.
fn source(
    round: &Round<'_>,
    chunk: ChunkId,
    index: u8,
    making: Making,
    others: &[(u8, ServerId)],
) -> Option<Source> {
    let address = |server: ServerId| Some(round.registry.get(server)?.address.clone());
    let Making { code, made_of: version, origin, .. } = making;
    Some(match origin {
        Origin::Copies(servers) => {
            // Each shard is built from a different copy to spread the load.
            let place = usize::from(index) % servers.len().max(1);
            let length_bytes = round.ledger.settling(chunk)?.length_bytes;
            Source::Copy { address: address(*servers.get(place)?)?, version, code, length_bytes }
        }
        Origin::Parts(parts) => match parts.iter().find(|(_, other)| *other == index) {
            Some((server, _)) => Source::Same(address(*server)?),
            None => {
                let parts = parts.iter().filter_map(|(server, index)| Some((address(*server)?, *index)));
                let patch = if index == 0 { patch(round, chunk) } else { None };
                let other = |&(index, server)| Some((address(server)?, Part::new(chunk, index)?));
                let others = others.iter().filter_map(other).collect();
                Source::Parts {
                    parts: parts.take(code.data().into()).collect(),
                    version,
                    code,
                    patch,
                    others,
                }
            }
        },
    })
}

/// Returns the patch over an erasure-coded chunk.
fn patch(round: &Round<'_>, chunk: ChunkId) -> Option<Patch> {
    let parts = round.state().chunk(chunk)?;
    let (patch, row) = round.state().patch_over(chunk, &parts)?;
    let servers = round.registry.addresses(patch, row.layout.copies().ok()?, round.now);
    Some(Patch {
        chunk: patch,
        version: row.committed,
        addresses: servers.into_iter().map(|(_, address)| address).collect(),
        patched: row.below?.patched,
        below_length: parts.valid_length,
    })
}

/// Returns a chunk's health and its next repair step.
fn next_step(
    round: &Round<'_>,
    chunk: ChunkId,
    view: &ChunkView,
    parts: Option<&PartsView>,
) -> (Option<Tally>, Option<(Urgency, Step)>) {
    let (tally, next) = assess(view).unzip();
    // A copy that appears lost may be the only one left.
    let is_early = |copy: &(ServerId, CopyState)| {
        let seems_lost = matches!(copy.1, CopyState::Lost | CopyState::Stale { .. });
        seems_lost && (round.ledger.awaits_report(chunk, round.now) || !has_told(round, copy))
    };
    let is_in_time = |step: &Step| match step {
        Step::Strike { server } => !view.counted.iter().any(|copy| copy.0 == *server && is_early(copy)),
        _ => true,
    };
    // Masters of an earlier release cannot decode these entries.
    let is_known = |step: &Step| {
        let settles = matches!(step, Step::BeginSettle { .. } | Step::EndSettle { .. });
        !settles || round.state().level() >= Level::CLASSES
    };
    let next = next.flatten().filter(|(_, step)| is_known(step) && is_in_time(step));
    let is_committed = tally.is_some();
    (
        tally,
        match parts {
            Some(parts) if is_committed && round.state().level() >= Level::CODES => {
                towards_parts(parts, next)
            }
            _ => next,
        },
    )
}

/// Whether a copy's lost or stale state is backed by a recent report. A silent server may hold data written since its
/// last one.
fn has_told(round: &Round<'_>, (server, state): &(ServerId, CopyState)) -> bool {
    let heard = || round.registry.get(*server).and_then(|server| server.heard);
    let is_late = |heard: Duration| round.now.saturating_sub(heard) < round.limits.report_lag / 2;
    !matches!(state, CopyState::Lost | CopyState::Stale { .. }) || heard().is_some_and(is_late)
}

/// Whether a server is available for the step.
fn is_possible(round: &Round<'_>, chunk: ChunkId, step: &Step) -> bool {
    !matches!(step, Step::Fetch { .. }) || Surveyor(round).target(chunk, &|_| true).is_some()
}
