//! Gathers the evidence for [`fitness`](super::fitness), sends its reports, and makes an unfit leader give way.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use bytes::Bytes;
use mooseng_meta::security::TlsMode;
use mooseng_protocol::pb;
use mooseng_protocol::principal::{Principal, Role};
use mooseng_protocol::rpc::Rpc as _;
use mooseng_protocol::schema::cell_message::Body;
use mooseng_protocol::schema::{CellFitness, FitnessReport};
use mooseng_protocol::status::CallError;
use mooseng_types::{CellId, FormatVersion, MasterId};

use super::action::Envelope;
use super::cluster::Cluster;
use super::fitness::Fitness;
use super::fitness::contacts::{ClientHash, Contact, Machine};
use super::fitness::judge::{Decision, FitnessCheck, Observation, Voter};
use super::fitness::unreached::Unreached;
use super::outbox::Outbox;
use super::security::certificate_lifetime;
use super::{Recipient, Service};
use crate::conn::ConnId;
use crate::group::{Group, Groups, Now};
use crate::registry::Registry;
use crate::registry::sessions::stored_client_of;

const POLL_EVERY: Duration = Duration::from_millis(250);

/// Reports go out with every fourth poll. Padding goes out in between, so that it shares no frame with them.
const POLLS_PER_REPORT: u64 = 4;

/// The most clients in a report, for all cells together. Each takes 8 bytes.
const REDIRECTED_MAX: usize = 16_384;

/// The message that tests whether the links between masters carry large packets. It fills a jumbo frame.
static PADDING: [u8; 9216] = [0; 9216];

impl Service {
    /// Records a client's completed handshake. It counts as a request, because it too needs large packets and valid
    /// certificates.
    pub(crate) fn record_handshake(&mut self, conn: ConnId, from: &Principal) {
        let Some(hash) = client_hash(from) else { return };
        let Some(judge) = self.cluster.fitness.judges.get_mut(&self.out.cell_of(conn)) else { return };
        judge
            .unreached
            .reached(hash, Contact::Request, || Machine::of(hash, self.cluster.versions.address(conn)));
    }

    /// Records a client's request that this master has received as leader, or redirected as follower.
    pub(super) fn record_contact(
        &mut self,
        groups: &Groups,
        envelope: Envelope<'_>,
        error: Option<&CallError>,
    ) {
        let Cluster { fitness, versions, .. } = &mut self.cluster;
        let Some(hash) = client_hash(envelope.from) else { return };
        let Some(judge) = fitness.judges.get_mut(&envelope.cell) else { return };
        let contact = contact_of(envelope.header.kind);
        let machine = || Machine::of(hash, versions.address(envelope.conn));
        judge.unreached.reached(hash, contact, machine);
        let is_redirected = matches!(error, Some(CallError::NotLeader { leader: Some(_) }));
        if is_redirected || groups.get(envelope.cell).is_some_and(Group::leads) {
            judge.contacts.record(hash, contact, envelope.now.mono, machine);
        }
    }

    /// Judges the leadership of each group, and sends this master's report if that is due. `now` is its own time.
    pub(super) fn poll_fitness(&mut self, groups: &mut Groups, now: Now) {
        let fitness = &mut self.cluster.fitness;
        if now.mono < fitness.next_poll || groups.root().state().format_version() < FormatVersion::CELLS {
            return;
        }
        fitness.next_poll = now.mono + POLL_EVERY;
        fitness.polls += 1;
        fitness.reports.tick(now.mono);
        fitness.judges.retain(|cell, _| groups.get(*cell).is_some());
        let server_hosts = self.cluster.server_hosts(now.mono);
        for group in groups.iter_mut() {
            self.judge_leadership(group, &server_hosts, now.mono);
        }
        let phase = self.cluster.fitness.polls % POLLS_PER_REPORT;
        if phase == 0 {
            self.send_fitness_report(groups, now);
        } else if phase == POLLS_PER_REPORT / 2 && self.cluster.fitness.needs_padding() {
            self.cell_messages.send(Recipient::All, Body::Padding(Bytes::from_static(&PADDING)));
        }
    }

    fn judge_leadership(&mut self, group: &mut Group, server_hosts: &BTreeSet<IpAddr>, now: Duration) {
        let own = group.config().id;
        let cell = group.cell();
        let is_busy = self.cluster.is_busy(now);
        let Cluster { fitness: Fitness { reports, judges, .. }, registry, config, .. } = &mut self.cluster;
        let judge =
            judges.entry(cell).or_insert_with(|| FitnessCheck::new(cell, config.session_timeout, now));
        if judge.leader() == Some(own) && !group.leads() {
            close_connections(&judge.unreached, cell, registry, &mut self.out);
        }
        judge.follow(group.node().term(), group.node().leader(), now);
        judge.unreached.end_if_mended(|| group.state().session_table().sessions().len());
        // Another master has received this one's padding, so its large packets arrive again.
        if reports.iter().any(|(from, report)| from != own && report.padded_by.contains(&own.raw())) {
            judge.loses_entries = false;
        }
        let members = group.members().members.iter().map(|member| member.id);
        let unfit = members.filter(|id| reports.is_unfit(*id, cell, now)).collect();
        group.leadership().set_unfit(unfit);
        if !group.leads() {
            return;
        }
        let node = group.node();
        let seen = Observation {
            own,
            is_listening: !is_busy && !group.has_unapplied() && node.may_serve_reads(now),
            commit_pending: Some(node.commit_index()).filter(|index| *index < node.last_index()),
            voters: &other_voters(group),
            reports,
            server_hosts,
        };
        let Some((fault, decision)) = judge.decide(&seen, now) else { return };
        match decision {
            Decision::HandOver(to) => {
                tracing::warn!(%to, %cell, ?fault, "this master cannot serve; transferring leadership");
                group.leadership().hand_over_to(now, to);
            }
            Decision::Resign => {
                tracing::warn!(%cell, ?fault, "this master cannot serve; stepping down for a new election");
                group.leadership().resign(now);
            }
        }
    }

    /// Sends a report while any master has a concern. A healthy cluster sends none.
    fn send_fitness_report(&mut self, groups: &Groups, now: Now) {
        let report = self.cluster.fitness_report(groups, now);
        let reports = &self.cluster.fitness.reports;
        if report.has_concern || reports.iter().any(|(_, other)| other.has_concern) {
            self.cell_messages.send(Recipient::All, Body::Fitness(report));
        }
    }
}

impl Cluster {
    /// Whether nodes may be silent only because this master has yet to accept their connections.
    fn is_busy(&self, now: Duration) -> bool {
        self.is_young(now) || self.registry.congestion.silence_until(now) < now
    }

    /// Returns the addresses of the chunkservers that reach this master.
    fn server_hosts(&self, now: Duration) -> BTreeSet<IpAddr> {
        let up = self.registry.iter().filter(|(_, server)| server.is_up(now));
        up.filter_map(|(_, server)| self.versions.address(server.conn?)).collect()
    }

    /// Returns by how much this master's clock is wrong, or zero unless it is wrong enough to refuse certificates.
    /// Nodes renew theirs while two thirds of the lifetime remain, so only a larger error makes one look expired.
    fn clock_error(&self, root: &Group, now: Now) -> Duration {
        let error = Duration::from_nanos(root.agreed(now).wall.raw().abs_diff(now.wall.raw()));
        let uses_certificates = root.state().access().security().mode != TlsMode::Off;
        if uses_certificates && error > certificate_lifetime(self, root.state()) * 2 / 3 {
            error
        } else {
            Duration::ZERO
        }
    }

    fn fitness_report(&self, groups: &Groups, now: Now) -> FitnessReport {
        let registered = self.registry.iter().count();
        let up = self.registry.iter().filter(|(_, server)| server.is_up(now.mono)).count();
        let mut report = FitnessReport {
            has_concern: false,
            chunkservers: u32::try_from(up).unwrap_or(u32::MAX),
            is_busy: self.is_busy(now.mono),
            clock_error_s: self.clock_error(groups.root(), now).as_secs(),
            cells: Vec::new(),
            padded_by: self.fitness.reports.padded_by(),
        };
        let misses_most_servers = registered > 2 * up && !report.is_busy;
        report.has_concern = report.clock_error_s > 0 || misses_most_servers;
        let redirected_max = REDIRECTED_MAX / self.fitness.judges.len().max(1);
        for group in groups.iter() {
            let Some(judge) = self.fitness.judges.get(&group.cell()) else { continue };
            let cell = cell_fitness(group, judge, redirected_max, now.mono);
            report.has_concern |= judge.is_stalled(now.mono)
                || cell.loses_entries
                || cell.unreached_clients > 0
                || !cell.redirected_keep_alives.is_empty()
                || !cell.redirected_requests.is_empty();
            report.cells.push(cell);
        }
        report
    }
}

/// Closes the connections of the clients that could not reach this master while it led, so that they connect again.
/// Their first success shows that the fault has ended.
fn close_connections(unreached: &Unreached, cell: CellId, registry: &Registry, out: &mut Outbox) {
    for (conn, peer) in &registry.credentials.peers {
        if client_hash(peer).is_some_and(|hash| unreached.contains(hash)) && out.cell_of(*conn) == cell {
            out.cut(*conn);
        }
    }
}

fn cell_fitness(group: &Group, judge: &FitnessCheck, redirected_max: usize, now: Duration) -> CellFitness {
    let mut cell = CellFitness {
        cell: group.cell().raw().into(),
        term: group.node().term(),
        awaits_entries: group.storage().awaits_entries(),
        unreached_clients: u32::try_from(judge.unreached.len()).unwrap_or(u32::MAX),
        loses_entries: judge.loses_entries,
        ..CellFitness::default()
    };
    if !group.leads() {
        for (contact, hash) in judge.contacts.persistent(now).take(redirected_max) {
            match contact {
                Contact::KeepAlive => cell.redirected_keep_alives.push(hash),
                Contact::Request => cell.redirected_requests.push(hash),
            }
        }
    }
    cell
}

fn other_voters(group: &Group) -> Vec<Voter> {
    let describe = |id: MasterId| Voter {
        id,
        can_take_over: group.storage().can_take_over(id),
        is_full: group.node().impaired.contains(&id),
    };
    group.node().voters().into_iter().filter(|id| *id != group.config().id).map(describe).collect()
}

/// Identifies a client that opens sessions. Servers, commands and probes state no id, and are no witnesses.
pub(super) fn client_hash(from: &Principal) -> Option<ClientHash> {
    if from.role != Role::Client || from.client == Some([0; 16]) {
        return None;
    }
    let id = u128::from_be_bytes(stored_client_of(from)?);
    // The hash folds the two halves of the id into one.
    Some((id >> 64) as u64 ^ id as u64)
}

/// Tells the requests of programs from the messages that a client sends on its control connections or to any master.
fn contact_of(kind: u16) -> Contact {
    match kind {
        pb::ResumeSessionRequest::KIND
        | pb::AcknowledgeRecallRequest::KIND
        | pb::AcknowledgeForgetRequest::KIND
        | pb::FollowerReadRequest::KIND
        | pb::GetExportRequest::KIND => Contact::KeepAlive,
        // This is the range of the namespace requests.
        0x0100..=0x01ff => Contact::Request,
        _ => Contact::KeepAlive,
    }
}
