//! The running benchmark, with the measurements that its phases share.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use mooseng_protocol::pb;
use rustix::time::{ClockId, clock_gettime};

use crate::fleet::Fleet;
use crate::link::MASTERS;
use crate::masters::Masters;
use crate::observer::{Observer, at_risk, is_healthy};
use crate::options::Options;
use crate::report::Report;
use crate::{chunkserver, wait};

/// The time between two progress lines of a long wait.
pub(crate) const PROGRESS: Duration = Duration::from_secs(10);

/// The cluster under test, and its results so far.
pub(crate) struct Bench<'a> {
    pub(crate) options: &'a Options,
    pub(crate) report: &'a mut Report,
    pub(crate) masters: Masters,
    pub(crate) fleet: Arc<Fleet>,
    pub(crate) observer: Observer,
    has_servers: bool,
}

impl<'a> Bench<'a> {
    pub(crate) fn new(options: &'a Options, directory: &Path, report: &'a mut Report) -> Result<Self> {
        let (masters, keys) = Masters::prepare(&options.binary, directory, options.port)?;
        let port = options.port + 2 * MASTERS as u16;
        let fleet = Arc::new(Fleet::new(keys, masters.addresses(), options.servers, port));
        Ok(Self { options, report, masters, observer: Observer::new(&fleet), fleet, has_servers: false })
    }

    /// Starts the masters, and the first time also the chunkservers. Returns when the leader saw all of these up.
    pub(crate) fn start(&mut self, start: Instant) -> Result<Option<Duration>> {
        self.masters.start()?;
        if !std::mem::replace(&mut self.has_servers, true) {
            chunkserver::start_all(&self.fleet)?;
        }
        self.until(start, |this| {
            let servers = this.observer.status().unwrap_or_default().servers;
            servers.iter().filter(|server| server.state == "up").count() == this.fleet.servers.len()
        })
    }

    /// Waits for a condition, at most for the limit after `start`. Fails if a master ends.
    pub(crate) fn until(
        &mut self,
        start: Instant,
        mut is_done: impl FnMut(&mut Self) -> bool,
    ) -> Result<Option<Duration>> {
        wait::until(start, self.options.limit(), || self.masters.check().map(|()| is_done(self)))
    }

    /// Reports how long after `start` the health is complete and no chunk lacks a copy.
    pub(crate) fn await_health(&mut self, start: Instant) -> Result<()> {
        let mut shown = Instant::now();
        let time = self.until(start, |this| {
            let Some(health) = this.observer.health() else { return false };
            if shown.elapsed() >= PROGRESS {
                shown = Instant::now();
                let counted: u64 = health.matrix.iter().map(|it| it.chunks).sum();
                let (at_risk, complete) = (at_risk(&health), health.complete);
                this.report
                    .progress(&format!("{counted} chunks counted, {at_risk} at risk, complete: {complete}"));
            }
            is_healthy(&health)
        })?;
        self.report.time("healthy_s", time);
        Ok(())
    }

    /// Waits for a leader, and returns its status.
    pub(crate) fn status(&mut self) -> Result<Option<pb::ClusterStatusReply>> {
        let mut status = None;
        self.until(Instant::now(), |this| {
            status = this.observer.status();
            status.is_some()
        })?;
        Ok(status)
    }

    /// Waits for a leader, and returns its term.
    pub(crate) fn term(&mut self) -> Result<Option<u64>> {
        Ok(self.status()?.and_then(|status| Some(status.cells.first()?.term)))
    }

    /// Reports the terms that have begun since `before`, apart from the `expected` ones.
    pub(crate) fn report_elections(&mut self, before: Option<u64>, expected: u64) -> Result<()> {
        let elections = self.term()?.zip(before).map(|(now, before)| now.saturating_sub(before + expected));
        self.report.add(if expected == 0 { "elections" } else { "further_elections" }, elections);
        Ok(())
    }

    /// Reports the masters' memory and sockets, the leader's first. The peak includes mapped files.
    pub(crate) fn report_masters(&mut self) {
        let (masters, leader) = (&self.masters, self.observer.leader);
        let all = || (leader..leader + MASTERS).map(|index| index % MASTERS);
        self.report
            .add("rss_anon_mib", Vec::from_iter(all().map(|index| masters.memory_mib(index, "RssAnon"))));
        self.report
            .add("rss_peak_mib", Vec::from_iter(all().map(|index| masters.memory_mib(index, "VmHWM"))));
        self.report.add("sockets", Vec::from_iter(all().map(|index| masters.sockets(index))));
    }

    /// Runs a phase that should cause `elections` elections, and reports what the clients and the masters went through.
    pub(crate) fn phase(
        &mut self,
        name: &'static str,
        elections: u64,
        body: impl FnOnce(&mut Self) -> Result<()>,
    ) -> Result<()> {
        self.report.begin(name);
        let (term, fleet) = (self.term()?, Arc::clone(&self.fleet));
        if !self.observer.health().is_some_and(|health| is_healthy(&health)) {
            self.report.add("began_healthy", false);
        }
        let counters = [
            ("failed_calls", &fleet.counters.failed_calls),
            ("sessions_lapsed", &fleet.counters.sessions_lapsed),
            ("full_reports", &fleet.counters.full_reports),
            ("copies_made", &fleet.counters.copied),
            ("copies_removed", &fleet.counters.removed),
        ];
        let (before, start, cpu) = (counters.map(|(_, counter)| counter.get()), Instant::now(), cpu_time());
        fleet.take_latencies();
        body(self)?;
        let load = cpu_time().saturating_sub(cpu).div_duration_f64(start.elapsed());
        self.report_elections(term, elections)?;
        let latencies = fleet.take_latencies();
        if let Some(last) = latencies.len().checked_sub(1) {
            let millis = |percent: usize| latencies[last * percent / 100].as_micros() as f64 / 1000.0;
            self.report.add("calls", latencies.len());
            self.report.add("call_p50_p99_max_ms", [50, 99, 100].map(millis).to_vec());
        }
        for ((name, counter), before) in counters.into_iter().zip(before) {
            if counter.get() > before {
                self.report.add(name, counter.get() - before);
            }
        }
        self.report.add("generator_cpu_percent", load * 100.0);
        self.report_masters();
        Ok(())
    }
}

fn cpu_time() -> Duration {
    clock_gettime(ClockId::ProcessCPUTime).try_into().unwrap_or_default()
}
