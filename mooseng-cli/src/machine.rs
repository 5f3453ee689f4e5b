//! This machine as an installed node: where its configuration, keys, data and logs are.
//!
//! `setup` and `certificates` write these files, `files` makes each write atomic, `service` starts the daemons, and `address` finds the
//! address at which other machines reach them.

pub(crate) mod address;
pub(crate) mod certificates;
pub(crate) mod disk_list;
pub(crate) mod disks;
pub(crate) mod edit;
pub(crate) mod files;
pub(crate) mod gateway;
pub(crate) mod location;
pub(crate) mod master_list;
pub(crate) mod service;
pub(crate) mod setup;

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use mooseng_chunkserver::local::FurtherServer;
use mooseng_env::known_masters::{self, KnownMasters};
use mooseng_env::{FsDisk, config};
use mooseng_protocol::principal::Role;
use mooseng_types::address::{MASTER_PORT, parse_list};
use serde::Deserialize;

/// The name of the S3 gateway's daemon, its unit and its files.
pub(crate) const GATEWAY: &str = "s3";
/// Names a directory that stands for `/` in all paths of an installed node.
const ROOT_VARIABLE: &str = "MOOSENG_ROOT";
/// The name of the identity file in a daemon's data directory.
pub(crate) const NODE_CERTIFICATE: &str = "node.pem";
/// The name of the file with the cluster's CA certificates.
pub(crate) const AUTHORITIES: &str = "ca.crt";

/// The paths of an installed node.
#[derive(Clone, Debug)]
pub(crate) struct Machine {
    root: PathBuf,
}

/// The keys of a configuration file that the commands read.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Configured {
    pub(crate) cluster_id: String,
    pub(crate) masters: Vec<String>,
    pub(crate) id: u64,
    pub(crate) listen: String,
    pub(crate) advertise: String,
    pub(crate) data: Option<PathBuf>,
    pub(crate) certificate_file: Option<PathBuf>,
    pub(crate) disks: Vec<PathBuf>,
    pub(crate) further_servers: Vec<FurtherServer>,
}

impl Configured {
    /// The address at which others reach the daemon.
    pub(crate) fn address(&self) -> String {
        if self.advertise.is_empty() { &self.listen } else { &self.advertise }.clone()
    }
}

impl Machine {
    /// The machine that runs this process.
    pub(crate) fn this() -> Self {
        let root = std::env::var_os(ROOT_VARIABLE).and_then(|root| std::path::absolute(root).ok());
        Self::at(root.as_deref().unwrap_or(Path::new("/")))
    }

    fn at(root: &Path) -> Self {
        Self { root: root.to_owned() }
    }

    /// Whether the paths are the system's own, which its units and its service user know.
    pub(crate) fn is_system(&self) -> bool {
        self.root == Path::new("/")
    }

    /// Whether the machine has a configuration or the key of a cluster. A file that this user may not see counts too.
    pub(crate) fn is_set_up(&self) -> bool {
        let mut files = Role::ALL.into_iter().map(|role| self.config(role)).chain([self.key(Role::Master)]);
        files.any(|file| !matches!(file.try_exists(), Ok(false)))
    }

    pub(crate) fn config_dir(&self) -> PathBuf {
        self.root.join("etc/mooseng")
    }

    /// The configuration of a daemon, or of mounts.
    pub(crate) fn config(&self, role: Role) -> PathBuf {
        self.config_dir().join(match role {
            Role::Master => "master.toml",
            Role::Chunkserver => "chunkserver.toml",
            Role::Client | Role::Admin => "mount.toml",
        })
    }

    /// The configuration of the daemon with this name.
    pub(crate) fn daemon_config(&self, name: &str) -> PathBuf {
        self.config_dir().join(name).with_extension("toml")
    }

    /// The file with the key that a role needs.
    pub(crate) fn key(&self, role: Role) -> PathBuf {
        self.config_dir().join(match role {
            Role::Master | Role::Chunkserver => "cluster.key",
            Role::Client => "client.key",
            Role::Admin => "admin.key",
        })
    }

    /// The identity file of a role. A daemon's is in its data directory, because its unit cannot write to `/etc`.
    pub(crate) fn certificate(&self, role: Role) -> PathBuf {
        match role {
            Role::Master | Role::Chunkserver => self.data(role).join(NODE_CERTIFICATE),
            Role::Client | Role::Admin => self.config_dir().join(format!("{role}.pem")),
        }
    }

    /// The identity file that a role's configuration names, or else the default.
    pub(crate) fn configured_certificate(&self, role: Role) -> anyhow::Result<PathBuf> {
        let config = self.configured(role)?.unwrap_or_default();
        let in_data =
            if role == Role::Client { None } else { config.data.map(|data| data.join(NODE_CERTIFICATE)) };
        Ok(config.certificate_file.or(in_data).unwrap_or_else(|| self.certificate(role)))
    }

    /// The cluster's CA certificates, for programs such as `grpcurl`.
    pub(crate) fn authorities(&self) -> PathBuf {
        self.config_dir().join(AUTHORITIES)
    }

    fn state_dir(&self) -> PathBuf {
        self.root.join("var/lib/mooseng")
    }

    pub(crate) fn data(&self, role: Role) -> PathBuf {
        self.state_dir().join(role.name())
    }

    pub(crate) fn default_disk(&self) -> PathBuf {
        self.state_dir().join("chunks")
    }

    pub(crate) fn log_dir(&self) -> PathBuf {
        self.root.join("var/log/mooseng")
    }

    fn run_dir(&self) -> PathBuf {
        self.root.join("run/mooseng")
    }

    /// Reads a role's configuration; `None` if there is none.
    pub(crate) fn configured(&self, role: Role) -> anyhow::Result<Option<Configured>> {
        let path = self.config(role);
        Ok(path.exists().then(|| config::load(&path, config::parse)).transpose()?)
    }

    /// The masters that this machine has learned of, beside the configured ones.
    pub(crate) fn remembered(&self) -> Vec<String> {
        known_masters::of_host(&self.config(Role::Client))
    }

    /// Stores the current masters for commands and mounts, also for running ones.
    pub(crate) fn remember(&self, masters: &[String]) -> anyhow::Result<()> {
        let stored = KnownMasters::beside(&self.config(Role::Client)).update(&FsDisk, &[], masters);
        stored.with_context(|| {
            format!("store the list of masters in {}", crate::output::path(&self.config_dir()))
        })
    }

    /// The masters in this machine's configuration; none if it is not set up.
    pub(crate) fn masters(&self) -> anyhow::Result<Vec<String>> {
        Ok(parse_list(&self.configured(Role::Client)?.unwrap_or_default().masters, MASTER_PORT)?)
    }
}
