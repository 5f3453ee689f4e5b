//! The layout of a single-machine cluster, stored in `DATA/cluster.toml`, and the configurations generated from it.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use mooseng_env::secret::{self, Secret};
use mooseng_env::{Disk as _, Entropy as _, FsDisk, SystemEntropy, nonce};
use mooseng_protocol::principal::{Keyring, Role};
use mooseng_types::ClusterId;
use serde::{Deserialize, Serialize};

use crate::output;

/// A daemon and its address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Node {
    pub(crate) name: String,
    pub(crate) address: String,
    /// A master's gRPC address; empty for other daemons.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) grpc_address: String,
}

/// The cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Layout {
    pub(crate) cluster_id: String,
    pub(crate) copies: u8,
    pub(crate) masters: Vec<Node>,
    pub(crate) chunkservers: Vec<Node>,
}

/// The values given on the command line.
#[derive(Debug)]
pub(crate) struct LayoutOptions {
    pub(crate) masters: Option<u64>,
    pub(crate) chunkservers: Option<u64>,
    pub(crate) copies: Option<u8>,
    pub(crate) port_base: Option<u16>,
}

const PORT_BASE: u16 = 9421;

/// The file that describes the cluster.
pub(crate) const LAYOUT_FILE: &str = "cluster.toml";
/// The file with the cluster key, used by masters and chunkservers.
pub(crate) const CLUSTER_KEY: &str = "cluster.key";
/// The key of mounts.
const CLIENT_KEY: &str = "client.key";
/// The key of the command line.
pub(crate) const ADMIN_KEY: &str = "admin.key";

impl Layout {
    /// The cluster kept in `data`; `None` if there is none.
    pub(crate) fn load(data: &Path) -> anyhow::Result<Option<Self>> {
        let path = data.join(LAYOUT_FILE);
        match fs::read_to_string(&path) {
            Ok(text) => Ok(Some(toml::from_str(&text).with_context(|| format!("parse {}", path.display()))?)),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error).with_context(|| format!("read {}", path.display())),
        }
    }

    /// Loads the cluster in `data`, or creates one. Options that contradict an existing cluster are an error.
    pub(crate) fn load_or_create(data: &Path, options: &LayoutOptions) -> anyhow::Result<Self> {
        let Some(layout) = Self::load(data)? else {
            return Self::create(data, options);
        };
        let (masters, chunkservers) = (layout.masters.len() as u64, layout.chunkservers.len() as u64);
        let dir = data.display();
        ensure!(
            options.masters.is_none_or(|n| n == masters)
                && options.chunkservers.is_none_or(|n| n == chunkservers),
            "{dir} holds a cluster of {masters} masters and {chunkservers} chunkservers: omit --masters and --chunkservers, or use another --data"
        );
        ensure!(
            options.copies.is_none_or(|n| n == layout.copies),
            "{dir} holds a cluster with {} copies: omit --copies, or use another --data",
            layout.copies
        );
        Ok(layout)
    }

    fn create(data: &Path, options: &LayoutOptions) -> anyhow::Result<Self> {
        let masters = options.masters.unwrap_or(3);
        let chunkservers = options.chunkservers.unwrap_or(6);
        let copies = options.copies.unwrap_or(2);
        ensure!(masters % 2 == 1 && masters <= 7, "--masters must be 1, 3, 5 or 7");
        ensure!((1..=64).contains(&chunkservers), "--chunkservers must be 1 to 64");
        ensure!((1..=9).contains(&copies), "--copies must be 1 to 9");
        let base = options.port_base.unwrap_or(PORT_BASE);
        ensure!(base <= u16::MAX - 200, "--port-base must leave 200 ports above it");
        let node = |kind: &str, number: u64, port: u64, grpc: Option<u64>| Node {
            name: format!("{kind}-{number}"),
            address: format!("127.0.0.1:{}", u64::from(base) + port),
            grpc_address: grpc
                .map_or_else(String::new, |port| format!("127.0.0.1:{}", u64::from(base) + port)),
        };
        let mut id = [0; 16];
        SystemEntropy.fill(&mut id);
        let layout = Self {
            cluster_id: ClusterId::from_bytes(id).to_string(),
            copies,
            masters: (1..=masters).map(|n| node("master", n, n - 1, Some(n + 9))).collect(),
            chunkservers: (1..=chunkservers).map(|n| node("chunkserver", n, n + 19, None)).collect(),
        };
        ensure!(
            !config_path(data, "master-1").exists(),
            "{} holds a cluster but no {LAYOUT_FILE}: restore that file, or use another --data",
            data.display()
        );
        // An existing key may be in use elsewhere. An empty file is left from an interrupted first start.
        if !fs::metadata(data.join(CLUSTER_KEY)).is_ok_and(|key| key.len() > 0) {
            save(&Secret::take(&mut nonce()), &data.join(CLUSTER_KEY))?;
        }
        // Write this last, because it marks the cluster as existing.
        write(&data.join(LAYOUT_FILE), &toml::to_string(&layout)?)?;
        Ok(layout)
    }

    /// Derives the keys from the cluster key.
    pub(crate) fn keys(&self, data: &Path) -> anyhow::Result<Keyring> {
        Ok(Keyring::derive(Secret::load(&data.join(CLUSTER_KEY), secret::REMEDY)?.bytes()))
    }

    /// Writes the client and administrator keys, derived from the cluster key. A file with another key is renamed.
    pub(crate) fn write_keys(&self, data: &Path) -> anyhow::Result<()> {
        let keys = self.keys(data)?;
        for (role, name) in [(Role::Client, CLIENT_KEY), (Role::Admin, ADMIN_KEY)] {
            let (key, path) = (Secret::take(&mut keys.of(role).bytes().clone()), data.join(name));
            if key.would_overwrite(&path).with_context(|| format!("read {}", path.display()))? {
                let mut backups = (1..=u32::MAX).map(|number| data.join(format!("{name}.{number}")));
                let backup = backups.find(|backup| !backup.exists()).context("no free name for a key")?;
                fs::rename(&path, &backup).with_context(|| format!("rename {}", path.display()))?;
                output::note(&format!(
                    "{} contained a different key, which was moved to {}",
                    path.display(),
                    backup.display()
                ));
            }
            save(&key, &path)?;
        }
        Ok(())
    }

    /// Writes missing daemon configurations, and the mount's if the mount point has changed. A mount configuration from
    /// a release without keys gets the key path added.
    pub(crate) fn write_configs(&self, data: &Path, mount: &Path) -> anyhow::Result<()> {
        for (number, node) in (1..).zip(&self.masters) {
            self.write_config(data, &node.name, &self.master_config(data, number, node)?)?;
        }
        for node in &self.chunkservers {
            let disk = data.join(&node.name).join("disk");
            fs::create_dir_all(&disk).with_context(|| format!("create {}", disk.display()))?;
            self.write_config(data, &node.name, &self.chunkserver_config(data, node, disk)?)?;
        }
        let path = config_path(data, "mount");
        let found = fs::read_to_string(&path).unwrap_or_default();
        let existing = toml::from_str::<ExistingMountConfig>(&found)
            .ok()
            .filter(|existing| existing.mount_point == mount);
        match existing {
            Some(ExistingMountConfig { client_key_file: Some(_), .. }) => Ok(()),
            Some(ExistingMountConfig { client_key_file: None, .. }) => {
                let key = toml::to_string(&ClientKey { client_key_file: data.join(CLIENT_KEY) })?;
                write(&path, &format!("{key}{found}"))
            }
            None => {
                fs::create_dir_all(data.join("mount"))
                    .with_context(|| format!("create {}", data.join("mount").display()))?;
                write(&path, &self.mount_config(data, mount)?)
            }
        }
    }

    fn write_config(&self, data: &Path, name: &str, text: &str) -> anyhow::Result<()> {
        let path = config_path(data, name);
        if path.exists() {
            return Ok(());
        }
        fs::create_dir_all(data.join(name))
            .with_context(|| format!("create {}", data.join(name).display()))?;
        write(&path, text)
    }

    fn addresses(&self) -> Vec<String> {
        self.masters.iter().map(|master| master.address.clone()).collect()
    }

    fn master_config(&self, data: &Path, id: u64, node: &Node) -> anyhow::Result<String> {
        let peers = (1..).zip(&self.masters);
        let peers =
            peers.map(|(id, peer)| Peer { id, name: peer.name.clone(), address: peer.address.clone() });
        Ok(toml::to_string(&MasterConfig {
            name: node.name.clone(),
            id,
            data: data.join(&node.name),
            listen: node.address.clone(),
            grpc_listen: node.grpc_address.clone(),
            cluster_id: self.cluster_id.clone(),
            key_file: data.join(CLUSTER_KEY),
            copies: self.copies,
            peers: peers.collect(),
        })?)
    }

    fn chunkserver_config(&self, data: &Path, node: &Node, disk: PathBuf) -> anyhow::Result<String> {
        Ok(toml::to_string(&ChunkserverConfig {
            name: node.name.clone(),
            data: data.join(&node.name),
            disks: vec![disk],
            listen: node.address.clone(),
            masters: self.addresses(),
            cluster_id: self.cluster_id.clone(),
            key_file: data.join(CLUSTER_KEY),
        })?)
    }

    fn mount_config(&self, data: &Path, mount: &Path) -> anyhow::Result<String> {
        Ok(toml::to_string(&MountConfig {
            name: "mount".into(),
            masters: self.addresses(),
            mount_point: mount.to_owned(),
            cluster_id: self.cluster_id.clone(),
            client_key_file: data.join(CLIENT_KEY),
            allow_other: rustix::process::geteuid().is_root(),
        })?)
    }
}

/// Returns the path of a daemon's configuration.
pub(crate) fn config_path(data: &Path, name: &str) -> PathBuf {
    data.join(name).join("config.toml")
}

fn write(path: &Path, text: &str) -> anyhow::Result<()> {
    FsDisk.write_whole(path, text.as_bytes()).with_context(|| format!("write {}", path.display()))
}

fn save(secret: &Secret, path: &Path) -> anyhow::Result<()> {
    secret.save(path).with_context(|| format!("write {}", path.display()))
}

/// The keys read from an existing mount configuration.
#[derive(Deserialize)]
struct ExistingMountConfig {
    mount_point: PathBuf,
    client_key_file: Option<PathBuf>,
}

#[derive(Serialize)]
struct ClientKey {
    client_key_file: PathBuf,
}

#[derive(Serialize)]
struct Peer {
    id: u64,
    name: String,
    address: String,
}

#[derive(Serialize)]
struct MasterConfig {
    name: String,
    id: u64,
    data: PathBuf,
    listen: String,
    grpc_listen: String,
    cluster_id: String,
    key_file: PathBuf,
    copies: u8,
    peers: Vec<Peer>,
}

#[derive(Serialize)]
struct ChunkserverConfig {
    name: String,
    data: PathBuf,
    disks: Vec<PathBuf>,
    listen: String,
    masters: Vec<String>,
    cluster_id: String,
    key_file: PathBuf,
}

#[derive(Serialize)]
struct MountConfig {
    name: String,
    masters: Vec<String>,
    mount_point: PathBuf,
    cluster_id: String,
    client_key_file: PathBuf,
    allow_other: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options() -> LayoutOptions {
        LayoutOptions { masters: None, chunkservers: None, copies: None, port_base: Some(20_000) }
    }

    #[test]
    fn layout_is_created_once_and_reloaded() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(Layout::load(dir.path()).unwrap(), None);
        let created = Layout::load_or_create(dir.path(), &options()).unwrap();
        assert_eq!((created.masters.len(), created.chunkservers.len(), created.copies), (3, 6, 2));
        let mut addresses: Vec<_> =
            created.masters.iter().chain(&created.chunkservers).map(|node| &node.address).collect();
        addresses.extend(created.masters.iter().map(|node| &node.grpc_address));
        addresses.sort();
        addresses.dedup();
        assert_eq!(addresses.len(), 12, "no two daemons share an address");
        assert_eq!(Layout::load_or_create(dir.path(), &options()).unwrap(), created);
        let other = LayoutOptions { masters: Some(1), ..options() };
        let error = Layout::load_or_create(dir.path(), &other).unwrap_err().to_string();
        assert!(error.contains("3 masters"), "{error}");
    }

    #[test]
    fn configs_keep_edits_and_follow_mount_point() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::load_or_create(dir.path(), &options()).unwrap();
        layout.write_configs(dir.path(), Path::new("/a")).unwrap();
        let master = config_path(dir.path(), "master-1");
        fs::write(&master, "edited").unwrap();
        layout.write_configs(dir.path(), Path::new("/b")).unwrap();
        assert_eq!(fs::read_to_string(master).unwrap(), "edited");
        let mount = fs::read_to_string(config_path(dir.path(), "mount")).unwrap();
        assert!(mount.contains("\"/b\""), "{mount}");
    }

    #[test]
    fn keyless_mount_config_gains_key_and_keeps_edits() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::load_or_create(dir.path(), &options()).unwrap();
        layout.write_configs(dir.path(), Path::new("/a")).unwrap();
        let path = config_path(dir.path(), "mount");
        let edited = "mount_point = \"/a\"\nthreads = 3 # mine\n";
        fs::write(&path, edited).unwrap();
        for _ in 0..2 {
            layout.write_configs(dir.path(), Path::new("/a")).unwrap();
            let text = fs::read_to_string(&path).unwrap();
            assert!(text.ends_with(edited) && text.matches("client_key_file").count() == 1, "{text}");
            let existing: ExistingMountConfig = toml::from_str(&text).unwrap();
            assert_eq!(existing.client_key_file, Some(dir.path().join(CLIENT_KEY)));
        }
    }

    #[test]
    fn derived_keys_are_distinct_and_private() {
        use std::os::unix::fs::PermissionsExt as _;
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::load_or_create(dir.path(), &options()).unwrap();
        layout.write_keys(dir.path()).unwrap();
        layout.write_configs(dir.path(), Path::new("/a")).unwrap();
        let text = |name: &str| fs::read_to_string(dir.path().join(name)).unwrap();
        let keys = [CLUSTER_KEY, CLIENT_KEY, ADMIN_KEY].map(text);
        assert!(keys.iter().all(|key| key.len() == 64));
        assert!(keys[0] != keys[1] && keys[1] != keys[2] && keys[0] != keys[2]);
        for name in [CLUSTER_KEY, CLIENT_KEY, ADMIN_KEY] {
            assert_eq!(fs::metadata(dir.path().join(name)).unwrap().permissions().mode() & 0o777, 0o600);
        }
        let mount = text("mount/config.toml");
        assert!(mount.contains("client.key") && !mount.contains("cluster.key"), "{mount}");
    }

    #[test]
    fn existing_keys_are_preserved() {
        let dir = tempfile::tempdir().unwrap();
        let text = |name: &str| fs::read_to_string(dir.path().join(name)).unwrap();
        let (cluster, client) = ("5a".repeat(32), "6b".repeat(32));
        fs::write(dir.path().join(CLUSTER_KEY), &cluster).unwrap();
        fs::write(dir.path().join(CLIENT_KEY), &client).unwrap();
        let layout = Layout::load_or_create(dir.path(), &options()).unwrap();
        (0..2).for_each(|_| layout.write_keys(dir.path()).unwrap());
        assert_eq!([text(CLUSTER_KEY), text("client.key.1")], [cluster, client]);
        assert!(!dir.path().join("client.key.2").exists());
        layout.write_configs(dir.path(), Path::new("/a")).unwrap();
        fs::remove_file(dir.path().join(LAYOUT_FILE)).unwrap();
        let error = Layout::load_or_create(dir.path(), &options()).unwrap_err().to_string();
        assert!(error.contains("restore that file"), "{error}");
    }
}
