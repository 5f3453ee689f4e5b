//! Merges the replies of all masters into one cluster status.
//!
//! Masters discovered through others are queried too. A master's report about itself takes precedence; membership comes
//! from the leader of the latest epoch.

use anyhow::Context as _;
use mooseng_admin::Patience;
use mooseng_protocol::pb;
use mooseng_protocol::principal::Role;
use mooseng_types::{ClusterId, FormatVersion};
use serde::Serialize;

use super::Masters;
use super::rpc_metrics::RpcMetrics;
use super::scrub::Scrub;
use super::select::{is_named, select};
use crate::exit::Exit;

/// The cluster, as status shows it. A figure is `None` if the masters do not know it, or withhold it.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct ClusterStatus {
    pub(crate) cluster_id: String,
    pub(crate) epoch: u64,
    /// The format version in use.
    pub(crate) level: u32,
    pub(crate) masters: Vec<Master>,
    pub(crate) joining: Vec<Joining>,
    pub(crate) voters: u64,
    pub(crate) voters_reachable: u64,
    /// How many more voters can fail without losing the quorum.
    pub(crate) failures_survived: u64,
    pub(crate) servers: Vec<Server>,
    pub(crate) sessions: Option<u64>,
    pub(crate) inodes: Option<u64>,
    pub(crate) used_bytes: Option<u64>,
    pub(crate) chunks: Option<u64>,
    pub(crate) orphans: Option<u64>,
    /// The leader's background work, by kind.
    pub(crate) workers: Vec<Worker>,
    /// The groups that the masters host.
    pub(crate) cells: Vec<Cell>,
    /// The raw space of the live chunkservers. A file system that several share counts once.
    pub(crate) total_bytes: Option<u64>,
    pub(crate) free_bytes: Option<u64>,
    /// The most authoritative reply. Its members are the first of `masters`, in the same order.
    #[serde(skip)]
    pub(crate) reply: pb::ClusterStatusReply,
    /// What any of the masters knows about each daemon.
    #[serde(skip)]
    pub(crate) daemons: Vec<pb::DaemonInfo>,
}

/// The counters of one kind of background work since the leader's process started.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Worker {
    pub(crate) name: String,
    #[serde(rename = "under_way")]
    pub(crate) in_flight: u64,
    pub(crate) applied: u64,
    #[serde(rename = "ordered")]
    pub(crate) commands_sent: u64,
    pub(crate) refused: u64,
    /// Why its last command was refused.
    #[serde(rename = "trouble")]
    pub(crate) last_error: String,
}

/// A Raft group as seen by the most authoritative master.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Cell {
    pub(crate) cell: u32,
    /// The number of the master that leads it; 0 if none is known.
    pub(crate) leader: u64,
    pub(crate) term: u64,
    pub(crate) applied_index: u64,
    /// Masters that vote in its group.
    pub(crate) voters: u32,
}

#[derive(Clone, Debug, Serialize)]
pub(crate) struct Master {
    pub(crate) id: u64,
    pub(crate) name: String,
    pub(crate) role: String,
    pub(crate) voter: bool,
    /// Empty if it names none.
    pub(crate) region: String,
    pub(crate) address: String,
    pub(crate) term: u64,
    pub(crate) commit_index: u64,
    pub(crate) applied_index: u64,
    /// Chunkservers that it sees as up; `None` if it does not reply.
    pub(crate) servers_up: Option<u64>,
    /// Its RPC metrics; `None` if it does not reply or its release does not report them.
    #[serde(rename = "door")]
    pub(crate) rpc_metrics: Option<RpcMetrics>,
    /// Its metadata cache statistics by table; empty if not reported.
    pub(crate) cache: Vec<CachedTable>,
}

/// Cache statistics of one table since the master started.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct CachedTable {
    pub(crate) table: String,
    pub(crate) hits: u64,
    pub(crate) misses: u64,
    pub(crate) evictions: u64,
    pub(crate) bytes: u64,
    pub(crate) capacity_bytes: u64,
    /// Total load time of all misses.
    pub(crate) load_us: u64,
}

/// A master with a pending join request.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Joining {
    pub(crate) id: u64,
    pub(crate) name: String,
    pub(crate) address: String,
    /// Whether it is a returning member, which is admitted automatically.
    pub(crate) returns: bool,
}

#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct Server {
    pub(crate) id: u32,
    pub(crate) name: String,
    pub(crate) state: String,
    pub(crate) address: String,
    pub(crate) total_bytes: Option<u64>,
    pub(crate) free_bytes: Option<u64>,
    pub(crate) chunks: Option<u64>,
    pub(crate) disks: Option<u64>,
    pub(crate) disks_failed: Option<u64>,
    /// The labels that storage classes match.
    pub(crate) labels: Vec<String>,
    pub(crate) region: String,
    pub(crate) rack: String,
    /// Its mode: normal, draining, maintenance or unknown.
    pub(crate) mode: &'static str,
    pub(crate) maintenance_until_ns: i64,
    /// Whether no chunk counts a copy on it; `None` if the master does not know.
    pub(crate) empty: Option<bool>,
    /// Its last reported RPC metrics.
    #[serde(rename = "door")]
    pub(crate) rpc_metrics: Option<RpcMetrics>,
    /// Its scrub status; `None` if the master does not report it.
    pub(crate) scrub: Option<Scrub>,
}

impl Server {
    /// Returns the space that can be used now. The last report of a server that is down says nothing about it.
    pub(crate) fn usable_bytes(&self) -> Option<u64> {
        if self.state == "up" { self.free_bytes } else { None }
    }
}

/// Whether a reply is the one for a client of an export, which names the nodes and has no figures. Since the format
/// version that brought exports, a complete reply always states the time, so one without it must be such a reply.
fn is_confined(reply: &pb::ClusterStatusReply) -> bool {
    reply.level >= FormatVersion::SECURITY.raw().into() && reply.wall_ns.is_none()
}

impl ClusterStatus {
    /// Whether the masters withhold the cluster's state, because the caller is a client of an export.
    pub(crate) fn is_confined(&self) -> bool {
        is_confined(&self.reply)
    }

    /// Whether any master that has replied has metadata, and so knows the group.
    pub(crate) fn has_metadata(&self) -> bool {
        !self.reply.masters.is_empty()
    }

    /// Returns the leader.
    pub(crate) fn leader(&self) -> Option<&Master> {
        self.masters.iter().find(|master| master.role == "leader")
    }

    /// Finds a master by name or number. While one incarnation replaces another, prefers the reachable one.
    pub(crate) fn find(&self, master: &str) -> Option<&Master> {
        let named = |candidate: &&Master| {
            is_named(candidate.id, &candidate.name, master) && candidate.role != "removed"
        };
        let mut found: Vec<&Master> = self.masters.iter().filter(named).collect();
        found.sort_by_key(|candidate| candidate.role == "unreachable");
        found.first().copied()
    }

    /// Finds a joining master by name or number.
    pub(crate) fn find_joining(&self, master: &str) -> Option<&Joining> {
        self.joining.iter().find(|candidate| is_named(candidate.id, &candidate.name, master))
    }

    /// Finds a chunkserver by name or number, and refuses a word that could mean several.
    pub(crate) fn find_server(&self, word: &str) -> anyhow::Result<&Server> {
        let nodes: Vec<(u64, &str)> =
            self.servers.iter().map(|server| (server.id.into(), server.name.as_str())).collect();
        let id = select("chunkserver", &nodes, word).map_err(|error| self.blame_missing_leader(error))?;
        self.servers.iter().find(|server| u64::from(server.id) == id).context("unknown chunkserver")
    }

    /// Returns a word by which the leader finds exactly the member or joining master that `word` names. An unknown word
    /// stays as it is, because the leader knows better.
    pub(crate) fn master_word(&self, word: &str) -> anyhow::Result<String> {
        let members = self
            .masters
            .iter()
            .filter(|master| master.role != "removed")
            .map(|master| (master.id, master.name.as_str()));
        let nodes: Vec<(u64, &str)> =
            members.chain(self.joining.iter().map(|master| (master.id, master.name.as_str()))).collect();
        if !nodes.iter().any(|(id, name)| is_named(*id, name, word)) {
            return Ok(word.to_owned());
        }
        let id = select("master", &nodes, word)?;
        let is_unique =
            |word: &String| nodes.iter().all(|(other, name)| *other == id || !is_named(*other, name, word));
        let names = nodes.iter().filter(|(other, _)| *other == id).map(|(_, name)| (*name).to_owned());
        // The name is preferred, then the bare number, and `id:N` only if both could also mean another master.
        Ok(names.chain([id.to_string()]).find(is_unique).unwrap_or_else(|| format!("id:{id}")))
    }

    /// Blames a failed lookup on the missing leader if there is none, because only the leader knows all nodes.
    fn blame_missing_leader(&self, error: anyhow::Error) -> anyhow::Error {
        if self.leader().is_some() { error } else { Exit::NoLeader.error(error.context("no leader")) }
    }

    /// Returns the host, release and certificate of a daemon, if it has connected to a master that reports them.
    pub(crate) fn daemon(&self, role: Role, id: u64) -> Option<&pb::DaemonInfo> {
        self.daemons.iter().find(|daemon| daemon.id == id && daemon.role == role.name())
    }

    /// Returns the addresses of all masters.
    pub(crate) fn addresses(&self) -> Vec<String> {
        self.masters.iter().map(|master| master.address.clone()).collect()
    }
}

/// One master's reply.
struct MasterReply {
    reply: pb::ClusterStatusReply,
    /// Its own entry; `None` if an earlier release was reached at an address that it does not know.
    own: Option<pb::MasterStatus>,
    /// Whether it was reached at another address than the one that the members have for it, as through NAT.
    is_elsewhere: bool,
}

impl MasterReply {
    fn new(reply: pb::ClusterStatusReply, address: &str) -> Self {
        let by_address = reply.masters.iter().chain(&reply.joining).find(|entry| entry.address == address);
        let by_number =
            reply.joining.iter().chain(&reply.masters).find(|entry| entry.id == reply.master_number);
        let is_elsewhere = by_address.is_none();
        let own = by_address.or(by_number).cloned();
        Self { reply, own, is_elsewhere }
    }

    fn has_role(&self, role: &str) -> bool {
        self.own.as_ref().is_some_and(|own| own.role == role)
    }

    fn servers_up(&self) -> u64 {
        self.reply.servers.iter().filter(|server| server.state == "up").count() as u64
    }

    /// Ranks how authoritative its view of the group is: by membership, then epoch, then leadership, then term.
    fn authority(&self) -> (bool, u64, bool, u64) {
        let own = self.own.as_ref();
        let is_in_group = !self.reply.masters.is_empty() && !self.has_role("removed");
        let term = own.map_or(0, |own| own.term);
        (is_in_group, self.reply.epoch, self.has_role("leader"), term)
    }
}

/// Returns the leader's view of the cluster, or else any master's. Masters that do not reply are marked unreachable.
pub(crate) fn cluster_status(masters: &Masters) -> anyhow::Result<ClusterStatus> {
    status_with(masters, Patience::Full)
}

/// The same within about a second of the first reply. A slow master may be shown as unreachable.
pub(crate) fn quick_status(masters: &Masters) -> anyhow::Result<ClusterStatus> {
    status_with(masters, Patience::Quick)
}

/// Returns each master's own reply, with the address at which it was reached.
pub(crate) fn replies(masters: &Masters) -> anyhow::Result<Vec<(String, pb::ClusterStatusReply)>> {
    Ok(masters.survey(Patience::Full)?)
}

fn status_with(masters: &Masters, patience: Patience) -> anyhow::Result<ClusterStatus> {
    let replies =
        masters.survey(patience)?.into_iter().map(|(address, reply)| MasterReply::new(reply, &address));
    merge(&replies.collect::<Vec<_>>()).context("no master has replied")
}

fn merge(replies: &[MasterReply]) -> Option<ClusterStatus> {
    let best = replies.iter().max_by_key(|response| response.authority())?;
    let mut masters: Vec<Master> =
        best.reply.masters.iter().map(|member| describe_member(member, replies, &best.reply)).collect();
    // List a removed master that still runs, so that the operator can stop it.
    for own in replies.iter().filter(|reply| reply.has_role("removed")).filter_map(|reply| reply.own.as_ref())
    {
        if !masters.iter().any(|master| master.address == own.address) {
            masters.push(Master { voter: false, ..master(own, None) });
        }
    }
    let voters = masters.iter().filter(|master| master.voter).count() as u64;
    let reachable = |master: &&Master| master.voter && master.role != "unreachable";
    let voters_reachable = masters.iter().filter(reachable).count() as u64;
    let best = &best.reply;
    let members = &best.masters;
    let joining = best.joining.iter().map(|master| Joining {
        id: master.id,
        name: master.name.clone(),
        address: master.address.clone(),
        returns: members.iter().any(|member| member.id == master.id),
    });
    let worker = |status: &pb::WorkerStatus| Worker {
        name: status.name.clone(),
        in_flight: status.under_way,
        applied: status.applied,
        commands_sent: status.ordered,
        refused: status.refused,
        last_error: status.trouble.clone(),
    };
    let cell = |status: &pb::CellStatus| Cell {
        cell: status.cell,
        leader: status.leader,
        term: status.term,
        applied_index: status.applied_index,
        voters: status.voters,
    };
    let cluster_id = <[u8; 16]>::try_from(&best.cluster_id[..]).map(ClusterId::from_bytes);
    let sum = |of: fn(&pb::ServerStatus) -> u64| best.servers.iter().map(of).fold(0, u64::saturating_add);
    // The figures are unknown if they are withheld, or if the master is still joining and so has no metadata.
    let known = |figure| (!is_confined(best) && !members.is_empty()).then_some(figure);
    // A server without disks has not reported yet. Until one has, the space is unknown.
    let has_reports = best.servers.is_empty() || best.servers.iter().any(|server| server.disks > 0);
    let reported = |bytes| if has_reports { known(bytes) } else { None };
    Some(ClusterStatus {
        cluster_id: cluster_id.map_or_else(|_| String::new(), |id| id.to_string()),
        epoch: best.epoch,
        level: best.level,
        workers: best.workers.iter().map(worker).collect(),
        cells: best.cells.iter().map(cell).collect(),
        joining: joining.collect(),
        masters,
        voters,
        voters_reachable,
        failures_survived: voters_reachable.saturating_sub(voters / 2 + 1),
        servers: best.servers.iter().map(|status| server(status, is_confined(best))).collect(),
        sessions: known(best.sessions),
        inodes: known(best.inodes),
        used_bytes: known(best.used_bytes),
        chunks: known(best.chunks),
        orphans: known(best.orphans),
        total_bytes: reported(best.total_bytes.unwrap_or_else(|| sum(|server| server.total_bytes))),
        free_bytes: reported(best.free_bytes.unwrap_or_else(|| sum(|server| server.free_bytes))),
        reply: best.clone(),
        daemons: daemons(replies),
    })
}

/// Returns one description of each daemon. Prefers an open connection to a closed one, and then a description with a
/// certificate.
fn daemons(replies: &[MasterReply]) -> Vec<pb::DaemonInfo> {
    let mut all: Vec<_> = replies.iter().flat_map(|reply| &reply.reply.daemons).collect();
    all.sort_by_key(|daemon| (&daemon.role, daemon.id, !daemon.connected, daemon.certificate.is_empty()));
    all.dedup_by_key(|daemon| (&daemon.role, daemon.id));
    all.into_iter().cloned().collect()
}

fn server(s: &pb::ServerStatus, is_confined: bool) -> Server {
    // Every report of a server lists a disk, so 0 disks means that the master has no report, and knows no figures.
    let known = |figure| (s.disks > 0).then_some(figure);
    Server {
        id: s.id,
        name: s.name.clone(),
        state: s.state.clone(),
        address: s.address.clone(),
        total_bytes: known(s.total_bytes),
        free_bytes: known(s.free_bytes),
        chunks: known(s.chunks),
        disks: known(s.disks),
        disks_failed: known(s.disks_failed),
        labels: s.labels.clone(),
        region: s.region.clone(),
        rack: s.rack.clone(),
        mode: match s.mode() {
            _ if is_confined => "unknown",
            pb::ServerMode::Normal => "normal",
            pb::ServerMode::Draining => "draining",
            pb::ServerMode::Maintenance => "maintenance",
        },
        maintenance_until_ns: s.maintenance_until_ns,
        empty: s.empty,
        rpc_metrics: s.door.clone().map(RpcMetrics::from),
        scrub: if s.disks > 0 { s.scrub.map(Scrub::from) } else { None },
    }
}

/// Converts a master's `status`; `own` is its own reply, if any.
fn master(status: &pb::MasterStatus, own: Option<&MasterReply>) -> Master {
    Master {
        id: status.id,
        name: status.name.clone(),
        role: status.role.clone(),
        voter: status.voter,
        region: status.region.clone(),
        address: status.address.clone(),
        term: status.term,
        commit_index: status.commit_index,
        applied_index: status.applied_index,
        servers_up: own.map(MasterReply::servers_up),
        rpc_metrics: own.and_then(|own| own.reply.door.clone()).map(RpcMetrics::from),
        cache: own.iter().flat_map(|own| &own.reply.cache).map(cached_table).collect(),
    }
}

fn cached_table(status: &pb::CacheStatus) -> CachedTable {
    CachedTable {
        table: status.table.clone(),
        hits: status.hits,
        misses: status.misses,
        evictions: status.evictions,
        bytes: status.bytes,
        capacity_bytes: status.capacity_bytes,
        load_us: status.load_us,
    }
}

/// Describes a member from its own reply, or from `best` if it did not reply.
fn describe_member(
    member: &pb::MasterStatus,
    replies: &[MasterReply],
    best: &pb::ClusterStatusReply,
) -> Master {
    // While one incarnation replaces another, both have the same number and address.
    let has_two_incarnations = best.masters.iter().filter(|other| other.id == member.id).count() > 1;
    let is_from_member = |response: &&MasterReply| {
        // A master that has moved replies at its new address before the others have accepted that.
        if response.is_elsewhere && member.role == "unreachable" {
            return false;
        }
        let own = response.own.as_ref();
        own.is_some_and(|own| own.id == member.id && own.role != "joining")
    };
    let response = replies.iter().filter(|response| response.reply.epoch == best.epoch).find(is_from_member);
    match response.and_then(|response| Some((response, response.own.as_ref()?))) {
        // Of the two incarnations, the follower is the old one, which no longer runs. Only a leader would have reported
        // it as unreachable.
        _ if has_two_incarnations && member.role == "follower" => {
            Master { role: "unreachable".into(), ..master(member, None) }
        }
        _ if has_two_incarnations => master(member, None),
        Some((response, own)) => Master { voter: member.voter, ..master(own, Some(response)) },
        None => Master { role: "unreachable".into(), ..master(member, None) },
    }
}

#[cfg(test)]
mod tests;
