//! Derives the cluster's health from the masters' replies. Pure.
//!
//! The command line and the leader's metrics both call [`findings`], so they agree. It also accepts the replies of
//! earlier releases, which lack some fields.

mod cells;
mod certificates;
mod completeness;
mod conditions;
mod data;
mod machines;
mod members;
mod mirrors;
mod nodes;
mod paths;
mod probes;
mod repair;
mod reports;
mod unfit;

pub use self::cells::{add_chunks, add_reports, cell_path, missing_voters};
#[doc(hidden)]
pub use self::completeness::Completeness;
pub use self::conditions::{CONDITIONS, Condition, condition};
#[doc(hidden)]
pub use self::machines::describe_hazard;
pub use self::members::Member;
pub use self::mirrors::{Mirror, installed_snapshot};
#[doc(hidden)]
pub use self::nodes::is_disk_full;
pub use self::nodes::is_scrub_overdue;
#[doc(hidden)]
pub use self::probes::ProbeSeries;
pub use self::reports::{leading_report, reported_chunks};

use crate::{pb, schema};

/// How urgent a finding is.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Severity {
    /// It needs attention.
    Warning,
    /// Service is affected, or will be by one more failure.
    Error,
}

impl Severity {
    /// Returns `warning` or `error`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Warning => "warning",
            Self::Error => "error",
        }
    }

    fn error_if(is_error: bool) -> Self {
        if is_error { Self::Error } else { Self::Warning }
    }
}

/// One occurrence of a condition. Its texts contain names as their owners chose them; escape them for display.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Finding {
    /// The id of the condition.
    pub id: String,
    /// How urgent it is.
    pub severity: Severity,
    /// What is wrong.
    pub message: String,
    /// What to do.
    pub action: String,
    /// The command to run next.
    pub command: String,
}

impl Finding {
    /// Creates a finding with the remedy of its condition. A later release may report a condition that is unknown here.
    fn new(id: &str, severity: Severity, message: String) -> Self {
        let (action, command) = condition(id)
            .map_or(("", "mooseng cluster status"), |condition| (condition.remedy, condition.command));
        Self {
            id: id.to_ascii_uppercase(),
            severity,
            message,
            action: action.into(),
            command: command.into(),
        }
    }

    fn warning(id: &str, message: String) -> Self {
        Self::new(id, Severity::Warning, message)
    }
}

/// The replies from which the findings follow. A reply is `None` if no master can give it.
#[derive(Clone, Copy, Debug)]
pub struct Replies<'a> {
    /// The leader's status, or without a leader any master's.
    pub status: &'a pb::ClusterStatusReply,
    /// The chunk totals.
    pub chunks: Option<&'a pb::ChunkHealthReply>,
    /// The storage classes.
    pub classes: Option<&'a pb::ListClassesReply>,
    /// The regions and the masters' clocks.
    pub regions: Option<&'a pb::RegionsReply>,
    /// The cell map with each cell's report. The other replies cover only the root cell.
    pub cells: Option<&'a pb::CellMap>,
    /// The caller's wall clock, which counts only if the status has no time.
    pub now_unix_s: u64,
}

/// Returns all problems, errors first.
#[must_use]
pub fn findings(replies: &Replies<'_>) -> Vec<Finding> {
    findings_with(replies, None)
}

/// Like [`findings`], and includes those that follow from `totals`: the root cell's chunk totals with the fields that
/// were added after release 0.2.0, which the types in `pb` lack.
#[must_use]
#[doc(hidden)]
pub fn findings_with(replies: &Replies<'_>, totals: Option<&schema::ChunkHealthReply>) -> Vec<Finding> {
    let status = replies.status;
    let wall_s = status.wall_ns.and_then(|ns| u64::try_from(ns / 1_000_000_000).ok());
    let mut found = nodes::masters(&status.masters);
    // A master that has just started is still waiting for its servers: they are not up, have reported no disk, and the
    // chunk totals are provisional. `CHUNKS_NOT_COUNTED` reports that state, so neither such a server nor the classes
    // that may depend on it get a finding.
    let is_awaited = |server: &pb::ServerStatus| {
        server.state != "up" && server.disks == 0 && replies.chunks.is_some_and(|chunks| chunks.provisional)
    };
    let servers = status.servers.iter().filter(|server| !is_awaited(server));
    found.extend(servers.flat_map(|server| nodes::server(server, wall_s.unwrap_or(replies.now_unix_s))));
    found.extend(replies.regions.iter().flat_map(|reply| &reply.findings).map(|finding| Finding {
        action: finding.action.clone(),
        ..Finding::new(&finding.id, Severity::error_if(finding.is_error), finding.message.clone())
    }));
    if let Some(reply) = replies.classes
        && !status.servers.iter().any(is_awaited)
    {
        found.extend(reply.classes.iter().flat_map(data::class));
    }
    found.extend(replies.chunks.into_iter().flat_map(data::chunks));
    found.extend(totals.into_iter().flat_map(repair::findings));
    found.extend(replies.chunks.into_iter().flat_map(data::clients));
    found.extend(totals.into_iter().flat_map(machines::findings));
    found.extend(totals.into_iter().flat_map(paths::findings));
    found.extend(totals.into_iter().flat_map(unfit::findings));
    found.extend(replies.cells.into_iter().flat_map(cells::cells));
    found.extend(
        status
            .security
            .iter()
            .flat_map(|security| certificates::certificates(security, status.wall_ns.unwrap_or(0))),
    );
    let backup = status.backup.iter().filter(|backup| !backup.problem.is_empty());
    found.extend(backup.map(|backup| Finding::warning("BACKUP_OVERDUE", backup.problem.clone())));
    found.sort_by_key(|finding| std::cmp::Reverse(finding.severity));
    found
}
