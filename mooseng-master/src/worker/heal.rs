//! Repairs chunks until they meet their goal. The [repair](crate::repair) core makes the decisions; this worker
//! supplies it with rows and reports, and turns its plan into log proposals and chunkserver commands.
//!
//! A repair takes these steps, and repeats them until the chunk needs no more:
//!
//! 1. A report or an applied entry marks the chunk in the ledger, or a sweep reaches it.
//! 2. `examine` assesses it, and records the urgency of its next step.
//! 3. [`Jobs::plan`] chooses the steps that may start, and their servers.
//! 4. `commands` proposes the changes of rows, and sends the chunkservers their commands.
//! 5. The result marks the chunk again, and [`Jobs::follow`] ends the job. A fetched copy is verified before the row lists it.

mod cluster_view;
mod commands;
mod examine;
mod obstacles;
mod regions;
mod runs;
mod sources;
mod steps;
mod sweep;

use std::time::Duration;

use mooseng_meta::ServerMode;
use mooseng_types::{ChunkId, ClassId, ServerId, StorageClass};

use self::cluster_view::RoundView;
use self::examine::Examiner;
use self::runs::Runs;
use super::{Round, Worker};
use crate::registry::KnownServer;
use crate::repair::{Availability, ClusterView as _, Jobs, Ledger, Pace, Plan, Scope, Seen};

/// Chunks examined per round; the limit applies separately to marked and swept chunks.
const EXAMINED_MAX: usize = 512;
/// The same limit for a step in the leader's spare time, which requests may have to wait for.
const STEP_MAX: usize = 256;
/// The time within which the running chunkservers find a new leader.
const FOUND_WITHIN: Duration = Duration::from_secs(4);
/// Number of scans for idle files within the shortest archive delay.
const SCANS_PER_DELAY: u32 = 16;
/// Minimum and maximum interval between those scans.
const AGEING_PAUSE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(3600));
/// The least interval between sweeps of the stuck chunks while the servers stay the same.
const STUCK_PAUSE_MIN: Duration = Duration::from_secs(2);
/// What each stuck chunk adds to that interval.
const STUCK_PAUSE_PER_CHUNK: Duration = Duration::from_millis(1);
/// A pass looks for obstacles until this many of its unplaced chunks have none: the servers are then merely busy.
const BUSY_MAX: usize = 4;
/// The holders of a chunk that are read at once.
const HOLDERS_PER_PAGE: usize = 256;
/// The pages of holders that are read per round.
const HOLDER_PAGES_MAX: usize = 4;

/// This leader's record of the commands it issued. A new leader derives its work from rows and reports.
#[derive(Debug, Default)]
pub(super) struct Heal {
    jobs: Jobs,
    runs: Runs,
    led_since: Option<Duration>,
    /// Whether full reports were arriving, or about to, in the last round.
    awaits_reports: bool,
    /// Whether more marks were due than the last step could examine.
    has_marks: bool,
    /// The registry's placement version in the last round. A change has all rows swept.
    placement_version: Option<u64>,
    /// Time of the next scan for aged files, valid while the encoding delay equals `encode_delay`.
    ageing_due: Duration,
    encode_delay: Duration,
    /// Time of the next sweep of the stuck chunks, valid while `targets` is current.
    stuck_due: Duration,
    /// The servers that are up and take copies, each with whether it has space for a chunk.
    targets: Vec<(ServerId, bool)>,
}

impl Heal {
    fn follow_servers(&mut self, round: &mut Round<'_>) {
        let led_since = *self.led_since.get_or_insert(round.now);
        let now = round.now;
        let limits = round.limits;
        let cell = round.group.cell();
        let with_patience = regions::with_patience(round, led_since);
        // A server's silence counts only up to this time. It lags while this master is too busy to accept connections.
        let until = round.registry.congestion.silence_until(now);
        let availability = move |(id, server): (ServerId, &KnownServer)| {
            let in_maintenance = matches!(server.mode, ServerMode::Maintenance { .. });
            let serving = server.is_up(now) && server.has_reported(cell);
            let seen = Seen { serving, heard: server.heard, in_maintenance };
            (id, with_patience(&server.place.region, &|since| Availability::of(seen, until, since, &limits)))
        };
        let forgotten = round.ledger.forgotten.iter().map(|server| (*server, Availability::Gone));
        let standings: Vec<_> = round.registry.iter().map(availability).chain(forgotten).collect();
        for server in round.ledger.availabilities.follow(standings.into_iter()) {
            self.jobs.forget_server(server);
            round.ledger.sweeps.follow_server(server, round.ledger.availabilities.of(server));
        }
        let takes_copies = |(id, server): &(ServerId, &KnownServer)| {
            server.mode_for(round.state().cells().home_region()) == ServerMode::Normal
                && round.ledger.availabilities.of(*id) == Availability::Serving
        };
        round.ledger.places = round.registry.iter().filter(takes_copies).count();

        // A new leader has no reports at first, so an unreported copy is not yet a lost one.
        self.awaits_reports = round.registry.is_receiving_reports(now)
            || (until < led_since + FOUND_WITHIN && round.ledger.availabilities.away() > 0);
        round.ledger.has_reports = !self.awaits_reports && until >= led_since + FOUND_WITHIN;

        let version = round.registry.placement_version();
        if self.placement_version != Some(version) {
            self.placement_version = Some(version);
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
            let is_used = round.state().goals().objects_of(id) != Some(0);
            let coded = (class.is_coded() && is_used).then_some(encode_delay_s);
            [archived, trashed.filter(|retention| *retention > 0), coded].into_iter().flatten().min()
        };
        let shortest = round.state().goals().classes().into_iter().filter_map(delays).min();
        let shortest = shortest.map(|delay_s| Duration::from_secs(delay_s.into()));
        if shortest.is_some() {
            round.ledger.sweeps.request(Scope::Ageing);
        }
        // The short default pause ensures that a class that gains such a goal is noticed soon.
        let pause = shortest.map_or(least, |delay| (delay / SCANS_PER_DELAY).clamp(least, most));
        self.ageing_due = round.now + pause;
    }

    /// Schedules sweeps of the stuck chunks, which no server can take at present. No report on a chunk signals that
    /// some server has gained space.
    fn follow_space(&mut self, round: &mut Round<'_>) {
        let Some(stuck) = u32::try_from(round.ledger.stuck.len()).ok().filter(|count| *count > 0) else {
            return;
        };
        let takes_copies = |(id, server): &(ServerId, &KnownServer)| {
            round.ledger.availabilities.of(*id) == Availability::Serving && !server.has_stalled_disk
        };
        let targets = round.registry.iter().filter(takes_copies).map(|(id, server)| (id, server.can_fetch()));
        let targets: Vec<_> = targets.collect();
        if round.now >= self.stuck_due || targets != self.targets {
            round.ledger.sweeps.request(Scope::Stuck);
            self.stuck_due = round.now + STUCK_PAUSE_MIN + STUCK_PAUSE_PER_CHUNK * stuck;
            self.targets = targets;
        }
    }

    /// Reads some pages of the holders of widely shared chunks, which are the files that share them.
    fn scan_holders(round: &mut Round<'_>, pages: usize) {
        for _ in 0..pages {
            if let Some(chunk) =
                round.ledger.holder_scans.step(round.group.state(), HOLDERS_PER_PAGE, round.wall)
            {
                round.ledger.mark(chunk, round.now);
            }
        }
    }

    /// Examines up to `limit` marked chunks, and as many of the sweeps that may run at this pace.
    fn examine_due(&mut self, round: &mut Round<'_>, limit: usize, pace: Pace) {
        if !round.ledger.is_mark_due(round.now) && !round.ledger.sweeps.is_due(pace) {
            self.has_marks = false;
            return;
        }
        let goal = round.state().goals().common_goal();
        let mut examiner = Examiner { round, jobs: &mut self.jobs, runs: &mut self.runs, goal };
        self.has_marks = examiner.examine_marks(limit);
        if let Some(sweep) = examiner.round.ledger.sweeps.take(pace) {
            let next = examiner.sweep(&sweep, limit);
            examiner.round.ledger.sweeps.advance(sweep, next);
        }
    }

    fn spare_time(&self) -> Pace {
        Pace::SpareTime { awaits_reports: self.awaits_reports }
    }

    /// Plans jobs with `plan`, and starts them.
    fn issue(&mut self, round: &mut Round<'_>, plan: impl FnOnce(&mut Jobs, &mut RoundView<'_, '_>) -> Plan) {
        let mut view = RoundView::with_runs(round, &mut self.runs);
        let plan = plan(&mut self.jobs, &mut view);
        let unplaced = view.unplaced;
        commands::issue(round, plan);
        self.jobs.note_failing(round.ledger);
        self.set_aside(round, unplaced);
    }

    /// Takes an unplaced chunk off the planner's lists if no server can help it, as opposed to the servers being busy.
    fn set_aside(&mut self, round: &mut Round<'_>, unplaced: Vec<ChunkId>) {
        let mut busy = 0;
        for chunk in unplaced {
            let Some((step, _)) = RoundView::with_runs(round, &mut self.runs).step(chunk, &[]) else {
                continue;
            };
            let mut examiner = Examiner { round, jobs: &mut self.jobs, runs: &mut self.runs, goal: None };
            if examiner.find_obstacle(chunk, &step) {
                self.jobs.reopen();
            } else {
                busy += 1;
            }
            if busy == BUSY_MAX {
                return;
            }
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
        self.follow_servers(round);
        self.follow_time(round);
        self.follow_space(round);

        self.runs = Runs::default();
        round.ledger.expire_write_requests(round.now);
        self.examine_due(round, EXAMINED_MAX, Pace::Round);
        round.ledger.forecast.record(round.now, round.ledger.backlog() as u64);
        Self::scan_holders(round, HOLDER_PAGES_MAX);
        Examiner { round, jobs: &mut self.jobs, runs: &mut self.runs, goal: None }.poll_quiesced();

        self.issue(round, |jobs, view| {
            jobs.plan(view.round.now, &view.round.limits, view.round.ledger, view)
        });
    }

    fn has_spare_work(&self, ledger: &Ledger) -> bool {
        let has_more = self.jobs.has_more() || self.has_marks || ledger.sweeps.is_due(self.spare_time());
        self.led_since.is_some() && (has_more || ledger.holder_scans.has_unknown())
    }

    fn catch_up(&mut self, round: &mut Round<'_>) {
        // An assessment must not take a server for serving that has since reconnected.
        self.follow_servers(round);
        if self.jobs.has_more() {
            self.issue(round, |jobs, view| {
                jobs.plan_more(view.round.now, &view.round.limits, view.round.ledger, view)
            });
        } else {
            self.examine_due(round, STEP_MAX, self.spare_time());
            if round.ledger.holder_scans.has_unknown() {
                Self::scan_holders(round, 1);
            }
        }
    }

    fn failed(&mut self, now: Duration, chunk: ChunkId, source: Option<ServerId>) {
        self.jobs.failed(chunk, source, now);
    }
}
