//! Keeps the master's table of the addresses and the broken network paths that nodes report. Clients and chunkservers
//! send their reports to every master, and the masters send theirs to each other as cell messages.

use std::time::Duration;

use mooseng_protocol::paths::Reporter;
use mooseng_protocol::pb;
use mooseng_protocol::principal::{Principal, Role};
use mooseng_protocol::schema::cell_message::Body;
use mooseng_protocol::schema::{ChunkHealthReply, ExchangePathsReply, ExchangePathsRequest, PathReport};
use mooseng_protocol::status::CallError;
use mooseng_types::CellId;

use super::action::{Action, respond};
use super::cluster::Cluster;
use super::{Recipient, Service};
use crate::group::Group;
use crate::registry::sessions::display_name;

/// The nodes whose problems one reply lists.
const REPORTS_MAX: usize = 32;

impl Service {
    /// Sends this master's own request to all masters, and answers it from the report table.
    pub(crate) fn exchange_own_paths(
        &mut self,
        request: ExchangePathsRequest,
        now: Duration,
    ) -> ExchangePathsReply {
        let reply = self.cluster.paths.servers_since(request.known_version, now);
        self.cell_messages.send(Recipient::All, Body::Paths(request));
        reply
    }

    /// Answers a client, a chunkserver or a command.
    pub(super) fn exchange_paths(
        &mut self,
        root: &Group,
        from: &Principal,
        request: ExchangePathsRequest,
        now: Duration,
    ) -> Result<Action, CallError> {
        let name = display_name(&from.name).to_owned();
        let reporter = Reporter { role: from.role, name, address: from.credential.address };
        let relayed = report_for_leader(root, &reporter, &request);
        let reply = self.cluster.paths.exchange(reporter, request, now)?;
        if let Some(report) = relayed {
            self.cell_messages.send(Recipient::Leader(CellId::ROOT), Body::RelayedPaths(report));
        }
        respond(&reply)
    }
}

/// Returns a node's report for relaying if the node reports a problem with its path to the leader. `mooseng health`
/// reads only the leader's table, which the report might otherwise never reach.
fn report_for_leader(root: &Group, from: &Reporter, request: &ExchangePathsRequest) -> Option<PathReport> {
    let leader = root.leader_address()?;
    if request.problems.iter().all(|problem| problem.server != leader) {
        return None;
    }
    Some(PathReport {
        role: pb::Role::from(from.role).into(),
        name: from.name.clone(),
        address: from.address.map(|address| address.to_string()).unwrap_or_default(),
        problems: request.problems.clone(),
    })
}

impl Cluster {
    pub(super) fn record_relayed_paths(&mut self, report: PathReport, now: Duration) {
        let Some(role) = Role::from_wire(report.role()) else { return };
        let reporter = Reporter { role, name: report.name, address: report.address.parse().ok() };
        let request = ExchangePathsRequest { problems: report.problems, ..ExchangePathsRequest::default() };
        if let Err(error) = self.paths.record(reporter, request, now) {
            tracing::debug!(%error, "ignoring a relayed report of paths");
        }
    }

    pub(super) fn record_master_paths(&mut self, request: ExchangePathsRequest, now: Duration) {
        let name = request.own.as_ref().map(|own| own.name.clone()).unwrap_or_default();
        let reporter = Reporter { role: Role::Master, name, address: None };
        if let Err(error) = self.paths.record(reporter, request, now) {
            tracing::debug!(%error, "ignoring a master's addresses");
        }
    }

    pub(super) fn add_path_reports(&self, reply: &mut ChunkHealthReply, now: Duration) {
        reply.paths = self.paths.reports(now);
        reply.further_path_reports = reply.paths.len().saturating_sub(REPORTS_MAX) as u64;
        reply.paths.truncate(REPORTS_MAX);
    }
}
