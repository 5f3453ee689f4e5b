//! The releases that the running masters, chunkservers and mounts have.

use std::collections::BTreeMap;

use mooseng_protocol::principal::Role;
use serde::Serialize;

use crate::admin::ClusterStatus;

#[derive(Debug, Serialize)]
pub(crate) struct Versions {
    pub(super) mixed: bool,
    /// By the text of `--version`. Empty if no master reports releases.
    running: BTreeMap<String, Nodes>,
}

/// The nodes of one release.
#[derive(Debug, Default, Serialize)]
struct Nodes {
    masters: Vec<String>,
    chunkservers: Vec<String>,
    mounts: u64,
}

impl Versions {
    pub(super) fn of(cluster: &ClusterStatus) -> Self {
        let mut running = BTreeMap::<String, Nodes>::new();
        let version = |role, id| cluster.daemon(role, id).map(|daemon| daemon.version.clone());
        for master in cluster
            .masters
            .iter()
            .filter(|master| !["unreachable", "removed"].contains(&master.role.as_str()))
        {
            if let Some(version) = version(Role::Master, master.id) {
                running.entry(version).or_default().masters.push(master.name.clone());
            }
        }
        for server in cluster.servers.iter().filter(|server| server.state == "up") {
            if let Some(version) = version(Role::Chunkserver, server.id.into()) {
                running.entry(version).or_default().chunkservers.push(server.name.clone());
            }
        }
        for mounts in &cluster.reply.mount_versions {
            running.entry(mounts.version.clone()).or_default().mounts = mounts.count;
        }
        Self { mixed: running.len() > 1, running }
    }

    /// Says who runs what, unless all run the same.
    pub(super) fn mixture(&self) -> Option<String> {
        let describe = |(version, nodes): (&String, &Nodes)| {
            let counts = [
                (nodes.masters.len() as u64, "master"),
                (nodes.chunkservers.len() as u64, "server"),
                (nodes.mounts, "mount"),
            ];
            let count = |&(count, what): &(u64, &str)| {
                (count > 0).then(|| format!("{count} {what}{}", if count == 1 { "" } else { "s" }))
            };
            // A version ends in `(commit C, format version N)`. The commit tells builds apart, so the rest is cut off.
            let short = match version.split_once(", format") {
                Some((head, _)) => format!("{head})"),
                None => version.clone(),
            };
            format!("{short}: {}", counts.iter().filter_map(count).collect::<Vec<_>>().join(", "))
        };
        self.mixed
            .then(|| format!("MIXED: {}", self.running.iter().map(describe).collect::<Vec<_>>().join("; ")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mixture_counts_the_nodes_of_each_release() {
        let running = BTreeMap::from([
            (
                "1.0 (commit a, format version 20)".into(),
                Nodes { masters: vec!["m".into()], mounts: 2, ..Nodes::default() },
            ),
            ("earlier".into(), Nodes { chunkservers: vec!["s".into()], ..Nodes::default() }),
        ]);
        assert_eq!(
            Versions { mixed: true, running }.mixture().unwrap(),
            "MIXED: 1.0 (commit a): 1 master, 2 mounts; earlier: 1 server"
        );
    }
}
