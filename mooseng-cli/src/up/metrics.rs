//! The metrics addresses of a local cluster, and its targets file for Prometheus.
//!
//! The endpoints take no port numbers of their own, so they collide with no other cluster. A server at `127.0.R.1:PORT`
//! has its endpoint at `127.0.R.2:PORT`, and the mount of that region at `127.0.R.3` with the cluster's first port. The
//! addresses reach the daemons through the environment, so their files stay valid for earlier releases.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use mooseng_env::{Disk as _, FsDisk};
use serde::Deserialize;

use crate::layout::{Layout, Mount, Node, config_path};

/// The file with the endpoints, in the format of Prometheus's `file_sd_configs`.
const TARGETS_FILE: &str = "prometheus-targets.json";

/// Returns the address for each daemon, by name.
pub(super) fn addresses(layout: &Layout, mounts: &[Mount]) -> BTreeMap<String, SocketAddr> {
    let port = |node: &Node| node.address.parse::<SocketAddr>().map_or(0, |address| address.port());
    let address = |region: Option<u8>, host, port| {
        SocketAddr::from((Ipv4Addr::new(127, 0, region.unwrap_or(0), host), port))
    };
    let first_port = layout.masters.first().map_or(0, port);
    let servers = layout.masters.iter().chain(&layout.chunkservers);
    let servers = servers.map(|node| (node.name.clone(), address(node.region, 2, port(node))));
    servers
        .chain(mounts.iter().map(|mount| (mount.name.clone(), address(mount.region, 3, first_port))))
        .collect()
}

/// Returns the path of the targets file.
pub(super) fn targets_path(data: &Path) -> PathBuf {
    data.join(TARGETS_FILE)
}

/// Writes the targets file. A daemon's own `metrics_listen` overrides the assigned address.
pub(super) fn write_targets(data: &Path, layout: &Layout, mounts: &[Mount]) -> anyhow::Result<()> {
    let target = |(name, assigned): (String, SocketAddr)| {
        let address = configured(&config_path(data, &name)).unwrap_or_else(|| assigned.to_string());
        let labels = serde_json::json!({ "cluster": layout.cluster_id, "instance": name });
        // An empty `metrics_listen` disables the endpoint.
        (!address.is_empty()).then(|| serde_json::json!({ "targets": [address], "labels": labels }))
    };
    let targets: Vec<_> = addresses(layout, mounts).into_iter().filter_map(target).collect();
    let path = targets_path(data);
    let text = serde_json::to_string_pretty(&targets)? + "\n";
    FsDisk.write_whole(&path, text.as_bytes()).with_context(|| format!("write {}", path.display()))
}

/// Returns a daemon's `metrics_listen`, unless it is the default. The daemon reports a file that does not parse.
fn configured(config: &Path) -> Option<String> {
    #[derive(Deserialize)]
    struct Existing {
        metrics_listen: Option<String>,
    }
    use mooseng_env::metrics::Daemon::{Chunkserver, Master, Mount};
    let existing: Existing = mooseng_env::config::load(config, mooseng_env::config::parse).ok()?;
    existing
        .metrics_listen
        .filter(|listen| [Master, Chunkserver, Mount].iter().all(|role| role.default_listen() != listen))
}
