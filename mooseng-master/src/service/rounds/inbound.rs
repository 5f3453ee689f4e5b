//! The subscriber's side: logs the steps of a round, has its data fetched, and reports the progress.
//!
//! A round carries one snapshot, its *cut*, from a source cell to this one. Its records are first *staged* in the log,
//! and its data is fetched. It is then *published*, and *installed* into the tree. It holds only the changes since its
//! *base*, an earlier snapshot; a round without a base is *full*. Where a base is a plain number, 0 means none.

mod problems;

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use mooseng_meta::{
    InboundPhase, InboundRound, InstallCommand, InstallStep, MetaState, Record, RoleStage, RoleState,
    SourceCut, StagePosition,
};
use mooseng_protocol::schema::round_message::Body;
use mooseng_protocol::{pb, schema};
use mooseng_types::{CellId, ClassId, FormatVersion, FsError, TimeNs};
use prost::Message as _;

use self::problems::{MASTERS_FULL, SKIPPED, describe_omitted, too_many_versions};
use super::merging::MemberHandler;
use super::messages::{self, EXTENTS_MAX};
use super::{Failure, Rounds, age_of, may_log, propose_for_round, send_round_message};
use crate::group::{CellReports, Group, Now};
use crate::multiregion::importer::{Feed, ImportProblem, Importer, Imports};
use crate::multiregion::replication::{
    Cut, Inputs, MergeGate, PAGE_BYTES, Position, Source, Stage, Step, Subject, Subscriber,
};
use crate::registry::Registry;
use crate::service::cell_messages::CellMessages;
use crate::service::pending::Purpose;
use crate::worker::StagedExtents;

/// Unpinning a fetched extent costs the source a log entry, so shorter extents than this are not reported for it.
const UNPIN_BYTES_MIN: u32 = 1 << 20;
/// The interval at which the source hears that a long installation continues.
const KEEP_ALIVE_EVERY: Duration = Duration::from_secs(10);
/// The pages in flight are at most this fraction of a second's bandwidth limit.
const WINDOWS_PER_SECOND: u64 = 2;
/// A round waits this long for lost data or for space before it omits its first file, and so ceases to be a cut.
const OMIT_AFTER: Duration = Duration::from_secs(5);

/// The soft state for one source.
#[derive(Debug)]
pub(in crate::service) struct Inbound {
    pub(super) subscriber: Subscriber,
    /// The number of pending proposals.
    pending: u64,
    round: Option<Progress>,
    /// The figures of the rounds that this leader has finished.
    totals: pb::SourceStatus,
}

/// This leader's part of the current round.
#[derive(Debug)]
struct Progress {
    cut: SourceCut,
    base: Option<u64>,
    is_published: bool,
    began_at: Duration,
    kept_alive_at: Duration,
    feed: Feed,
    objects: u64,
    /// The importer's total of fetched bytes at the start.
    fetched_before: u64,
}

impl Inbound {
    fn new(term: u64, now: Duration) -> Self {
        Self { subscriber: Subscriber::new(term, now), pending: 0, round: None, totals: Default::default() }
    }

    /// Handles a message from the source, whose epoch is `epoch`.
    pub(in crate::service) fn receive(
        &mut self,
        importer: &mut Importer,
        group: &Group,
        epoch: u64,
        body: Body,
        now: Duration,
    ) {
        if !self.subscriber.hears_epoch(epoch) {
            return;
        }
        match body {
            Body::Answer(answer) => self.subscriber.answered(messages::read_answer(answer), now),
            Body::Prompt(prompt) => self.subscriber.prompt(prompt.snapshot),
            Body::Page(page) => {
                importer.charge(now, page.encoded_len() as u64);
                self.subscriber.receive(messages::read_page(page));
            }
            Body::Located(schema::RoundLocated { snapshot, extents })
                if self
                    .round
                    .as_ref()
                    .is_some_and(|round| (round.cut.epoch, round.cut.snapshot) == (epoch, snapshot)) =>
            {
                for extent in extents {
                    let Some(position) = messages::read_position(&extent, group.cell()) else { continue };
                    if extent.released && importer.is_wanted(position) {
                        self.subscriber
                            .give_up(snapshot, "the source no longer has data of the round".into());
                    }
                    if extent.lost {
                        importer.lost(now, position);
                    } else {
                        importer.located(position, extent.source.and_then(messages::read_extent_source));
                    }
                }
            }
            _ => {}
        }
    }

    /// Handles the outcome of a step. After a failure the subscriber pauses, and shows `why` as its problem; an empty
    /// text shows none.
    pub(super) fn step_ended(&mut self, is_publish: bool, failure: Option<Failure>, now: Duration) {
        self.pending = self.pending.saturating_sub(1);
        let why = match (failure, &mut self.round) {
            (None, _) => return,
            // Another member's round is being merged.
            (Some(Failure::Refused(FsError::InUse)), _) if is_publish => String::new(),
            (Some(Failure::Refused(FsError::WouldBlock)), Some(round)) if is_publish => {
                round.feed = Feed::default();
                "a fetched chunk is missing, and is fetched again".into()
            }
            (Some(Failure::Refused(FsError::Invalid)), Some(round)) => {
                self.subscriber.give_up(round.cut.snapshot, String::new());
                self.subscriber.distrust(round.base.unwrap_or(0));
                "the records of a round contradict this cell's files; the next round is full".into()
            }
            (Some(Failure::Refused(error)), _) => format!("the log refused a step of the round: {error}"),
            (Some(Failure::Unready(why)), _) => format!("a step of the round was not logged: {why}"),
        };
        self.subscriber.refused(why, now);
    }

    /// Returns the log's form of a step, or `None` if the round was given up or must wait instead.
    fn convert(&mut self, step: Step, state: &MetaState, root: &MetaState, now: Now) -> Option<InstallStep> {
        Some(match step {
            Step::Begin { cut: Cut { epoch, snapshot, age }, base } => {
                let age = age.as_nanos().try_into().unwrap_or(i64::MAX);
                let time = TimeNs::from_raw(now.wall.raw().saturating_sub(age));
                InstallStep::Begin {
                    cut: SourceCut { epoch, snapshot, time },
                    base: (base != 0).then_some(base),
                }
            }
            Step::Stage(start, page) => {
                let decoded: Result<Vec<_>, _> =
                    page.records.iter().map(|bytes| Record::decode(bytes)).collect();
                let why = |error| {
                    let oversized =
                        page.records.iter().find_map(|bytes| state.path_table().oversized_path(bytes));
                    match oversized {
                        Some(path) => too_many_versions(&path),
                        None => format!("a record of the source cannot be decoded: {error}"),
                    }
                };
                let records = match decoded {
                    Ok(records) => records,
                    Err(error) => {
                        self.subscriber.give_up(page.snapshot, why(error));
                        return None;
                    }
                };
                if let Some(class) = awaited_class(&records, |class| state.cells().awaits_class(root, class))
                {
                    let why = format!(
                        "the round waits until this cell has inherited storage class {}: check that its masters reach cell 0",
                        class.raw()
                    );
                    self.subscriber.refused(why, now.mono);
                    return None;
                }
                let is_object = |record: &&Record| matches!(record, Record::Object(_) | Record::Gone { .. });
                self.round.as_mut()?.objects += records.iter().filter(is_object).count() as u64;
                let Position { cursor, records: count, hash } = page.end;
                InstallStep::Stage {
                    snapshot: page.snapshot,
                    records_before: start.records,
                    records,
                    position: StagePosition { cursor, records: count, hash },
                    is_last: page.is_last,
                }
            }
            Step::Publish => InstallStep::Publish { snapshot: self.round.as_ref()?.cut.snapshot },
            Step::Install => InstallStep::Install,
            Step::Discard => InstallStep::Discard,
        })
    }
}

/// Pulls rounds from a cell's sources.
pub(in crate::service) struct SubscriberHandler<'a> {
    pub(in crate::service) member: MemberHandler<'a>,
    pub(in crate::service) imports: &'a mut Imports,
    pub(in crate::service) registry: &'a Registry,
    pub(in crate::service) messages: &'a mut CellMessages,
}

impl SubscriberHandler<'_> {
    pub(in crate::service) fn tick_inbound(
        &mut self,
        rounds: &mut Rounds,
        group: &mut Group,
        root: &MetaState,
        reports: &CellReports,
        now: Now,
    ) {
        let imports = &mut *self.imports;
        // The imports of a former source are cancelled at once, but its state stays until its proposals have ended.
        rounds.inbound.retain(|cell, inbound| {
            let is_source = rounds.peers.sources.iter().any(|source| source.cell == *cell);
            if !is_source {
                imports.cancel(*cell);
                // A pending step may still begin a round.
                rounds.are_former_sources_ended = false;
            }
            is_source || inbound.pending > 0
        });
        if !rounds.are_former_sources_ended {
            self.retire_sources(rounds, group, now);
            // A mirror has one source at a time, so it pulls nothing until the former ones are retired. A member's
            // rounds are independent.
            if !group.state().is_shared() {
                return;
            }
        }
        for source in &rounds.peers.sources {
            let inbound =
                rounds.inbound.entry(source.cell).or_insert_with(|| Inbound::new(rounds.term, now.mono));
            let patience = patience(group.state(), source.cell, reports);
            self.imports.of(source.cell).set_patience(patience);
            self.pull(inbound, &mut rounds.merging.gate, group, root, source, now);
        }
    }

    /// Installs the published rounds of former sources, and deletes what else is staged of them.
    fn retire_sources(&mut self, rounds: &mut Rounds, group: &mut Group, now: Now) {
        let is_former = |cell: &CellId| rounds.peers.sources.iter().all(|source| source.cell != *cell);
        if rounds.is_retiring || rounds.inbound.keys().any(is_former) || !may_log(group) {
            return;
        }
        let RoleState { role, stage, .. } = rounds.role;
        // A round that is being installed is completed. Otherwise the source is forgotten, or only its round is
        // discarded.
        let step = |cell, source: mooseng_meta::Source| match source.round.map(|round| round.phase) {
            Some(InboundPhase::Installing) => Some(InstallStep::Install),
            // During a promotion, a cell may be about to become a source.
            _ if stage == RoleStage::Steady && cell != role.primary => Some(InstallStep::Forget),
            phase => phase.map(|_| InstallStep::Discard),
        };
        let mut former = group.state().imports().sources().into_iter().filter(|(cell, _)| is_former(cell));
        let Some((source, step)) = former.find_map(|(cell, inbound)| Some((cell, step(cell, inbound)?)))
        else {
            rounds.are_former_sources_ended = true;
            return;
        };
        if step == InstallStep::Install && group.state().is_shared() {
            self.merge(&mut rounds.merging.gate, group, source, now);
            return;
        }
        rounds.is_retiring = true;
        propose_for_round(self.member.pending, group, Purpose::Retire, InstallCommand { source, step });
    }

    /// Proposes the next part of a member's published round, if it may. Returns whether it did.
    fn merge(&mut self, gate: &mut MergeGate, group: &mut Group, source: CellId, now: Now) -> bool {
        let command = InstallCommand { source, step: InstallStep::Install }.into();
        self.member.propose_merge(gate, Subject::Round(source), group, now, command, |state| {
            state.imports().merge_touches(source)
        })
    }

    fn pull(
        &mut self,
        inbound: &mut Inbound,
        gate: &mut MergeGate,
        group: &mut Group,
        root: &MetaState,
        source: &Source,
        now: Now,
    ) {
        let logged = group.state().imports().source(source.cell).unwrap_or_default();
        self.follow_log(inbound, source.cell, &logged, now.mono);
        let importer = self.imports.of(source.cell);
        importer.set_rate(source.bandwidth_limit);
        let mut is_fetched = false;
        let mut locate = None;
        if let (Some(round), Some(progress)) = (&logged.round, &mut inbound.round) {
            if matches!(round.phase, InboundPhase::Staging | InboundPhase::Staged) {
                let extents = StagedExtents {
                    state: group.state(),
                    registry: self.registry,
                    source: source.cell,
                    now: now.mono,
                };
                // A check that cannot lead to a publication would be wasted.
                let is_complete = round.phase == InboundPhase::Staged && inbound.pending == 0;
                is_fetched = progress.feed.advance(&extents, round.position.records, is_complete, importer);
            }
            locate = progress.locate(importer, now.mono);
        }
        // A bandwidth limit of 0 means none.
        let pages_allowed = match source.bandwidth_limit {
            _ if group.storage().refuses_growth() => 0,
            0 => u64::MAX,
            _ if !importer.may_transfer(now.mono) => 0,
            limit => (limit / WINDOWS_PER_SECOND / PAGE_BYTES as u64).max(1),
        };
        let inputs = Inputs {
            published: logged.published().map(|published| cut(published, now)),
            stage: logged.round.as_ref().map_or(Stage::Idle, |round| stage(round, now)),
            pending: inbound.pending,
            may_log: may_log(group),
            pages_allowed,
            is_fetched,
            interval: source.interval,
        };
        let out = inbound.subscriber.poll(&inputs, now.mono);
        for body in [out.ask.map(messages::ask), out.read.map(messages::read), locate].into_iter().flatten() {
            send_round_message(self.messages, group, (source.cell, inbound.subscriber.source_epoch()), body);
        }
        for step in out.steps {
            if step == Step::Install && group.state().is_shared() {
                if self.merge(gate, group, source.cell, now) {
                    inbound.pending += 1;
                }
                continue;
            }
            let purpose = if step == Step::Publish {
                Purpose::Publish(source.cell)
            } else {
                Purpose::Step(source.cell)
            };
            let Some(step) = inbound.convert(step, group.state(), root, now) else {
                break;
            };
            inbound.pending += 1;
            propose_for_round(
                self.member.pending,
                group,
                purpose,
                InstallCommand { source: source.cell, step },
            );
        }
    }

    /// Notices the start and the end of a round in the log.
    fn follow_log(
        &mut self,
        inbound: &mut Inbound,
        source: CellId,
        logged: &mooseng_meta::Source,
        now: Duration,
    ) {
        let is_over = |cut: SourceCut| {
            logged
                .round
                .as_ref()
                .is_none_or(|round| round.cut != cut || round.phase == InboundPhase::Discarding)
        };
        let imports = &mut *self.imports;
        if let Some(ended) = inbound.round.take_if(|round| is_over(round.cut)) {
            imports.cancel(source);
            if logged.installed == Some(ended.cut) {
                inbound.totals = pb::SourceStatus {
                    full: ended.base.is_none(),
                    last_round_objects: ended.objects,
                    last_round_bytes: imports
                        .status(source)
                        .fetched_bytes
                        .saturating_sub(ended.fetched_before),
                    last_round_ms: millis(now.saturating_sub(ended.began_at)),
                    rounds: inbound.totals.rounds + 1,
                    ..Default::default()
                };
            } else if ended.is_published && logged.omitted.any() {
                // No problem text is set, so that the status describes the omitted files.
                inbound.subscriber.give_up(ended.cut.snapshot, String::new());
            } else if ended.is_published {
                // The same snapshot would fail in the same way.
                inbound.subscriber.give_up(
                    ended.cut.snapshot,
                    format!(
                        "a round could not be installed completely; the next {}",
                        if logged.installed.is_some() { "repeats its changes" } else { "is full" }
                    ),
                );
            }
        }
        if let Some(round) = logged.round.as_ref().filter(|round| !is_over(round.cut)) {
            let progress = inbound.round.get_or_insert_with(|| Progress {
                is_published: false,
                cut: round.cut,
                base: round.base,
                began_at: now,
                kept_alive_at: now,
                feed: Feed::default(),
                objects: 0,
                fetched_before: imports.status(source).fetched_bytes,
            });
            progress.is_published = round.phase == InboundPhase::Installing;
        }
    }
}

/// Returns an encoded `SourceStatus` for each source of a cell that this master leads.
pub(in crate::service) fn source_statuses(
    cell: Option<(&Rounds, &Imports)>,
    group: &Group,
    root: &Group,
    now: Now,
) -> Vec<Bytes> {
    // The report of a new leader precedes its first tick.
    let peers = crate::multiregion::replication::peers(group.cell(), group.state(), root.state().cell_map());
    let sources = peers.into_iter().flat_map(|peers| peers.sources);
    sources.map(|source| source_status(cell, group, &source, now).encode_to_vec().into()).collect()
}

fn source_status(
    cell: Option<(&Rounds, &Imports)>,
    group: &Group,
    source: &Source,
    now: Now,
) -> pb::SourceStatus {
    let logged = group.state().imports().source(source.cell).unwrap_or_default();
    let cell = cell.filter(|(rounds, _)| rounds.term == group.node().term());
    let fresh = Inbound::new(0, now.mono);
    let inbound = cell.and_then(|(rounds, _)| rounds.inbound.get(&source.cell)).unwrap_or(&fresh);
    let import = cell.map(|(_, imports)| imports.status(source.cell)).unwrap_or_default();
    // The second value tells whether the round's cut is installed already.
    let phase = match logged.round.as_ref().map(|round| (round.phase, Some(round.cut) == logged.installed)) {
        None if inbound.subscriber.is_asking() => pb::RoundPhase::Asking,
        None => pb::RoundPhase::Idle,
        Some((InboundPhase::Staging, _)) => pb::RoundPhase::Receiving,
        Some((InboundPhase::Staged, _)) => pb::RoundPhase::Fetching,
        Some((InboundPhase::Installing, _) | (_, true)) => pb::RoundPhase::Installing,
        Some((InboundPhase::Discarding, false)) => pb::RoundPhase::Discarding,
    };
    let (read, passed) =
        inbound.round.as_ref().map_or((0, 0), |round| (round.feed.read_bytes, round.feed.passed_bytes));
    let bytes_done = passed.saturating_sub(import.pending_bytes);
    // A partly installed round does not count: readers still see older files.
    let age = inbound.subscriber.age(logged.installed.map(|installed| cut(installed, now)), now.mono);
    let problem = match inbound.subscriber.problem() {
        _ if phase == pb::RoundPhase::Receiving && group.storage().refuses_growth() => MASTERS_FULL.into(),
        "" if logged.has_skipped => SKIPPED.into(),
        "" => describe_omitted(logged.omitted, source.cell),
        problem => problem.into(),
    };
    // A loss at the source is not shown again if the log already counts files that were omitted as lost.
    let is_news = |problem: &ImportProblem| *problem != ImportProblem::SourceLost || logged.omitted.lost == 0;
    pb::SourceStatus {
        source: source.cell.raw().into(),
        phase: phase.into(),
        recovery_point_age_ms: age.map(millis),
        full: logged.round.as_ref().map_or(inbound.totals.full || age.is_none(), InboundRound::is_full),
        records_done: logged.round.as_ref().map_or(0, |round| round.position.records),
        bytes_done,
        bytes_to_do: read.saturating_sub(bytes_done),
        fetched_bytes: import.fetched_bytes,
        last_error: import.problem.filter(is_news).map_or(problem, |problem| problem.to_string()),
        omitted_files: logged.omitted.total(),
        bandwidth_limit: source.bandwidth_limit,
        interval_ms: millis(source.interval),
        snapshot: logged.installed.map_or(0, |installed| installed.snapshot),
        ..inbound.totals.clone()
    }
}

impl Progress {
    /// Returns the message that asks for locations and releases fetched extents, if one is due.
    fn locate(&mut self, importer: &mut Importer, now: Duration) -> Option<Body> {
        let extents: Vec<_> =
            importer.take_to_locate(now, EXTENTS_MAX).iter().map(messages::extent).collect();
        let finished = importer.take_finished();
        let fetched: Vec<_> = finished
            .iter()
            .filter(|extent| extent.valid_length >= UNPIN_BYTES_MIN)
            .map(messages::extent)
            .collect();
        if extents.is_empty() && fetched.is_empty() && now < self.kept_alive_at + KEEP_ALIVE_EVERY {
            return None;
        }
        self.kept_alive_at = now;
        Some(Body::Locate(schema::RoundLocate { snapshot: self.cut.snapshot, extents, fetched }))
    }
}

/// Returns how long the round from a source waits before it omits a file; `None` if either cell's format is too old.
fn patience(state: &MetaState, source: CellId, reports: &CellReports) -> Option<Duration> {
    let oldest = reports.latest(source)?.level.min(state.format_version().raw().into());
    // Only the first omission is worth a wait, because after it the round is no cut any more.
    let has_omitted = state.imports().source(source)?.round?.omitted.any();
    let patience = if has_omitted { Duration::ZERO } else { OMIT_AFTER };
    (oldest >= u32::from(FormatVersion::RESILIENCE.raw())).then_some(patience)
}

/// Returns a class of these records that the cell has yet to inherit.
fn awaited_class(records: &[Record], is_awaited: impl Fn(ClassId) -> bool) -> Option<ClassId> {
    let class = |record: &Record| if let Record::Object(object) = record { Some(object.class) } else { None };
    records.iter().filter_map(class).collect::<BTreeSet<_>>().into_iter().find(|class| is_awaited(*class))
}

pub(super) fn cut(SourceCut { epoch, snapshot, time }: SourceCut, now: Now) -> Cut {
    Cut { epoch, snapshot, age: age_of(time, now) }
}

fn stage(round: &InboundRound, now: Now) -> Stage {
    let StagePosition { cursor, records, hash } = round.position.clone();
    match round.phase {
        InboundPhase::Staging | InboundPhase::Staged => Stage::Receiving {
            cut: cut(round.cut, now),
            base: round.base.unwrap_or(0),
            position: (round.phase == InboundPhase::Staging).then_some(Position { cursor, records, hash }),
        },
        InboundPhase::Installing => Stage::Installing,
        InboundPhase::Discarding => Stage::Discarding,
    }
}

fn millis(time: Duration) -> u64 {
    time.as_millis().try_into().unwrap_or(u64::MAX)
}
