//! Collects the replies from which the cluster's health follows.

mod shortages;

use std::time::Duration;

use mooseng_env::{Clock as _, SystemClock};
use mooseng_protocol::{health, pb, schema};
use mooseng_types::FormatVersion;
use serde::Serialize;

use super::{ClusterStatus, Masters, call_leader};
use crate::output;

/// How long a master that has just replied may take when there is no leader.
const FOLLOWER_TIMEOUT: Duration = Duration::from_secs(2);
/// A master that has lacked an entry for longer, and does not reply to the leader, is not merely restarting.
const ISOLATED_AFTER_MS: u64 = 10_000;

/// The severity of a finding.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Severity {
    Warning,
    Error,
}

/// A problem found. Its texts are escaped.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub(crate) struct Finding {
    /// The id of its condition.
    pub(crate) id: String,
    pub(crate) severity: Severity,
    #[serde(rename = "what")]
    pub(crate) message: String,
    /// The remedy.
    pub(crate) action: String,
    /// The command to run next.
    pub(crate) command: String,
}

impl From<health::Finding> for Finding {
    fn from(finding: health::Finding) -> Self {
        let severity = match finding.severity {
            health::Severity::Warning => Severity::Warning,
            health::Severity::Error => Severity::Error,
        };
        let message = output::name(&finding.message);
        let action = output::name(&finding.action);
        Self { id: output::name(&finding.id), severity, message, action, command: finding.command }
    }
}

/// Returns all problems, errors first. Without a leader, these are the problems that the other masters can see.
pub(crate) fn findings(masters: &Masters, status: &ClusterStatus) -> anyhow::Result<Vec<Finding>> {
    // The masters withhold the cluster's state from a client of an export. It learns only whether there is a leader.
    anyhow::ensure!(
        !status.is_confined() || status.leader().is_none(),
        "a client of an export sees no health: ask on a master"
    );
    let has = |version: FormatVersion| status.level >= u32::from(version.raw());
    let mut totals = None;
    let mut classes = None;
    let mut regions = None;
    if status.leader().is_some() {
        let masters = &super::with_discovered(masters.clone(), status);
        totals = Some(call_leader(masters, &schema::ChunkHealthRequest {})?);
        if has(FormatVersion::CLASSES) {
            classes = Some(call_leader(masters, &pb::ListClassesRequest::default())?);
        }
        if has(FormatVersion::REGIONS) {
            regions = Some(call_leader(masters, &pb::ListRegionsRequest {})?);
        }
    } else if has(FormatVersion::REGIONS) {
        let mut reachable = status.masters.iter().filter(|master| master.role != "unreachable");
        regions = reachable.find_map(|master| {
            masters.call(&master.address, &pb::ListRegionsRequest {}, FOLLOWER_TIMEOUT).ok()
        });
    }
    // Each master's own report of its role replaces the leader's. The exception is a master that the leader cannot
    // reach: it is of no use to the group, even if it replies to this machine.
    let mut reply = status.reply.clone();
    for (member, merged) in reply.masters.iter_mut().zip(&status.masters) {
        let is_isolated = member.role == "unreachable" && member.lag_ms > ISOLATED_AFTER_MS;
        if !is_isolated {
            member.role.clone_from(&merged.role);
        }
    }
    // Without a leader, a failure to get the cell map is ignored, so that the missing leader is still reported.
    let cells = match super::map_after(masters, status) {
        Err(_) if status.leader().is_none() => None,
        map => Some(map?),
    };
    let shortages = shortages::explain(masters, &mut reply.servers);
    let chunks = totals.clone().map(pb::ChunkHealthReply::from);
    let replies = health::Replies {
        status: &reply,
        chunks: chunks.as_ref(),
        classes: classes.as_ref(),
        regions: regions.as_ref(),
        cells: cells.as_ref(),
        now_unix_s: status.now_unix_s(),
    };
    let findings = health::findings_with(&replies, totals.as_ref());
    Ok(findings.into_iter().chain(shortages).map(Finding::from).collect())
}

impl ClusterStatus {
    /// Returns the masters' time when they replied, or this machine's if they do not state it.
    pub(crate) fn now_unix_s(&self) -> u64 {
        let now_ns = self.reply.wall_ns.unwrap_or_else(|| SystemClock::default().wall().raw());
        u64::try_from(now_ns / 1_000_000_000).unwrap_or(0)
    }
}
