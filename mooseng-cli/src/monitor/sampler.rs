//! The sampler keeps the last reading of every node, the rates that follow from it, and a bounded history; pure.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use mooseng_protocol::pb;
use serde::Serialize;

use super::load::{Class, Counters, Load, Requests};

/// Ten minutes at the web view's interval.
pub(crate) const HISTORY_POINTS_MAX: usize = 300;
/// A rate stays valid for this long beyond its expected renewal.
const GRACE: Duration = Duration::from_secs(5);
/// The period over which the progress of repair is averaged.
const REPAIR_WINDOW: Duration = Duration::from_secs(60);

/// Chunk data per second; `None` while it is unknown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct Throughput {
    pub(crate) read_bytes_per_s: Option<u64>,
    pub(crate) written_bytes_per_s: Option<u64>,
}

impl Throughput {
    fn new(read: u64, written: u64) -> Self {
        Self { read_bytes_per_s: Some(read), written_bytes_per_s: Some(written) }
    }

    fn plus(self, other: Self) -> Self {
        let sum = |one: Option<u64>, other: Option<u64>| one.unwrap_or(0).saturating_add(other.unwrap_or(0));
        let read = sum(self.read_bytes_per_s, other.read_bytes_per_s);
        Self::new(read, sum(self.written_bytes_per_s, other.written_bytes_per_s))
    }

    /// Both directions together.
    pub(crate) fn total(self) -> u64 {
        self.read_bytes_per_s.unwrap_or(0).saturating_add(self.written_bytes_per_s.unwrap_or(0))
    }
}

impl From<Load> for Throughput {
    fn from(load: Load) -> Self {
        Self::new(load.sent_bytes as u64, load.received_bytes as u64)
    }
}

/// The activity of the whole cluster at one time.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(crate) struct Point {
    pub(crate) unix_ms: u64,
    /// As the clients count it.
    #[serde(flatten)]
    pub(crate) throughput: Throughput,
    pub(crate) metadata: Requests,
    pub(crate) read: Requests,
    pub(crate) write: Requests,
    pub(crate) sync: Requests,
}

/// The chunks that wait for repair or a move, and the pace.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub(crate) struct Repair {
    pub(crate) pending_chunks: u64,
    pub(crate) bytes_per_s: Option<u64>,
    /// How fast the backlog shrinks; `None` if it does not.
    pub(crate) chunks_per_s: Option<f64>,
    pub(crate) eta_s: Option<u64>,
}

/// A daemon's counters and the time at which they were read.
#[derive(Debug)]
pub(super) struct Reading {
    pub(super) id: u64,
    pub(super) at: Duration,
    pub(super) counters: Counters,
}

/// The last readings of the daemons of one kind, with the rates since the readings before.
#[derive(Debug, Default)]
pub(super) struct Daemons(BTreeMap<u64, (Reading, Option<Load>)>);

impl Daemons {
    /// Replaces all readings. A daemon without one is forgotten, so that no rate spans an outage.
    pub(super) fn record(&mut self, readings: impl IntoIterator<Item = Reading>) {
        let measure = |now: Reading| {
            let since =
                |(last, _): &(Reading, _)| now.counters.since(&last.counters, now.at.saturating_sub(last.at));
            let load = self.0.get(&now.id).and_then(since);
            (now.id, (now, load))
        };
        self.0 = readings.into_iter().map(measure).collect();
    }

    pub(super) fn load(&self, id: u64) -> Option<Load> {
        let (_, load) = self.0.get(&id)?;
        *load
    }

    pub(super) fn has_rates(&self) -> bool {
        self.0.values().any(|(_, load)| load.is_some())
    }

    /// Sums the rates that were measured at `since` or later.
    fn total(&self, since: Duration) -> Option<Load> {
        self.0.values().filter(|(last, _)| last.at >= since).filter_map(|(_, load)| *load).reduce(Load::plus)
    }
}

/// A client's last report. Reports come with keep-alives, at times of the client's choosing.
#[derive(Clone, Copy, Debug)]
struct Client {
    report: pb::Traffic,
    rate: Option<Throughput>,
    /// When the next report is overdue.
    expires: Duration,
}

impl Client {
    /// Returns the state after a report. A report with the same clock is the last one again, and one with an earlier
    /// clock starts anew, without a rate.
    fn next(last: Option<Self>, report: pb::Traffic, now: Duration) -> Self {
        let first = Self { report, rate: None, expires: now + GRACE };
        let Some(last) = last else { return first };
        let Some(elapsed_ms) = report.clock_ms.checked_sub(last.report.clock_ms) else { return first };
        if elapsed_ms == 0 {
            return last;
        }
        let rate = |now: u64, before: u64| Some(now.checked_sub(before)?.saturating_mul(1000) / elapsed_ms);
        let read = rate(report.read_bytes, last.report.read_bytes);
        let written = rate(report.written_bytes, last.report.written_bytes);
        let rate = match (read, written) {
            (Some(read), Some(written)) => Some(Throughput::new(read, written)),
            // A counter has fallen.
            _ => None,
        };
        // The next report is expected after the same time as this one.
        Self { report, rate, expires: first.expires.saturating_add(Duration::from_millis(elapsed_ms)) }
    }

    fn rate(&self, now: Duration) -> Option<Throughput> {
        if now <= self.expires { self.rate } else { None }
    }
}

/// All rates, and their history.
#[derive(Debug, Default)]
pub(super) struct Sampler {
    pub(super) masters: Daemons,
    pub(super) servers: Daemons,
    /// By session; `None` while the sessions are unknown. A session has `None` until its first report.
    clients: Option<BTreeMap<u64, Option<Client>>>,
    /// The recent numbers of pending chunks, since that number last rose.
    backlog: VecDeque<(Duration, u64)>,
    pub(super) history: VecDeque<Point>,
    /// The last sample, unless there was a pause since.
    pub(super) latest: Option<Point>,
}

impl Sampler {
    /// Replaces the list of sessions. A session keeps its last report until a new leader has one too.
    pub(super) fn record_clients(
        &mut self,
        now: Duration,
        sessions: Option<Vec<(u64, Option<pb::Traffic>)>>,
    ) {
        let before = self.clients.take().unwrap_or_default();
        let next = |(id, report): (u64, Option<pb::Traffic>)| {
            let last = before.get(&id).copied().flatten();
            (id, report.map(|report| Client::next(last, report, now)).or(last))
        };
        self.clients = sessions.map(|sessions| sessions.into_iter().map(next).collect());
    }

    pub(super) fn client(&self, session: u64, now: Duration) -> Throughput {
        let client = self.clients.as_ref().and_then(|clients| *clients.get(&session)?);
        client.and_then(|client| client.rate(now)).unwrap_or_default()
    }

    /// Sums the rates of all clients. The sum is 0 without clients, and unknown if there are some and none has a rate.
    pub(super) fn throughput(&self, now: Duration) -> Throughput {
        let throughput = self.clients.as_ref().and_then(|clients| {
            let rates = clients.values().flatten().filter_map(|client| client.rate(now));
            rates.reduce(Throughput::plus).or(clients.is_empty().then(|| Throughput::new(0, 0)))
        });
        throughput.unwrap_or_default()
    }

    /// Whether a client has reported once and is expected to report again.
    pub(super) fn awaits_clients(&self, now: Duration) -> bool {
        let mut clients = self.clients.iter().flat_map(BTreeMap::values).flatten();
        clients.any(|client| client.rate.is_none() && now <= client.expires)
    }

    /// Records the number of pending chunks, if the leader knows it.
    pub(super) fn record_backlog(&mut self, now: Duration, pending: Option<u64>) {
        let exceeds_last = |pending: u64| self.backlog.back().is_some_and(|(_, last)| pending > *last);
        // The pace is measured anew whenever the number is unknown or has risen.
        if pending.is_none_or(exceeds_last) {
            self.backlog.clear();
        }
        self.backlog.retain(|(at, _)| now.saturating_sub(*at) <= REPAIR_WINDOW);
        self.backlog.extend(pending.map(|pending| (now, pending)));
    }

    pub(super) fn repair(&self) -> Option<Repair> {
        let (began, first) = *self.backlog.front()?;
        let (now, pending_chunks) = *self.backlog.back()?;
        let done = first.saturating_sub(pending_chunks);
        let elapsed = now.saturating_sub(began);
        let is_shrinking = done > 0 && pending_chunks > 0 && !elapsed.is_zero();
        let chunks_per_s = is_shrinking.then(|| done as f64 / elapsed.as_secs_f64());
        Some(Repair {
            pending_chunks,
            bytes_per_s: self.servers.total(Duration::ZERO).map(|load| load.repaired_bytes as u64),
            chunks_per_s,
            eta_s: chunks_per_s.map(|rate| (pending_chunks as f64 / rate).ceil() as u64),
        })
    }

    /// Appends the current rates to the history. New readings are expected every `interval`.
    pub(super) fn sample(&mut self, now: Duration, interval: Duration, unix_ms: u64) {
        let since = now.saturating_sub(interval + GRACE);
        let masters = self.masters.total(since);
        let servers = self.servers.total(since);
        let requests =
            |load: Option<Load>, class| load.map(|load| load.requests(&[class])).unwrap_or_default();
        // The history is ordered by time, also after the clock was set back.
        self.history.retain(|point| point.unix_ms < unix_ms);
        if self.history.len() >= HISTORY_POINTS_MAX {
            self.history.pop_front();
        }
        self.history.push_back(Point {
            unix_ms,
            throughput: self.throughput(now),
            metadata: requests(masters, Class::Metadata),
            read: requests(servers, Class::Read),
            write: requests(servers, Class::Write),
            sync: requests(servers, Class::Sync),
        });
        self.latest = self.history.back().copied();
    }

    /// Forgets all readings, so that no rate spans a pause. The history stays.
    pub(super) fn pause(&mut self) {
        *self = Self { history: std::mem::take(&mut self.history), ..Self::default() };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn reading(id: u64, seconds: u64, sent_bytes: u64) -> Reading {
        let mut counters = Counters::default();
        counters.sent_bytes = sent_bytes;
        Reading { id, at: at(seconds), counters }
    }

    fn report(clock_s: u64, read_bytes: u64) -> Option<pb::Traffic> {
        Some(pb::Traffic { read_bytes, written_bytes: 0, clock_ms: 1000 * clock_s })
    }

    /// Records the sessions, and returns the cluster's read rate.
    fn read_rate(sampler: &mut Sampler, now_s: u64, sessions: &[(u64, Option<pb::Traffic>)]) -> Option<u64> {
        sampler.record_clients(at(now_s), Some(sessions.to_vec()));
        sampler.sample(at(now_s), at(1), 1000 * now_s);
        sampler.history.back().unwrap().throughput.read_bytes_per_s
    }

    #[test]
    fn restarted_or_absent_daemon_has_no_rate_and_spoils_no_other() {
        let mut daemons = Daemons::default();
        let sent = |daemons: &Daemons| [1, 2, 3].map(|id| daemons.load(id).map(|load| load.sent_bytes));
        daemons.record([reading(1, 0, 100), reading(2, 0, 900), reading(3, 0, 0)]);
        assert_eq!(sent(&daemons), [None; 3]);
        daemons.record([reading(1, 2, 300), reading(2, 2, 10)]);
        assert_eq!(sent(&daemons), [Some(100.0), None, None]);
        daemons.record([reading(1, 3, 300), reading(2, 3, 30), reading(3, 3, 5000)]);
        assert_eq!(sent(&daemons), [Some(0.0), Some(20.0), None]);
        assert_eq!(daemons.total(at(3)).map(|load| load.sent_bytes), Some(20.0));
        assert!(daemons.total(at(4)).is_none(), "old rates do not count");
    }

    #[test]
    fn client_rate_follows_its_own_clock_and_survives_a_leader_change() {
        let sampler = &mut Sampler::default();
        assert_eq!(read_rate(sampler, 1, &[]), Some(0));
        assert_eq!(read_rate(sampler, 2, &[(7, report(500, 1000)), (8, None)]), None);
        assert!(sampler.awaits_clients(at(2)));
        assert_eq!(read_rate(sampler, 3, &[(7, report(504, 1400)), (8, None)]), Some(100));
        assert!(!sampler.awaits_clients(at(3)), "a client of an earlier release never reports");
        assert_eq!(read_rate(sampler, 4, &[(7, report(504, 1400))]), Some(100));
        assert_eq!(read_rate(sampler, 5, &[(7, None)]), Some(100));
        assert_eq!(read_rate(sampler, 6, &[(7, report(506, 1420))]), Some(10));
        assert_eq!(read_rate(sampler, 60, &[(7, report(506, 1420))]), None, "the client is frozen");
        assert_eq!(read_rate(sampler, 61, &[(7, report(1, 9999))]), None, "its clock went back");
    }

    #[test]
    fn repair_has_an_eta_only_while_the_backlog_shrinks() {
        let mut sampler = Sampler::default();
        let mut eta = |seconds, pending| {
            sampler.record_backlog(at(seconds), pending);
            sampler.repair().map(|repair| repair.eta_s)
        };
        assert_eq!([eta(0, Some(0)), eta(1, Some(100))], [Some(None); 2]);
        assert_eq!([eta(11, Some(80)), eta(21, Some(80))], [Some(Some(40)), Some(Some(80))]);
        assert_eq!([eta(70, Some(80)), eta(71, None)], [Some(None), None]);
    }

    #[test]
    fn history_is_bounded_and_ordered() {
        let mut sampler = Sampler::default();
        for seconds in 0..1000 {
            sampler.sample(at(seconds), at(1), 1000 * seconds);
        }
        assert_eq!((sampler.history.len(), sampler.history[0].unix_ms), (HISTORY_POINTS_MAX, 700_000));
        sampler.sample(at(1000), at(1), 701_500);
        let times: Vec<u64> = sampler.history.iter().map(|point| point.unix_ms).collect();
        assert_eq!(times, [700_000, 701_000, 701_500]);
    }
}
