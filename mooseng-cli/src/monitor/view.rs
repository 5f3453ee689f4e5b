//! The view: everything that `top` and the web page show at one time; pure. `web/view.d.ts` mirrors its JSON.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;
use serde::Serialize;

use super::load::{Class, Load, Requests};
use super::probe::{Report, Status};
use super::sampler::{Point, Repair, Sampler, Throughput};
use crate::admin::rate_limits::{LimitState, RateLimit};
use crate::admin::{self, ChunkHealth, Finding, RegionStatus};
use crate::exit::Exit;
use crate::output;
use crate::overview::{Cell, Overview};

/// A status counts as late if it is older than the interval by this much.
const LATE: Duration = Duration::from_secs(4);

/// The state of the cluster in one word.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum State {
    /// The masters have not replied yet.
    #[default]
    Starting,
    Healthy,
    Warning,
    Error,
    NoLeader,
    /// No master replies.
    Unreachable,
}

#[derive(Debug, Default, Serialize)]
pub(crate) struct View {
    pub(crate) state: State,
    /// One sentence that names the cause of the state.
    pub(crate) headline: String,
    /// One sentence on the safety of the data, or on why that is unknown.
    pub(crate) summary: String,
    /// Why parts of the view are missing or old.
    pub(crate) notes: Vec<String>,
    pub(crate) findings: Vec<Finding>,
    pub(crate) cluster: Option<Cluster>,
    /// The latest sample, with the sum of the clients' current rates.
    pub(crate) activity: Option<Point>,
    pub(crate) masters: Vec<Master>,
    /// Those in trouble first, then by name.
    pub(crate) servers: Vec<Server>,
    pub(crate) clients: Vec<Client>,
    pub(crate) chunks: Option<ChunkHealth>,
    pub(crate) repair: Option<Repair>,
    pub(crate) regions: Option<RegionStatus>,
    /// Those in trouble first. Empty for a cluster without cells.
    pub(crate) cells: Vec<Cell>,
}

#[derive(Debug, Default, Serialize)]
pub(crate) struct Cluster {
    pub(crate) id: String,
    /// The TLS mode and its exceptions, as text.
    pub(crate) tls: String,
    pub(crate) leader: Option<String>,
    pub(crate) voters: u64,
    pub(crate) voters_reachable: u64,
    pub(crate) failures_survived: u64,
    pub(crate) total_bytes: Option<u64>,
    pub(crate) free_bytes: Option<u64>,
    pub(crate) file_bytes: Option<u64>,
    pub(crate) inodes: Option<u64>,
    pub(crate) chunks: Option<u64>,
    pub(crate) sessions: Option<u64>,
}

#[derive(Debug, Serialize)]
pub(crate) struct Master {
    name: String,
    role: String,
    region: String,
    address: String,
    /// How far its log is behind the leader's.
    lag_entries: Option<u64>,
    requests: Requests,
}

#[derive(Debug, Default, Serialize)]
pub(crate) struct Server {
    pub(crate) id: u32,
    pub(crate) name: String,
    /// `up`, `draining`, `maintenance`, `down`, or `unreachable`: up for the masters, but it does not reply here.
    pub(crate) state: &'static str,
    pub(crate) region: String,
    pub(crate) address: String,
    pub(crate) labels: Vec<String>,
    pub(crate) total_bytes: Option<u64>,
    pub(crate) free_bytes: Option<u64>,
    pub(crate) copies: Option<u64>,
    pub(crate) disks_failed: Option<u64>,
    #[serde(flatten)]
    pub(crate) throughput: Throughput,
    pub(crate) requests: Requests,
    /// Empty if it does not reply.
    pub(crate) disks: Vec<Disk>,
}

#[derive(Debug, Serialize)]
pub(crate) struct Disk {
    path: String,
    state: &'static str,
    total_bytes: u64,
    free_bytes: u64,
    copies: u64,
    #[serde(flatten)]
    health: admin::DiskHealth,
}

#[derive(Debug, Default, Serialize)]
pub(crate) struct Client {
    pub(crate) session: u64,
    pub(crate) name: String,
    pub(crate) state: String,
    pub(crate) address: String,
    pub(crate) open_files: Option<u64>,
    pub(crate) operations_per_s: Option<f64>,
    pub(crate) limit_state: LimitState,
    pub(crate) limits: Vec<RateLimit>,
    #[serde(flatten)]
    pub(crate) throughput: Throughput,
}

impl View {
    fn without_status(state: State, reason: &str) -> Self {
        Self { state, headline: reason.into(), summary: reason.into(), ..Self::default() }
    }
}

impl Server {
    pub(crate) fn is_online(&self) -> bool {
        !["down", "unreachable"].contains(&self.state)
    }

    /// Returns a sort key. `false` sorts first, so the order is: offline servers, those with failed disks, those in a
    /// special mode or with a disk problem, and the rest.
    pub(crate) fn urgency(&self) -> (bool, bool, bool) {
        let has_problem = self.disks.iter().any(|disk| !disk.health.problems.is_empty());
        (self.is_online(), self.disks_failed.unwrap_or(0) == 0, self.state == "up" && !has_problem)
    }
}

/// The latest replies, from which views are made.
#[derive(Debug, Default)]
pub(super) struct Sources {
    /// `None` until the masters have been asked.
    pub(super) status: Option<Result<Arc<Status>, anyhow::Error>>,
    pub(super) reports: BTreeMap<u32, Report>,
    pub(super) sampler: Sampler,
}

impl Sources {
    pub(super) fn status(&self) -> Option<&Arc<Status>> {
        self.status.as_ref()?.as_ref().ok()
    }

    pub(super) fn view(&self, now: Duration, interval: Duration) -> View {
        let status = match &self.status {
            None => return View::without_status(State::Starting, "asking the masters"),
            Some(Err(error)) => return View::without_status(State::Unreachable, &format!("{error:#}")),
            Some(Ok(status)) => status,
        };
        let overview = &status.overview;
        let mut servers: Vec<Server> =
            overview.cluster.servers.iter().map(|server| self.server(server)).collect();
        servers.sort_by_cached_key(|server| (server.urgency(), name_order(&server.name), server.id));
        let mut masters: Vec<Master> =
            overview.cluster.masters.iter().map(|master| self.master(master, overview)).collect();
        masters.sort_by_cached_key(|master| name_order(&master.name));
        // There are no clients to show without a leader, or if the listing failed.
        let sessions = status.sessions.iter().flatten().flatten();
        let mut clients: Vec<Client> = sessions.map(|session| self.client(session, now)).collect();
        clients.sort_by_cached_key(|client| (name_order(&client.name), client.session));
        View {
            state: state(overview),
            headline: headline(
                state(overview),
                &overview.findings,
                overview.incomplete.as_deref(),
                &overview.summary,
            ),
            summary: overview.summary.clone(),
            notes: self.notes(status, now.saturating_sub(status.at), interval),
            findings: overview.findings.clone(),
            cluster: Some(cluster(overview)),
            activity: self
                .sampler
                .latest
                .map(|point| Point { throughput: self.sampler.throughput(now), ..point }),
            masters,
            servers,
            clients,
            chunks: overview.chunks.clone(),
            repair: self.sampler.repair(),
            regions: overview.regions.clone(),
            cells: overview.cells.clone(),
        }
    }

    fn master(&self, given: &admin::Master, overview: &Overview) -> Master {
        let leader = if given.role == "removed" { None } else { overview.cluster.leader() };
        Master {
            name: given.name.clone(),
            role: given.role.clone(),
            region: given.region.clone(),
            address: given.address.clone(),
            lag_entries: leader.map(|leader| leader.applied_index.saturating_sub(given.applied_index)),
            requests: requests(self.sampler.masters.load(given.id)),
        }
    }

    fn server(&self, given: &admin::Server) -> Server {
        let reply = self.reports.get(&given.id).map(|report| &report.reply);
        let load = self.sampler.servers.load(given.id.into());
        let listing = reply.and_then(|reply| reply.as_ref().ok());
        let health = listing.map_or(&[][..], |listing| &listing.health);
        let disk = |disk: &pb::DiskStatus| Disk {
            path: disk.path.clone(),
            state: admin::disk_state(disk),
            total_bytes: disk.total_bytes,
            free_bytes: disk.free_bytes,
            copies: disk.chunks,
            health: admin::DiskHealth::new(disk, health),
        };
        Server {
            id: given.id,
            name: given.name.clone(),
            state: match (given.mode, reply) {
                ("maintenance", _) => given.mode,
                _ if given.state != "up" => "down",
                (_, Some(Err(CallError::Transport(_)))) => "unreachable",
                ("normal" | "unknown", _) => "up",
                (mode, _) => mode,
            },
            region: given.region.clone(),
            address: given.address.clone(),
            labels: given.labels.clone(),
            total_bytes: given.total_bytes,
            free_bytes: given.usable_bytes(),
            copies: given.chunks,
            disks_failed: given.disks_failed,
            throughput: load.map(Throughput::from).unwrap_or_default(),
            requests: requests(load),
            disks: listing.into_iter().flat_map(|listing| &listing.disks).map(disk).collect(),
        }
    }

    fn client(&self, session: &admin::Session, now: Duration) -> Client {
        let limited = self.status().and_then(|status| status.limits.clients.get(&session.id));
        Client {
            session: session.id,
            name: session.name.clone(),
            state: session.state.clone(),
            address: session.address.clone(),
            open_files: session.open_files,
            operations_per_s: session.operations_per_s,
            limit_state: limited.map_or(LimitState::Unlimited, |client| client.state),
            limits: limited.map(|client| client.limits.clone()).unwrap_or_default(),
            throughput: self.sampler.client(session.id, now),
        }
    }

    fn notes(&self, status: &Status, age: Duration, interval: Duration) -> Vec<String> {
        let mut notes = Vec::from_iter(status.overview.incomplete.clone());
        if age > interval + LATE {
            notes
                .push(format!("the masters are slow to reply; this status is {} old", output::duration(age)));
        }
        if let Some(Err(error)) = &status.sessions {
            notes.push(format!("clients and throughput are not shown: {error}"));
        }
        let replies = || self.reports.values().map(|report| &report.reply);
        let mut errors = replies().filter_map(|reply| reply.as_ref().err());
        if let Some(first) = errors.next() {
            notes.push(format!("no counters from {} of the chunkservers: {first}", 1 + errors.count()));
        }
        let old = replies().flatten().filter(|reply| reply.rpc_metrics.is_none()).count();
        if old > 0 {
            notes.push(format!(
                "no counters from {old} of the chunkservers: upgrade them, see docs/upgrading.md"
            ));
        }
        notes
    }
}

fn state(overview: &Overview) -> State {
    match overview.exit() {
        Exit::Done => State::Healthy,
        Exit::NoLeader => State::NoLeader,
        Exit::Warnings => State::Warning,
        _ => State::Error,
    }
}

/// Returns the worst finding, if there is one and the cluster has a leader. The summary is no substitute for it: that
/// describes only the safety of the data, which may be safe despite a warning.
fn headline(state: State, findings: &[Finding], incomplete: Option<&str>, summary: &str) -> String {
    match (state, findings, incomplete) {
        (State::NoLeader, ..) | (_, [], None) => summary.into(),
        (_, [], Some(reason)) => format!("the status is incomplete: {reason}"),
        (_, [only], _) => only.message.clone(),
        (_, [worst, rest @ ..], _) => format!("{} (and {} more)", worst.message, rest.len()),
    }
}

fn cluster(overview: &Overview) -> Cluster {
    let status = &overview.cluster;
    let capacity = &overview.capacity;
    Cluster {
        id: status.cluster_id.clone(),
        tls: overview.tls.exceptions().map_or(overview.tls.mode.into(), |exceptions| {
            format!("{}, {}", overview.tls.mode, crate::output::printable(&exceptions))
        }),
        leader: overview.leader.clone(),
        voters: status.voters,
        voters_reachable: status.voters_reachable,
        failures_survived: status.failures_survived,
        total_bytes: capacity.total_bytes,
        free_bytes: capacity.free_bytes,
        file_bytes: capacity.file_bytes,
        inodes: status.inodes,
        chunks: status.chunks,
        sessions: status.sessions,
    }
}

fn requests(load: Option<Load>) -> Requests {
    load.map(|load| load.requests(&Class::ALL)).unwrap_or_default()
}

/// Orders names so that `node-2` precedes `node-10`.
fn name_order(name: &str) -> (String, usize, String) {
    let stem = name.trim_end_matches(|letter: char| letter.is_ascii_digit());
    (stem.to_owned(), name.len(), name.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::Severity;

    #[test]
    fn headline_names_the_cause_of_the_state() {
        const SAFE: &str = "all 1298 chunks meet their goal";
        let findings = ["store1 is down", "store2 is down"].map(|message| Finding {
            id: "SERVER_DOWN".into(),
            severity: Severity::Warning,
            message: message.into(),
            action: String::new(),
            command: String::new(),
        });
        assert_eq!(headline(State::Healthy, &[], None, SAFE), SAFE);
        assert_eq!(headline(State::Warning, &findings[..1], None, SAFE), "store1 is down");
        assert_eq!(headline(State::Warning, &findings, None, SAFE), "store1 is down (and 1 more)");
        assert_eq!(headline(State::Warning, &[], Some("late"), SAFE), "the status is incomplete: late");
        assert_eq!(headline(State::NoLeader, &findings, None, "no leader"), "no leader");
    }
}
