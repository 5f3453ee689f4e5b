//! The host, release and certificate of each master and chunkserver, and the releases of the mounts.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use mooseng_protocol::pb;
use mooseng_protocol::principal::{Principal, Role};

use super::Cluster;
use crate::conn::ConnId;
use crate::group::Group;

/// The most daemons that are remembered after their connections have closed.
const DEPARTED_MAX: usize = 1024;
/// The most releases of mounts in a reply. Clients state them as free text.
const VERSIONS_MAX: usize = 64;
const GATEWAYS_MAX: usize = 256;
/// How long a gateway is listed after its last call.
const GATEWAY_TERM: Duration = Duration::from_secs(10);

/// What the open connections do not show.
#[derive(Debug, Default)]
pub(crate) struct Daemons {
    /// This master's host name.
    pub(crate) host: String,
    /// The daemons whose connections have closed, by role and number. They are needed to retire a dead host.
    departed: BTreeMap<(Role, u64), pb::DaemonInfo>,
    /// The URLs of the S3 gateways, and until when they are listed.
    gateways: BTreeMap<String, Duration>,
}

impl Daemons {
    pub(in crate::service) fn record_gateway(&mut self, url: String, now: Duration) {
        self.gateways.retain(|other, until| *until > now && *other != url);
        if self.gateways.len() < GATEWAYS_MAX && !url.is_empty() {
            self.gateways.insert(url, now + GATEWAY_TERM);
        }
    }

    pub(in crate::service) fn gateways(&self, now: Duration) -> Vec<String> {
        self.gateways.iter().filter(|(_, until)| **until > now).map(|(url, _)| url.clone()).collect()
    }
}

impl Cluster {
    /// Returns the node id of a connection's certificate; empty if it has none.
    pub(in crate::service) fn certificate_of(&self, conn: ConnId) -> Bytes {
        let node = self.registry.credentials.peers.get(&conn).and_then(Principal::node_id);
        node.map(|node| Bytes::copy_from_slice(&node)).unwrap_or_default()
    }

    fn describe(&self, (role, id): (Role, u64), conn: ConnId) -> Option<pb::DaemonInfo> {
        let (name, host) = self.versions.names(conn)?;
        Some(pb::DaemonInfo {
            role: role.name().into(),
            id,
            name: name.into(),
            host: host.into(),
            version: self.versions.version(conn)?,
            certificate: self.certificate_of(conn),
            connected: true,
        })
    }

    /// Remembers the daemon of a connection that is closing.
    pub(in crate::service) fn daemon_departs(&mut self, conn: ConnId) {
        let key = match self.registry.credentials.peers.get(&conn).map(|peer| peer.role) {
            Some(Role::Master) => self.versions.master(conn).map(|id| (Role::Master, id.number())),
            Some(Role::Chunkserver) => {
                let server = self.registry.iter().find(|(_, server)| server.conn == Some(conn));
                server.map(|(id, _)| (Role::Chunkserver, id.raw().into()))
            }
            Some(Role::Client | Role::Admin) | None => None,
        };
        let Some(key) = key else { return };
        let Some(info) = self.describe(key, conn) else { return };
        if self.daemons.departed.len() >= DEPARTED_MAX {
            self.daemons.departed.pop_first();
        }
        self.daemons.departed.insert(key, pb::DaemonInfo { connected: false, ..info });
    }

    /// Describes this master, and every daemon that has connected to it.
    pub(in crate::service) fn daemons(&self, root: &Group) -> Vec<pb::DaemonInfo> {
        // A master is left out if the group has another incarnation under its number.
        let members = self.versions.masters().filter(|(id, _)| {
            root.members().by_number(id.number()).is_none() || root.members().get(*id).is_some()
        });
        let masters = members.map(|(id, conn)| ((Role::Master, id.number()), conn));
        let servers = self
            .registry
            .iter()
            .filter_map(|(id, server)| Some(((Role::Chunkserver, id.raw().into()), server.conn?)));
        let mut all = self.daemons.departed.clone();
        all.extend(masters.chain(servers).filter_map(|(key, conn)| Some((key, self.describe(key, conn)?))));
        let own = pb::DaemonInfo {
            role: Role::Master.name().into(),
            id: root.config().id.number(),
            name: root.config().name.clone(),
            host: self.daemons.host.clone(),
            version: mooseng_env::version::text().into(),
            certificate: Bytes::new(),
            connected: true,
        };
        all.insert((Role::Master, own.id), own);
        all.into_values().collect()
    }

    /// Counts connections by release.
    pub(in crate::service) fn count_versions(
        &self,
        conns: impl Iterator<Item = ConnId>,
    ) -> Vec<pb::VersionCount> {
        let mut counts = BTreeMap::new();
        for version in conns.filter_map(|conn| self.versions.version(conn)) {
            *counts.entry(version).or_default() += 1;
        }
        counts
            .into_iter()
            .take(VERSIONS_MAX)
            .map(|(version, count)| pb::VersionCount { version, count })
            .collect()
    }
}
