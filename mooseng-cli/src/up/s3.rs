//! The S3 gateway of `mooseng up`, which runs in that process.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use mooseng_env::secret::{self, Secret};
use mooseng_s3::{Config, Gateway};

use crate::layout::{self, Layout, Mount};
use crate::output;

/// The gateway's port, counted from the cluster's first. The proxy between regions has the same, on other addresses.
const PORT: u16 = 19;

/// Returns the gateway and its URL. The cluster is usable without one.
pub(super) fn start(data: &Path, layout: &Layout, mounts: &[Mount]) -> Option<(Gateway, String)> {
    let serve = || {
        let first: SocketAddr = layout.masters.first().context("no master")?.address.parse()?;
        let mut config = Config::default();
        config.listen = format!("127.0.0.1:{}", first.port().saturating_add(PORT));
        config.metrics_listen.clear();
        config.client_config = Some(layout::config_path(data, &mounts.first().context("no mount")?.name));
        config.gateway_key_file = Some(write_key(data)?);
        mooseng_env::daemon::raise_open_files();
        Gateway::start(&config).map(|gateway| (gateway, config.url()))
    };
    serve().inspect_err(|error| output::note(&format!("there is no S3 gateway: {error:#}"))).ok()
}

/// Derives the gateway's key, so that it works whatever the setting `s3_open_secrets`.
fn write_key(data: &Path) -> anyhow::Result<PathBuf> {
    let cluster_key = Secret::load(&data.join(layout::CLUSTER_KEY), secret::REMEDY)?;
    let path = data.join("gateway.key");
    Secret::take(&mut mooseng_protocol::s3::gateway_key(cluster_key.bytes())).save(&path)?;
    Ok(path)
}
