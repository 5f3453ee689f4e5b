//! Tracks the connected nodes and the format versions they support. Decides when the cluster's format version may rise, and which
//! nodes are disconnected when it does (see `docs/design/masters.md`).
//!
//! A *survey* collects what the nodes support. In names, `level` stands for one format version and `levels` for the
//! range that a node supports.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use mooseng_meta::ClusterCommand;
use mooseng_protocol::status::CallError;
use mooseng_types::{FormatVersion, FormatVersions, MasterId};

use crate::conn::ConnId;
use crate::group::Group;
use crate::registry::Registry;
use crate::registry::sessions::Sessions;

/// The maximum number of nodes named as blocking an upgrade. The others are only counted.
const NAMED_MAX: usize = 20;
/// The bytes that are kept of a stated release or host name.
const ORIGIN_MAX: usize = 96;
/// How long the bootstrap waits for chunkservers whose format versions are not in the survey.
const BOOTSTRAP_GRACE: Duration = Duration::from_secs(10);

/// The node at the other end of a connection, as described by its Hello.
#[derive(Debug)]
struct Node {
    name: String,
    /// The id, if the node is another master.
    master: Option<MasterId>,
    levels: FormatVersions,
    /// The source address, or `None` if the node has no connection of its own.
    address: Option<IpAddr>,
    /// The region that it named; empty if none.
    region: String,
    /// Its release and its host name; empty if it has not stated them.
    version: String,
    host: String,
}

/// The connections that have sent Hello.
#[derive(Debug, Default)]
pub(crate) struct NodeVersions(BTreeMap<ConnId, Node>);

/// How far the format version can be raised.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Survey {
    /// The cluster's format version.
    pub(crate) level: FormatVersion,
    /// The highest format version that all connected nodes support.
    pub(crate) highest: FormatVersion,
    /// Nodes that are not connected. The format version cannot rise without them.
    pub(crate) missing: Vec<String>,
    /// Connected nodes whose highest format version is below this master's.
    pub(crate) behind: Vec<String>,
}

impl Survey {
    /// Returns the format version to which the cluster can be raised now.
    pub(crate) fn target(&self) -> Option<FormatVersion> {
        (self.missing.is_empty() && self.highest > self.level).then_some(self.highest)
    }

    /// Returns the command that raises the format version to the highest that all nodes support.
    pub(crate) fn raise_level(&self) -> Result<ClusterCommand, CallError> {
        let refuse = |message| Err(CallError::Rejected { message });
        if let Some(level) = self.target() {
            return Ok(ClusterCommand::RaiseLevel { level });
        }
        let level = self.level;
        if !self.missing.is_empty() {
            let missing = listed(&self.missing);
            return refuse(format!(
                "the format version stays {level}: not connected to the leader: {missing}. Start them, remove them, or wait until their sessions end"
            ));
        }
        if self.behind.is_empty() {
            return refuse(format!(
                "the format version is {level} already, the highest that this release supports"
            ));
        }
        refuse(format!("the format version stays {level}: upgrade {}", listed(&self.behind)))
    }
}

impl NodeVersions {
    /// Records a node's Hello. `master` is the id if the node is another master.
    pub(crate) fn connected(
        &mut self,
        conn: ConnId,
        name: &str,
        master: Option<MasterId>,
        levels: FormatVersions,
    ) {
        self.0.insert(
            conn,
            Node {
                name: name.to_owned(),
                master,
                levels,
                address: None,
                region: String::new(),
                version: String::new(),
                host: String::new(),
            },
        );
    }

    /// Records the source address of a connection.
    pub(crate) fn located(&mut self, conn: ConnId, address: IpAddr) {
        if let Some(node) = self.0.get_mut(&conn) {
            node.address = Some(address);
        }
    }

    /// Records the region that a node named in its Hello.
    pub(crate) fn set_region(&mut self, conn: ConnId, region: &str) {
        if let Some(node) = self.0.get_mut(&conn) {
            region.clone_into(&mut node.region);
        }
    }

    /// Records the release and the host name that a node stated in its Hello.
    pub(crate) fn set_origin(&mut self, conn: ConnId, version: &str, host: &str) {
        let cut = |text: &str| text[..text.floor_char_boundary(ORIGIN_MAX)].to_owned();
        if let Some(node) = self.0.get_mut(&conn) {
            node.version = cut(version);
            node.host = cut(host);
        }
    }

    /// Returns a node's name and host name.
    pub(crate) fn names(&self, conn: ConnId) -> Option<(&str, &str)> {
        self.0.get(&conn).map(|node| (node.name.as_str(), node.host.as_str()))
    }

    /// Describes a node's release.
    pub(crate) fn version(&self, conn: ConnId) -> Option<String> {
        let Node { version, levels, .. } = self.0.get(&conn)?;
        Some(if version.is_empty() {
            format!("earlier release (format version {})", levels.highest().raw())
        } else {
            version.clone()
        })
    }

    /// Returns the id of the master at the other end of a connection.
    pub(crate) fn master(&self, conn: ConnId) -> Option<MasterId> {
        self.0.get(&conn)?.master
    }

    /// Returns the connections of other masters, the oldest first.
    pub(crate) fn masters(&self) -> impl Iterator<Item = (MasterId, ConnId)> {
        self.0.iter().filter_map(|(conn, node)| Some((node.master?, *conn)))
    }

    /// Returns the region that a node named in its Hello; empty if none.
    pub(crate) fn region(&self, conn: ConnId) -> &str {
        self.0.get(&conn).map_or("", |node| &node.region)
    }

    /// Returns the source address of a connection, if known.
    pub(crate) fn address(&self, conn: ConnId) -> Option<IpAddr> {
        self.0.get(&conn)?.address
    }

    fn levels(&self, conn: Option<ConnId>) -> Option<FormatVersions> {
        Some(self.0.get(&conn?)?.levels)
    }

    /// Returns the format versions that a master reported over its newest connection.
    fn versions_of_master(&self, id: MasterId) -> Option<FormatVersions> {
        self.0.values().rev().find(|node| node.master == Some(id)).map(|node| node.levels)
    }

    /// Removes a closed connection.
    pub(crate) fn disconnected(&mut self, conn: ConnId) {
        self.0.remove(&conn);
    }

    /// Surveys the format versions supported by the masters of a group.
    fn survey_masters(&self, group: &Group) -> Survey {
        let own = group.config().levels;
        let id = group.config().id;
        let mut survey = Survey {
            level: group.state().format_version(),
            highest: own.highest(),
            missing: Vec::new(),
            behind: Vec::new(),
        };
        for member in group.members().members.iter().filter(|member| member.id != id) {
            let levels =
                if group.node().is_active(member.id) { self.versions_of_master(member.id) } else { None };
            survey.add_node(own, levels, || format!("{} (master at {})", member.name, member.address));
        }
        survey
    }

    /// Surveys the format versions supported by a group's masters, all registered chunkservers and the group's sessions.
    pub(crate) fn survey(
        &self,
        group: &Group,
        registry: &Registry,
        sessions: Option<&Sessions>,
        now: Duration,
    ) -> Survey {
        let mut survey = self.survey_servers(group, registry, now);
        self.note_sessions(&mut survey, group, sessions);
        survey
    }

    /// Surveys the format versions supported by a group's masters and all registered chunkservers.
    pub(crate) fn survey_servers(&self, group: &Group, registry: &Registry, now: Duration) -> Survey {
        let own = group.config().levels;
        let mut survey = self.survey_masters(group);
        for (id, server) in registry.iter() {
            let levels = if server.is_up(now) { self.levels(server.conn) } else { None };
            survey.add_node(own, levels, || {
                format!("{} (chunkserver {id} at {})", server.name, server.address)
            });
        }
        survey
    }

    /// Surveys the format versions supported by this master and a group's sessions.
    pub(crate) fn survey_sessions(&self, group: &Group, sessions: &Sessions) -> Survey {
        let level = group.state().format_version();
        let highest = group.config().levels.highest();
        let mut survey = Survey { level, highest, missing: Vec::new(), behind: Vec::new() };
        self.note_sessions(&mut survey, group, Some(sessions));
        survey
    }

    fn note_sessions(&self, survey: &mut Survey, group: &Group, sessions: Option<&Sessions>) {
        let own = group.config().levels;
        // A dead mount must not delay an upgrade for the whole reclaim time.
        for row in group
            .state()
            .session_table()
            .sessions()
            .iter()
            .filter(|row| group.state().session_table().session_is_active(row.session))
        {
            let levels = self.levels(sessions.and_then(|sessions| sessions.conn(row.session)));
            survey.add_node(own, levels, || format!("{} (client, session {})", row.name, row.session));
        }
    }

    /// Returns the highest format version at which a new cluster can start, or `None` until all bootstrapping masters have
    /// connected, since only an explicit command raises the format version later. Chunkservers may have registered before that.
    /// One that supports less limits the version. One that has not reconnected or finished registering is ignored once the
    /// leader has `waited` long enough: it holds no data, and a low version would leave the cluster without TLS.
    pub(crate) fn initial_version(
        &self,
        survey: &Survey,
        group: &Group,
        waited: Duration,
    ) -> Option<FormatVersion> {
        // The survey is complete if it lacks no registered node, and no connected one that it has not counted supports
        // less.
        let is_complete =
            survey.missing.is_empty() && self.0.values().all(|node| node.levels.highest() >= survey.highest);
        let has_masters = self.survey_masters(group).missing.is_empty();
        (has_masters && (is_complete || waited >= BOOTSTRAP_GRACE)).then(|| survey.highest.max(survey.level))
    }

    /// Removes and returns the connections of nodes that connected after the survey and do not support the new format version.
    /// When they reconnect, the refusal gives the reason.
    pub(crate) fn take_below(&mut self, level: FormatVersion) -> Vec<ConnId> {
        let behind = |(conn, node): (&ConnId, &Node)| {
            (!node.levels.has(level)).then(|| (*conn, node.name.clone(), node.levels))
        };
        let behind: Vec<_> = self.0.iter().filter_map(behind).collect();
        for (conn, name, levels) in &behind {
            tracing::warn!(name, %levels, %level, "disconnecting a node that does not support the cluster's new format version");
            self.0.remove(conn);
        }
        behind.into_iter().map(|(conn, ..)| conn).collect()
    }
}

impl Survey {
    /// Records a node's format versions; `levels` is `None` if the node is not connected.
    fn add_node(
        &mut self,
        own: FormatVersions,
        levels: Option<FormatVersions>,
        name: impl FnOnce() -> String,
    ) {
        match levels {
            None => self.missing.push(name()),
            Some(levels) if levels.highest() < own.highest() => {
                self.highest = self.highest.min(levels.highest());
                self.behind.push(format!("{}, which supports {levels}", name()));
            }
            Some(_) => {}
        }
    }
}

fn listed(names: &[String]) -> String {
    let (named, more) = names.split_at(names.len().min(NAMED_MAX));
    let more = if more.is_empty() { String::new() } else { format!("; and {} more", more.len()) };
    named.join("; ") + &more
}

#[cfg(test)]
mod tests;
