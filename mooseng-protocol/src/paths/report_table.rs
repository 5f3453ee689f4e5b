//! What the nodes have reported to a master: the servers' addresses, and each node's network problems. Pure.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use mooseng_types::address::Address;

use super::problems::PROBLEMS_MAX;
use super::table::SERVERS_MAX;
use crate::convert::BadMessage;
use crate::limits::{OTHER_ADDRESSES_MAX, TEXT_MAX};
use crate::pb;
use crate::role::Role;
use crate::schema::{ExchangePathsReply, ExchangePathsRequest, PathProblem, PathReport, ServerAddresses};

/// A node that has missed two exchanges is down, or cannot reach this master.
const SILENCE_MAX: Duration = Duration::from_secs(5);
/// A path counts as faulty only if its server was up for this long while the path failed, because a probe also fails
/// while the server restarts.
const EVIDENCE_MIN: Duration = Duration::from_secs(2);
/// The most nodes whose problems are kept.
const REPORTS_MAX: usize = 1024;

/// The authenticated sender of a request.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Reporter {
    /// Its role.
    pub role: Role,
    /// Its name.
    pub name: String,
    /// The source address of its connection.
    pub address: Option<IpAddr>,
}

#[derive(Debug)]
struct ListedServer {
    addresses: ServerAddresses,
    /// The version in which it appeared, changed or returned.
    version: u64,
    /// The first and the last of its uninterrupted series of exchanges.
    heard_since: Duration,
    heard: Duration,
}

/// Soft state, which every master rebuilds from the exchanges within seconds.
#[derive(Debug, Default)]
pub struct ReportTable {
    version: u64,
    /// By first address.
    servers: BTreeMap<String, ListedServer>,
    /// With the time of their arrival.
    reports: BTreeMap<Reporter, (Vec<PathProblem>, Duration)>,
}

impl ReportTable {
    /// Records a request, and returns its reply.
    pub fn exchange(
        &mut self,
        from: Reporter,
        request: ExchangePathsRequest,
        now: Duration,
    ) -> Result<ExchangePathsReply, BadMessage> {
        let known_version = request.known_version;
        self.record(from, request, now)?;
        Ok(self.servers_since(known_version, now))
    }

    /// Records a request that needs no reply.
    pub fn record(
        &mut self,
        from: Reporter,
        request: ExchangePathsRequest,
        now: Duration,
    ) -> Result<(), BadMessage> {
        check_limits(&request)?;
        if let Some(own) = request.own {
            let is_server = matches!(from.role, Role::Master | Role::Chunkserver);
            if !is_server || own.role() != pb::Role::from(from.role) {
                return Err(BadMessage { field: "own" });
            }
            self.list(ServerAddresses { seen_at: seen_at(&own, from.address), ..own }, now);
        }
        if request.problems.is_empty() {
            self.reports.remove(&from);
        } else {
            self.reports.retain(|_, (_, arrived)| is_recent(*arrived, now));
            // Clients must not crowd out the servers, whose number is bounded otherwise.
            if self.reports.len() < REPORTS_MAX
                || from.role != Role::Client
                || self.reports.contains_key(&from)
            {
                self.reports.insert(from, (request.problems, now));
            }
        }
        Ok(())
    }

    /// Returns the servers that have appeared or changed after a version.
    #[must_use]
    pub fn servers_since(&self, known_version: u64, now: Duration) -> ExchangePathsReply {
        let mut servers = Vec::new();
        if known_version != self.version {
            // A master that no longer hears a server must not overrule one that does.
            let news = self
                .servers
                .values()
                .filter(|listed| listed.version > known_version && is_recent(listed.heard, now));
            servers.extend(news.map(|listed| listed.addresses.clone()));
        }
        ExchangePathsReply { version: self.version, servers }
    }

    /// Notes that a server was heard. If it is new, has changed or had fallen silent, it gets a new version.
    fn list(&mut self, addresses: ServerAddresses, now: Duration) {
        if let Some(listed) = self.servers.get_mut(&addresses.first)
            && listed.addresses == addresses
            && is_recent(listed.heard, now)
        {
            listed.heard = now;
            return;
        }
        self.servers.retain(|_, listed| is_recent(listed.heard, now));
        if self.servers.len() < SERVERS_MAX {
            self.version += 1;
            let listed = ListedServer { addresses, version: self.version, heard_since: now, heard: now };
            self.servers.insert(listed.addresses.first.clone(), listed);
        }
    }

    /// Returns the problems that lie in the network, the servers' first. A server that is down has a finding of its own.
    #[must_use]
    pub fn reports(&self, now: Duration) -> Vec<PathReport> {
        let mut reports = Vec::new();
        for (reporter, (problems, arrived)) in &self.reports {
            let proven = problems.iter().filter_map(|problem| self.prove(problem, *arrived, now));
            let problems: Vec<PathProblem> = proven.collect();
            if problems.is_empty() || !is_recent(*arrived, now) {
                continue;
            }
            let address = match reporter.address {
                Some(address) if reporter.role == Role::Client => address.to_canonical().to_string(),
                _ => String::new(),
            };
            let role = pb::Role::from(reporter.role).into();
            reports.push(PathReport { role, name: reporter.name.clone(), address, problems });
        }
        reports.sort_by_key(|report| report.role() == pb::Role::Client);
        reports
    }

    /// Returns the problem with its server's name, if this master has heard that server while the problem lasted.
    fn prove(&self, problem: &PathProblem, arrived: Duration, now: Duration) -> Option<PathProblem> {
        let listed = self.servers.get(&problem.server)?;
        // The report states both times as ages, which count back from its arrival.
        let began = arrived.saturating_sub(Duration::from_millis(problem.began_ms));
        let confirmed = arrived.saturating_sub(Duration::from_millis(problem.confirmed_ms));
        // `overlap` is the time during which the path failed although this master heard the server.
        let overlap = confirmed.min(listed.heard).saturating_sub(began.max(listed.heard_since));
        if overlap < EVIDENCE_MIN || !is_recent(listed.heard, now) {
            return None;
        }
        Some(PathProblem {
            role: listed.addresses.role,
            name: listed.addresses.name.clone(),
            ..problem.clone()
        })
    }
}

fn is_recent(time: Duration, now: Duration) -> bool {
    now.saturating_sub(time) < SILENCE_MAX
}

/// Returns the socket address that a server's host name presumably stands for; empty if its first address has no host
/// name. The source of its connection is used, since that is current even while no name server answers. A loopback
/// source is useless to other nodes, so the server's own statement then applies.
fn seen_at(server: &ServerAddresses, source: Option<IpAddr>) -> String {
    let Ok(first) = Address::parse(&server.first, 0) else { return String::new() };
    match source.map(|source| source.to_canonical()) {
        _ if first.ip().is_some() => String::new(),
        Some(source) if !source.is_loopback() => SocketAddr::new(source, first.port()).to_string(),
        _ => server.seen_at.clone(),
    }
}

fn check_limits(request: &ExchangePathsRequest) -> Result<(), BadMessage> {
    if let Some(own) = &request.own {
        let mut texts =
            own.others.iter().chain([&own.name, &own.region, &own.first, &own.storage, &own.seen_at]);
        if own.others.len() > OTHER_ADDRESSES_MAX || texts.any(|text| text.len() > TEXT_MAX) {
            return Err(BadMessage { field: "own" });
        }
    }
    let is_too_large = |problem: &PathProblem| {
        let addresses = problem.faults.iter().map(|fault| &fault.address);
        let mut texts = addresses.chain([&problem.server, &problem.name]);
        // Besides its other addresses, a server has its first address and a storage address.
        problem.faults.len() > OTHER_ADDRESSES_MAX + 2 || texts.any(|text| text.len() > TEXT_MAX)
    };
    if request.problems.len() > PROBLEMS_MAX || request.problems.iter().any(is_too_large) {
        return Err(BadMessage { field: "problems" });
    }
    Ok(())
}

#[cfg(test)]
mod tests;
