//! A simulated node: its connections, its lookups, its prober and its exchange with the master.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mooseng_protocol::paths::{
    Advice, Diagnosis, Exchange, NameTable, Path, PathTable, ReportTable, Reporter, diagnose,
};
use mooseng_protocol::pb;
use mooseng_protocol::principal::Role;
use mooseng_protocol::schema::{PathFault, ServerAddresses};

use super::network::{Network, SERVERS, first_address, nat_address, storage_address};

/// How long a failing test, a stalled connection and a lookup without a name server take.
const TEST_TIMEOUT: Duration = Duration::from_secs(2);
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

struct Connection {
    path: Path,
    /// When it last carried a request.
    progress: Duration,
}

struct RunningProbe {
    paths: Vec<Path>,
    diagnosis: Diagnosis,
    end: Duration,
}

pub(super) struct Node {
    pub(super) number: usize,
    table: PathTable,
    names: NameTable,
    exchange: Exchange,
    /// By server.
    connections: BTreeMap<usize, Connection>,
    probes: BTreeMap<usize, RunningProbe>,
    /// The lookups that will fail, and when.
    failing_lookups: BTreeMap<String, Duration>,
}

impl Node {
    pub(super) fn new(number: usize) -> Self {
        let mut table = PathTable::default();
        if number < SERVERS {
            table.set_own(ServerAddresses {
                role: pb::Role::Chunkserver.into(),
                name: Self::name(number),
                first: first_address(number),
                storage: storage_address(number).to_string(),
                others: vec![nat_address(number).to_string()],
                ..ServerAddresses::default()
            });
        }
        Self {
            number,
            table,
            names: NameTable::default(),
            exchange: Exchange::default(),
            connections: BTreeMap::new(),
            probes: BTreeMap::new(),
            failing_lookups: BTreeMap::new(),
        }
    }

    pub(super) fn name(number: usize) -> String {
        format!("node{number}")
    }

    pub(super) fn connection(&self, server: usize) -> Option<&Path> {
        self.connections.get(&server).map(|connection| &connection.path)
    }

    pub(super) fn step(&mut self, network: &Network, report_table: &mut ReportTable, now: Duration) {
        self.look_up(network, now);
        for server in 0..SERVERS {
            if server != self.number {
                self.call(network, server, now);
            }
        }
        self.probe(network, now);
        if let Some(request) = self.exchange.request(&self.table, &mut self.names, now) {
            let role = if self.number < SERVERS { Role::Chunkserver } else { Role::Client };
            let from =
                Reporter { role, name: Self::name(self.number), address: Some(network.ip(self.number)) };
            self.exchange.receive(&mut self.table, report_table.exchange(from, request, now).ok(), now);
        }
    }

    fn look_up(&mut self, network: &Network, now: Duration) {
        while let Some(name) = self.names.begin_next(now) {
            if network.has_name_server(self.number) {
                self.names.record(&name, Ok(network.look_up(&name)), now);
            } else {
                self.failing_lookups.insert(name, now + LOOKUP_TIMEOUT);
            }
        }
        for (name, _) in self.failing_lookups.extract_if(.., |_, end| *end <= now) {
            self.names.record(&name, Err("no name server answers".into()), now);
        }
    }

    /// Sends a request, on a new connection if the last one has stalled.
    fn call(&mut self, network: &Network, server: usize, now: Duration) {
        let first = first_address(server);
        if let Some(connection) = self.connections.get_mut(&server) {
            self.table.keep_in_use(&first, now);
            if network.test(self.number, server, &connection.path) == PathFault::None {
                connection.progress = now;
            }
            if now < connection.progress + CALL_TIMEOUT {
                return;
            }
            self.connections.remove(&server);
        }
        let choices = self.table.choices(&first, &mut self.names, now);
        self.table.dialling(&first, Role::Chunkserver, &choices, now);
        for path in choices.paths {
            if network.test(self.number, server, &path) != PathFault::NoAnswer {
                self.connections.insert(server, Connection { path, progress: now });
                return;
            }
            self.table.avoid(&first, path.socket);
        }
    }

    fn probe(&mut self, network: &Network, now: Duration) {
        for (server, probe) in self.probes.extract_if(.., |_, probe| probe.end <= now) {
            let first = first_address(server);
            self.table.record(&first, &probe.paths, probe.diagnosis, now);
            if let Some(connection) = self.connections.get(&server)
                && self.table.review(&first, &connection.path, &mut self.names, now) != Advice::Keep
            {
                self.connections.remove(&server);
            }
        }
        let running: BTreeSet<String> = self.probes.keys().map(|server| first_address(*server)).collect();
        let Some((first, _)) = self.table.begin_probe(&running, now) else { return };
        let Some(server) = (0..SERVERS).find(|server| first_address(*server) == first) else { return };
        let paths = self.table.preferred(&first, &mut self.names, now).paths;
        let is_former = |open: &&Path| paths.iter().all(|path| path.socket != open.socket);
        let former: Vec<Path> = self.connection(server).into_iter().filter(is_former).cloned().collect();
        let mut end = now;
        let diagnosis = diagnose(&paths, &former, &mut |path| {
            let fault = network.test(self.number, server, path);
            if fault != PathFault::None {
                end += TEST_TIMEOUT;
            }
            fault
        });
        self.probes.insert(server, RunningProbe { paths, diagnosis, end });
    }
}
