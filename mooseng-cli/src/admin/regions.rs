//! The regions of a cluster and their health, as the leader or else any master reports them.

use std::time::Duration;

use anyhow::{Context as _, bail};
use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;
use serde::Serialize;

use super::{Masters, cluster_status};

/// Short, so that a stalled master does not hold up the next.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// What an administrator has configured.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct RegionSettings {
    pub(crate) preferred: Option<String>,
    pub(crate) rtt_max_ms: u32,
    /// `auto` or `wait`.
    pub(crate) on_region_loss: &'static str,
}

#[derive(Clone, Debug, Serialize)]
pub(crate) struct RegionStatus {
    /// `unprotected`, `protected`, `degraded` or `recovering`.
    pub(crate) state: &'static str,
    /// The region that writes may leave out.
    pub(crate) degraded: Option<String>,
    /// Whether an operator, and not the leader, declared that region lost.
    pub(crate) by_operator: bool,
    /// Chunks that depend on one region; `None` if the leader has not counted them.
    pub(crate) exposed_chunks: Option<u64>,
    #[serde(flatten)]
    pub(crate) settings: RegionSettings,
    /// Whether the leader gave this status. Another master's may be out of date.
    pub(crate) from_leader: bool,
    pub(crate) leader_region: Option<String>,
    pub(crate) regions: Vec<Region>,
    pub(crate) links: Vec<Link>,
    pub(crate) clocks: Vec<ClockSkew>,
    pub(crate) findings: Vec<RegionFinding>,
}

#[derive(Clone, Debug, Serialize)]
pub(crate) struct Region {
    pub(crate) name: String,
    pub(crate) holds_data: bool,
    /// The names of its masters, including learners.
    pub(crate) masters: Vec<String>,
    pub(crate) voters: u32,
    pub(crate) voters_reachable: u32,
    pub(crate) servers: u32,
    pub(crate) servers_up: u32,
}

/// One direction of a link.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Link {
    pub(crate) from: String,
    pub(crate) to: String,
    /// `up`, `down` or `unknown`.
    pub(crate) state: &'static str,
    pub(crate) rtt_us: Option<u64>,
    /// How far the clocks in `from` are ahead of those in `to`.
    pub(crate) clock_skew_us: Option<i64>,
}

/// How far a master's clock is ahead of the median.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct ClockSkew {
    pub(crate) master: String,
    pub(crate) skew_us: i64,
    pub(crate) error_us: u64,
}

/// A problem, with the keys that `health` uses.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct RegionFinding {
    pub(crate) id: String,
    /// `warning` or `error`.
    pub(crate) severity: &'static str,
    #[serde(rename = "what")]
    pub(crate) message: String,
    pub(crate) action: String,
}

impl From<pb::RegionsReply> for RegionStatus {
    fn from(reply: pb::RegionsReply) -> Self {
        let named = |name: String| Some(name).filter(|name| !name.is_empty());
        let state = match reply.state() {
            pb::RegionState::Unprotected => "unprotected",
            pb::RegionState::Protected => "protected",
            pb::RegionState::Degraded => "degraded",
            pb::RegionState::Recovering => "recovering",
        };
        let on_region_loss = match reply.on_region_loss() {
            pb::LossPolicy::Auto => "auto",
            pb::LossPolicy::Wait => "wait",
        };
        let region = |status: pb::RegionStatus| Region {
            name: status.name,
            holds_data: status.holds_data,
            masters: status.masters,
            voters: status.voters,
            voters_reachable: status.voters_reachable,
            servers: status.servers,
            servers_up: status.servers_up,
        };
        let link = |status: pb::LinkStatus| Link {
            state: match status.health() {
                pb::LinkHealth::Unknown => "unknown",
                pb::LinkHealth::Up => "up",
                pb::LinkHealth::Down => "down",
            },
            from: status.from,
            to: status.to,
            rtt_us: status.rtt_us,
            clock_skew_us: status.clock_skew_us,
        };
        let clock = |status: pb::ClockStatus| ClockSkew {
            master: status.master,
            skew_us: status.skew_us,
            error_us: status.error_us,
        };
        let finding = |finding: pb::Finding| RegionFinding {
            id: finding.id.to_uppercase(),
            severity: if finding.is_error { "error" } else { "warning" },
            message: finding.message,
            action: finding.action,
        };
        Self {
            state,
            degraded: named(reply.degraded),
            by_operator: reply.by_operator,
            exposed_chunks: reply.exposed_chunks,
            settings: RegionSettings {
                preferred: named(reply.preferred),
                rtt_max_ms: reply.rtt_max_ms,
                on_region_loss,
            },
            from_leader: reply.is_leader,
            leader_region: named(reply.leader_region),
            regions: reply.regions.into_iter().map(region).collect(),
            links: reply.links.into_iter().map(link).collect(),
            clocks: reply.clocks.into_iter().map(clock).collect(),
            findings: reply.findings.into_iter().map(finding).collect(),
        }
    }
}

/// Returns the leader's status. Without a leader, returns that of the master that reaches the most voters.
pub(crate) fn region_status(masters: &Masters) -> anyhow::Result<RegionStatus> {
    let mut replies = Vec::new();
    let mut rejection = None;
    // Records a master's reply or rejection, and returns whether that master is the leader.
    let mut ask = |address: &String| match masters.call(address, &pb::ListRegionsRequest {}, REPLY_TIMEOUT) {
        Ok(reply) => {
            let is_leader = reply.is_leader;
            replies.push(reply);
            is_leader
        }
        Err(CallError::Rejected { message }) => {
            rejection = Some(message);
            false
        }
        Err(_) => false,
    };
    let has_found_leader = masters.addresses.iter().any(&mut ask);
    if !has_found_leader {
        // The leader may be a master that the caller did not name.
        let status = cluster_status(masters)?;
        if let Some(leader) = status.leader() {
            ask(&leader.address);
        }
    }
    if let Some(message) = rejection
        && replies.is_empty()
    {
        bail!("the masters do not report regions ({message}): upgrade them, see docs/upgrading.md");
    }
    let reachable_voters =
        |reply: &pb::RegionsReply| reply.regions.iter().map(|region| region.voters_reachable).sum::<u32>();
    let best = replies.into_iter().max_by_key(|reply| (reply.is_leader, reachable_voters(reply)));
    Ok(best.context("no master has reported the regions: try again")?.into())
}
