//! The monitor samples a cluster in the background, for `top` and the web view.
//!
//! Masters, chunkservers and file names are each fetched by a thread of their own, so that a frozen node delays only its
//! own part of the view, and never the caller.

mod day;
mod files;
mod load;
mod probe;
mod sampler;
pub(crate) mod view;

use std::sync::Arc;
use std::time::Duration;

use mooseng_env::{Clock as _, SystemClock, Threads};
use mooseng_protocol::rpc_metrics::Snapshot;
use parking_lot::{Condvar, Mutex};

use self::day::Day;
pub(crate) use self::day::{DAY, Peaks};
pub(crate) use self::files::FileAtRisk;
use self::load::Counters;
pub(crate) use self::load::Requests;
use self::probe::Report;
pub(crate) use self::probe::Status;
use self::sampler::Reading;
pub(crate) use self::sampler::{HISTORY_POINTS_MAX, Point, Repair, Throughput};
use self::view::{Sources, View};
use crate::admin::{self, Masters};
use crate::exit::Exit;

/// How long a visit keeps the monitor working.
const VISIT: Duration = Duration::from_secs(30);
/// The shortest pause between two lookups of file names.
const FILES_PAUSE_MIN: Duration = Duration::from_secs(10);
/// The pause is also this many times as long as the lookup, which keeps a thread of the leader busy.
const FILES_PAUSE_FACTOR: u32 = 20;

/// When the monitor samples.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Schedule {
    Always,
    /// Only for a while after each [`Monitor::visit`]. In between, its threads sleep and nothing is sent.
    OnVisits,
}

/// A running monitor.
#[derive(Debug)]
pub(crate) struct Monitor {
    shared: Arc<Shared>,
    /// Not joined: a thread may be waiting for a frozen node, it changes nothing, and the process is about to exit.
    _threads: Threads,
}

#[derive(Debug)]
struct Shared {
    interval: Duration,
    schedule: Schedule,
    clock: SystemClock,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    sources: Sources,
    day: Day,
    files: Vec<FileAtRisk>,
    visited_until: Duration,
    is_stopped: bool,
}

impl Monitor {
    pub(crate) fn start(given: Masters, interval: Duration, schedule: Schedule) -> std::io::Result<Self> {
        let clock = SystemClock::default();
        let state = Mutex::default();
        let changed = Condvar::new();
        let shared = Arc::new(Shared { interval, schedule, clock, state, changed });
        let threads = Threads::default();
        let [masters, servers, files] = [(); 3].map(|()| Arc::clone(&shared));
        threads.spawn("watch-masters", move || masters.watch_masters(&given.in_background()))?;
        threads.spawn("watch-servers", move || servers.watch_servers())?;
        threads.spawn("watch-files", move || files.watch_files())?;
        Ok(Self { shared, _threads: threads })
    }

    /// Returns the current view, and the samples after a time.
    pub(crate) fn view(&self, after_unix_ms: u64) -> (View, Vec<Point>) {
        let state = self.shared.state.lock();
        let history = state.sources.sampler.history.iter().filter(|point| point.unix_ms > after_unix_ms);
        (state.sources.view(self.shared.clock.monotonic(), self.shared.interval), history.copied().collect())
    }

    /// Returns the peaks of this last period.
    pub(crate) fn peaks(&self, range: Duration) -> Peaks {
        self.shared.state.lock().day.peaks(self.shared.unix_ms(), range)
    }

    /// Returns what the masters last reported, or why none replied; `None` until they have been asked.
    pub(crate) fn status(&self) -> Option<Result<Arc<Status>, String>> {
        let state = self.shared.state.lock();
        Some(state.sources.status.as_ref()?.as_ref().map(Arc::clone).map_err(|error| format!("{error:#}")))
    }

    /// Records that a browser shows the web view, and returns the files at risk, which only it shows.
    pub(crate) fn visit(&self) -> Vec<FileAtRisk> {
        let mut state = self.shared.state.lock();
        let now = self.shared.clock.monotonic();
        // After a pause between visits, whatever was not refreshed meanwhile is out of date, and is dropped.
        if now >= state.visited_until {
            state.files.clear();
            if self.shared.schedule == Schedule::OnVisits {
                state.sources.status = None;
                state.sources.reports.clear();
                state.sources.sampler.pause();
            }
        }
        state.visited_until = now + VISIT;
        self.shared.changed.notify_all();
        state.files.clone()
    }

    /// Waits for at most `limit` until the rates of the masters and of all reporting clients are known. Fails if no
    /// master replies.
    pub(crate) fn await_rates(&self, limit: Duration) -> anyhow::Result<()> {
        let is_waiting = |state: &mut State| {
            let Sources { status, sampler, .. } = &state.sources;
            let is_complete = sampler.history.len() > 1 && sampler.masters.has_rates();
            let has_failed = matches!(status, Some(Err(_)));
            !has_failed && (!is_complete || sampler.awaits_clients(self.shared.clock.monotonic()))
        };
        let mut state = self.shared.state.lock();
        self.shared.changed.wait_while_for(&mut state, is_waiting, limit);
        match &state.sources.status {
            Some(Ok(_)) => {
                self.shared.sample(&mut state);
                Ok(())
            }
            Some(Err(error)) => Err(Exit::of(error).error(anyhow::anyhow!("{error:#}"))),
            None => Err(Exit::NoLeader.error(anyhow::anyhow!("no master has replied: check that they run"))),
        }
    }
}

impl Drop for Monitor {
    fn drop(&mut self) {
        self.shared.state.lock().is_stopped = true;
        self.shared.changed.notify_all();
    }
}

impl Shared {
    fn is_visited(&self, state: &State) -> bool {
        self.clock.monotonic() < state.visited_until
    }

    fn is_active(&self, state: &State) -> bool {
        self.schedule == Schedule::Always || self.is_visited(state)
    }

    /// Until the monitor stops: waits for `input` to give a value, runs `step` on it, and pauses. `pause` gets the time
    /// that the step took.
    fn repeat<T>(
        &self,
        input: impl Fn(&State) -> Option<T>,
        mut step: impl FnMut(T),
        pause: impl Fn(Duration) -> Duration,
    ) {
        let mut state = self.state.lock();
        while !state.is_stopped {
            let Some(input) = input(&state) else {
                self.changed.wait(&mut state);
                continue;
            };
            drop(state);
            let began = self.clock.monotonic();
            step(input);
            self.changed.notify_all();
            let pause = pause(self.clock.monotonic().saturating_sub(began));
            state = self.state.lock();
            self.changed.wait_while_for(&mut state, |state| !state.is_stopped, pause);
        }
    }

    /// The rest of the interval. A slow cluster still gets a pause.
    fn pause_after(&self, took: Duration) -> Duration {
        self.interval.saturating_sub(took).max(self.interval / 4)
    }

    fn watch_masters(&self, given: &Masters) {
        let mut known = given.clone();
        let step = |()| {
            let status = probe::status(given, &known, &self.clock);
            if let Ok(status) = &status {
                known = status.masters.clone();
            }
            self.state.lock().record_status(status, self.clock.monotonic());
        };
        self.repeat(|state| self.is_active(state).then_some(()), step, |took| self.pause_after(took));
    }

    fn watch_servers(&self) {
        let step = |status: Arc<Status>| {
            let up = status.overview.cluster.servers.iter().filter(|server| server.state == "up");
            let up: Vec<(u32, String)> = up.map(|server| (server.id, server.address.clone())).collect();
            let reports = probe::servers(&status.masters, &up, &self.clock);
            let mut state = self.state.lock();
            state.record_reports(reports);
            self.sample(&mut state);
        };
        let status =
            |state: &State| if self.is_active(state) { state.sources.status().cloned() } else { None };
        self.repeat(status, step, |took| self.pause_after(took));
    }

    fn watch_files(&self) {
        let step = |status: Arc<Status>| match files::at_risk(&admin::Cells::new(
            &status.masters,
            status.overview.map.clone(),
        )) {
            Ok(files) => {
                let mut state = self.state.lock();
                // The chunks may have been repaired during the lookup.
                state.files = if state.has_files_at_risk() { files } else { Vec::new() };
            }
            // The findings still count the chunks, and the next lookup tries again.
            Err(error) => tracing::debug!(%error, "failed to look up the files at risk"),
        };
        let is_wanted = |state: &State| self.is_visited(state) && state.has_files_at_risk();
        let status = |state: &State| if is_wanted(state) { state.sources.status().cloned() } else { None };
        self.repeat(status, step, |took| (took * FILES_PAUSE_FACTOR).max(FILES_PAUSE_MIN));
    }

    fn unix_ms(&self) -> u64 {
        u64::try_from(self.clock.wall().raw() / 1_000_000).unwrap_or(0)
    }

    fn sample(&self, state: &mut State) {
        state.sources.sampler.sample(self.clock.monotonic(), self.interval, self.unix_ms());
        if let Some(point) = state.sources.sampler.latest {
            state.day.record(point);
        }
    }
}

impl State {
    fn has_files_at_risk(&self) -> bool {
        let chunks = self.sources.status().and_then(|status| status.overview.chunks.as_ref());
        chunks.is_some_and(|chunks| {
            files::CONDITIONS.iter().any(|condition| chunks.count(admin::condition_name(*condition)) > 0)
        })
    }

    fn record_status(&mut self, status: anyhow::Result<Status>, now: Duration) {
        let sampler = &mut self.sources.sampler;
        match &status {
            Ok(Status { at, overview, sessions, .. }) => {
                sampler.masters.record(overview.cluster.masters.iter().filter_map(|master| {
                    let counters = Counters::new(&master.rpc_metrics.as_ref()?.snapshot, 0);
                    Some(Reading { id: master.id, at: *at, counters })
                }));
                let sessions = sessions.as_ref().and_then(|sessions| sessions.as_ref().ok());
                sampler.record_clients(
                    now,
                    sessions.map(|all| all.iter().map(|session| (session.id, session.traffic)).collect()),
                );
                sampler.record_backlog(now, overview.chunks.as_ref().map(|chunks| chunks.todo));
            }
            Err(_) => sampler.pause(),
        }
        self.sources.status = Some(status.map(Arc::new));
        if !self.has_files_at_risk() {
            self.files.clear();
        }
    }

    fn record_reports(&mut self, reports: Vec<(u32, Report)>) {
        self.sources.sampler.servers.record(reports.iter().filter_map(|(id, report)| {
            let reply = report.reply.as_ref().ok()?;
            let repaired_bytes = reply.repair.map_or(0, |repair| repair.fetched_bytes);
            let counters = Counters::new(&Snapshot::from(reply.rpc_metrics.clone()?), repaired_bytes);
            Some(Reading { id: (*id).into(), at: report.at, counters })
        }));
        self.sources.reports = reports.into_iter().collect();
    }
}
