//! Writes the keys and configuration of a new node. No existing file is ever replaced.
//!
//! The file `COMMAND.pending` exists from before the first change until the node serves. It lets the same command
//! resume after an interruption, and holds the seed of the key by which the masters recognise a repeated join.

#[cfg(test)]
mod tests;

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use mooseng_chunkserver::local::{self, FurtherServer};
use mooseng_env::config::{self, FILE_BYTES_MAX};
use mooseng_env::secret::Secret;
use mooseng_env::{nonce, text};
use mooseng_protocol::pb;
use mooseng_protocol::principal::{Keyring, Role};
use toml::Value;

use super::Machine;
use super::files::{self, Owner};
use super::location::Location;
use super::master_list::master_list;
use super::service::service_user;
use crate::output;

/// The line that keeps a master with an empty directory from creating a second, empty file system.
const NO_BOOTSTRAP: &str = "bootstrap = false\n";

/// What a machine is to run.
#[derive(Debug, Default)]
pub(crate) struct Node {
    /// Where its master is, if it runs one.
    pub(crate) master: Option<Location>,
    /// The same for its chunkserver.
    pub(crate) chunkserver: Option<Location>,
    pub(crate) disks: Vec<PathBuf>,
    pub(crate) labels: Vec<String>,
    /// The servers for its disks with other labels.
    pub(crate) further_servers: Vec<FurtherServer>,
    pub(crate) region: Option<String>,
}

/// What a machine needs to know about its cluster.
#[derive(Debug)]
pub(crate) struct Membership {
    pub(crate) cluster_id: String,
    /// All masters, including this machine's.
    pub(crate) masters: Vec<pb::JoinPeer>,
    /// Addresses other than their first at which this machine reaches masters, such as those of a NAT.
    pub(crate) detours: Vec<String>,
    /// The number of this machine's master.
    pub(crate) master_id: u64,
    /// The default number of copies, if this machine creates the cluster.
    pub(crate) copies: Option<u8>,
    pub(crate) rtt_max_ms: u32,
}

/// A set-up in progress.
#[derive(Debug)]
pub(crate) struct Setup {
    pub(crate) machine: Machine,
    /// Whether an earlier run of the command was interrupted.
    pub(crate) resumes: bool,
    pub(super) pending: PathBuf,
    pub(super) user: Option<Owner>,
    _lock: File,
}

impl Node {
    /// The daemons, in the order in which they start.
    pub(crate) fn daemons(&self) -> impl Iterator<Item = (Role, &Location)> {
        let all = [(Role::Master, &self.master), (Role::Chunkserver, &self.chunkserver)];
        all.into_iter().filter_map(|(role, location)| Some((role, location.as_ref()?)))
    }

    /// The disks of each of its chunkservers.
    fn disks_by_server(&self) -> impl Iterator<Item = &[PathBuf]> {
        let further = self.further_servers.iter().map(|server| server.disks.as_slice());
        [self.disks.as_slice()].into_iter().chain(further)
    }
}

impl Setup {
    /// Locks the machine's configuration for `command`.
    pub(crate) fn open(machine: Machine, command: &str) -> anyhow::Result<Self> {
        let dir = machine.config_dir();
        let is_writable = || Ok(rustix::fs::access(&dir, rustix::fs::Access::WRITE_OK)?);
        if let Err(error) = files::create_dir(&dir, 0o755, None).and_then(|()| is_writable()) {
            bail!(
                "{} is not writable ({}): run this command as root",
                output::path(&dir),
                error.root_cause()
            );
        }
        let lock = File::open(&dir).with_context(|| format!("open {}", output::path(&dir)))?;
        ensure!(
            lock.try_lock().is_ok(),
            "another command is setting up this machine: wait until it has ended"
        );
        let pending = dir.join(command).with_extension("pending");
        Ok(Self { resumes: pending.exists(), pending, user: service_user(&machine), machine, _lock: lock })
    }

    /// Fails if one of these files exists, unless the interrupted run may have written it.
    pub(crate) fn refuse_existing(&self, paths: &[PathBuf], remedy: &str) -> anyhow::Result<()> {
        if self.resumes {
            return Ok(());
        }
        match paths.iter().find(|path| path.symlink_metadata().is_ok()) {
            Some(path) => bail!("this machine is already set up ({} exists): {remedy}", output::path(path)),
            None => Ok(()),
        }
    }

    /// Checks that the daemons are new and can start, before anything is changed or a token is spent.
    pub(crate) fn check(&self, node: &Node) -> anyhow::Result<()> {
        for (role, location) in node.daemons() {
            let config = self.machine.config(role);
            self.refuse_existing(std::slice::from_ref(&config), &format!("it keeps its {role}"))?;
            // Only a resumed set-up gets here with a configuration, and its daemon may already run.
            if config.exists() {
                continue;
            }
            if role == Role::Chunkserver {
                self.check_disks(node)?;
                for server in &node.further_servers {
                    let further = location.with_port_offset(server.port_offset)?;
                    let address = &further.announced;
                    let failure =
                        || format!("a further server cannot listen on {address} (choose another --port)");
                    further.check_listen().with_context(failure)?;
                }
            }
            ensure_empty(&self.machine.data(role))?;
            let address = &location.announced;
            let failure =
                || format!("the {role} cannot listen on {address} (choose another --address or --port)");
            location.check_listen().with_context(failure)?;
            if address.ip().is_some() {
                location.check_first_address().with_context(failure)?;
            }
            location.check_storage_address()?;
        }
        Ok(())
    }

    /// Accepts empty disks. Unless the cluster is new, each server may also take over the disks of one earlier server.
    fn check_disks(&self, node: &Node) -> anyhow::Result<()> {
        let mut owners = Vec::new();
        for disks in node.disks_by_server() {
            for disk in disks {
                local::check_mounted(disk)?;
            }
            let Some(owner) = local::owner_of(disks)? else { continue };
            let creates_cluster = self.pending.ends_with("init.pending");
            ensure!(
                !creates_cluster,
                "a disk is not empty, but has the chunks of a cluster: join or restore that one, or give other disks"
            );
            ensure!(
                !owners.contains(&owner),
                "disks of one earlier server have different labels: give them the same, and relabel some afterwards (mixed-hosts.md in the manual)"
            );
            owners.push(owner);
        }
        Ok(())
    }

    fn directories(&self, node: &Node, role: Role) -> Vec<PathBuf> {
        let mut directories = Vec::new();
        if role == Role::Chunkserver {
            directories.extend(node.disks_by_server().flatten().cloned());
        }
        directories.push(self.machine.data(role));
        directories
    }

    /// Fails if this machine is configured for another cluster.
    pub(crate) fn check_cluster(&self, cluster_id: &str) -> anyhow::Result<()> {
        for role in [Role::Client, Role::Chunkserver, Role::Master] {
            let own = self.machine.configured(role)?.unwrap_or_default().cluster_id;
            ensure!(
                own.is_empty() || config::cluster_id(&own).eq_ignore_ascii_case(cluster_id),
                "this machine belongs to another cluster: {} names {own}",
                output::path(&self.machine.config(role))
            );
        }
        Ok(())
    }

    /// Marks the set-up as begun. Returns a random secret that stays the same until it is finished.
    pub(crate) fn begin(&self) -> anyhow::Result<Secret> {
        if !self.resumes {
            files::create(&self.pending, &hex(&nonce()), 0o600, None)?;
        }
        Ok(Secret::load(&self.pending, "remove the file, and use a new token")?)
    }

    /// Marks the set-up as finished, or as never begun.
    pub(crate) fn end(&self) -> anyhow::Result<()> {
        self.forget_key_pairs()?;
        fs::remove_file(&self.pending).with_context(|| format!("remove {}", output::path(&self.pending)))
    }

    /// Writes the client key and, if given, the cluster key and the administrator's key.
    pub(crate) fn write_keys(&self, client: &[u8; 32], cluster: Option<&[u8; 32]>) -> anyhow::Result<()> {
        let mut keys = vec![(Role::Client, Secret::take(&mut client.clone()), None)];
        if let Some(cluster) = cluster {
            let admin = Secret::take(&mut Keyring::derive(cluster).of(Role::Admin).bytes().clone());
            keys.insert(0, (Role::Master, Secret::take(&mut cluster.clone()), self.user));
            keys.push((Role::Admin, admin, self.user));
        }
        for (role, key, _) in &keys {
            let path = self.machine.key(*role);
            let is_foreign = key.would_overwrite(&path)?;
            ensure!(
                !is_foreign,
                "this machine belongs to another cluster: {} holds its key",
                output::path(&path)
            );
        }
        let missing = keys.iter().filter(|(role, ..)| !self.machine.key(*role).exists());
        for (role, key, owner) in missing {
            files::create(&self.machine.key(*role), &hex(key.bytes()), 0o600, *owner)?;
        }
        Ok(())
    }

    /// Writes the configurations that do not exist, and creates their directories.
    pub(crate) fn write_configs(&self, node: &Node, cluster: &Membership) -> anyhow::Result<()> {
        for disks in node.disks_by_server() {
            let Ok(Some((other, _))) = local::owner_of(disks) else { continue };
            let is_ours = other.to_string() == cluster.cluster_id;
            ensure!(
                is_ours,
                "the disks belong to another cluster, {other}: repeat this command with other disks"
            );
        }
        // Every machine gets a client's configuration. Only a daemon has a location, and directories.
        for (role, location) in [(Role::Client, None)]
            .into_iter()
            .chain(node.daemons().map(|(role, location)| (role, Some(location))))
        {
            let path = self.machine.config(role);
            if path.exists() {
                if location.is_some() {
                    output::note(&format!("keeping {} from the interrupted run", output::path(&path)));
                }
                continue;
            }
            if location.is_some() {
                files::create_dir(&self.machine.state_dir(), 0o750, self.user)?;
                for dir in &self.directories(node, role) {
                    super::disks::hand_over(dir, self.user)?;
                }
            }
            files::create(&path, &self.config_text(node, cluster, role, location)?, 0o644, None)?;
        }
        Ok(())
    }

    fn config_text(
        &self,
        node: &Node,
        cluster: &Membership,
        role: Role,
        location: Option<&Location>,
    ) -> anyhow::Result<String> {
        let path = |path: &Path| Value::try_from(path).with_context(|| format!("use {}", output::path(path)));
        let mut keys = vec![("cluster_id", Value::from(cluster.cluster_id.as_str()))];
        if self.machine.key(role).exists() {
            let key_file = path(&self.machine.key(role))?;
            keys.push((if role == Role::Client { "client_key_file" } else { "key_file" }, key_file));
        }
        keys.extend(node.region.as_deref().map(|region| ("region", region.into())));
        if let Some(Location { listen, announced, further, .. }) = location {
            keys.extend([("data", path(&self.machine.data(role))?), ("listen", listen.to_string().into())]);
            if listen != announced {
                keys.push(("advertise", announced.to_string().into()));
            }
            keys.extend(further.keys().into_iter().filter_map(|(key, value)| Some((key, value?))));
        }
        if role == Role::Chunkserver {
            let disks = node.disks.iter().map(|disk| path(disk)).collect::<anyhow::Result<Vec<_>>>()?;
            keys.push(("disks", disks.into()));
            if !node.labels.is_empty() {
                keys.push(("labels", node.labels.clone().into()));
            }
        }
        if role == Role::Master {
            keys.push(("id", i64::try_from(cluster.master_id)?.into()));
            keys.extend(cluster.copies.map(|copies| ("copies", copies.into())));
            if cluster.rtt_max_ms > 0 {
                keys.push(("rtt_max_ms", cluster.rtt_max_ms.into()));
            }
        }
        let (list_key, list) = master_list(role, &cluster.masters, &cluster.detours);
        let mut lines: String = keys.iter().map(|(key, value)| format!("{key} = {value}\n")).collect();
        if role == Role::Chunkserver && !node.further_servers.is_empty() {
            lines +=
                &format!("further_servers = {}\n", super::disk_list::server_list(&node.further_servers)?);
        }
        // Only the machine that creates the cluster has `copies`, and only its master may bootstrap.
        let last = if role == Role::Master && cluster.copies.is_none() { NO_BOOTSTRAP } else { "" };
        Ok(format!("# The manual's config.md describes all keys.\n{lines}{list_key} = {list}\n{last}"))
    }

    /// Keeps the first master from ever creating the cluster again.
    pub(crate) fn forbid_bootstrap(&self) -> anyhow::Result<()> {
        let path = self.machine.config(Role::Master);
        let text =
            text::read(&path, FILE_BYTES_MAX).with_context(|| format!("read {}", output::path(&path)))?;
        if text.contains(NO_BOOTSTRAP) {
            Ok(())
        } else {
            files::replace(&path, &format!("{text}{NO_BOOTSTRAP}"))
        }
    }
}

fn ensure_empty(dir: &Path) -> anyhow::Result<()> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        entries => entries.with_context(|| format!("read {}", output::path(dir)))?,
    };
    let is_empty = entries.flatten().all(|entry| entry.file_name() == "lost+found");
    ensure!(is_empty, "{} is not empty: a new node needs empty directories", output::path(dir));
    Ok(())
}

fn hex(bytes: &[u8; 32]) -> String {
    hex_simd::encode_to_string(bytes, hex_simd::AsciiCase::Lower) + "\n"
}
