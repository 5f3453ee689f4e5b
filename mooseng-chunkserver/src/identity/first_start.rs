//! The choices of a server's first start: its default name, which is permanent, and its cluster, which can be corrected
//! until a master has accepted the server.

use std::io;
use std::path::Path;

use mooseng_env::mounts::Mounts;
use mooseng_env::{Disk, Entropy, host};
use mooseng_types::ClusterId;
use rustix::fs::{Access, access};
use rustix::io::Errno;

use super::owner::{common_server, marked_id};
use super::{
    CLUSTER_ID_FILE, EPOCH_FILE, Identity, SERVER_UUID_FILE, ServerUuid, lock, lock_disk, path_error,
    read_id, write_id,
};
use crate::config::Config;
use crate::error::StartError;
use crate::store::IDENTITY_FILE;

/// The file in the server's own directory that holds the name to use if the configuration has none.
const NAME_FILE: &str = "default-name";
/// The default name of a directory without that file, which an earlier release set up.
const EARLIER_NAME: &str = "chunkserver-1";

/// Reads or creates the identity, and fills in the default name.
pub(crate) fn open(
    disk: &dyn Disk,
    entropy: &dyn Entropy,
    config: &mut Config,
) -> Result<Identity, StartError> {
    let configured = ClusterId::parse(&config.cluster_id);
    let locked = lock(disk, &config.data)?;
    super::clones::check(disk, &config.data)?;
    match read_id(disk, &config.data.join(SERVER_UUID_FILE))? {
        None => {
            // Cloned machines, and the servers of one machine, have the same host name, so 24 random bits follow it.
            let name = format!("{}-{:06x}\n", host::name(), entropy.next_u64() >> 40);
            let path = config.data.join(NAME_FILE);
            disk.write_whole(&path, name.as_bytes()).map_err(|error| path_error(&path, &error))?;
            inherit_from_disks(disk, config, configured)?;
        }
        Some(server) => {
            if let Some(known) = read_id(disk, &config.data.join(CLUSTER_ID_FILE))?
                && let Some(configured) = configured
                && known != configured
                && is_unused(disk, config, configured, server)
            {
                rebind(disk, config, known, configured, server)?;
            }
        }
    }
    drop(locked);
    let identity = Identity::load(disk, entropy, &config.data, configured)?;
    fill_name(disk, config)?;
    Ok(identity)
}

/// Makes a server without an id the one that its disks belong to. Its own directory was lost, or stayed on another
/// machine.
fn inherit_from_disks(
    disk: &dyn Disk,
    config: &Config,
    configured: Option<ClusterId>,
) -> Result<(), StartError> {
    let Some((root, server)) = common_server(disk, &config.disks)? else { return check_some_disk(config) };
    let cluster = configured.or(read_id(disk, &config.data.join(CLUSTER_ID_FILE))?);
    // Fail before the server has an id, which would not match the disks after a correction.
    if let Some(other) = marked_id(disk, root, "cluster").filter(|marked| Some(*marked) != cluster) {
        return Err(StartError::named(format!(
            "disks: {} belongs to another cluster, {other}: correct cluster_id, or mount the right disk",
            root.display()
        )));
    }
    // The lock fails with a named error if another process uses the disk; its identity must not be taken then. An I/O
    // error is ignored here, because it takes only that disk out of service.
    if let Err(in_use @ StartError::Named { .. }) = lock_disk(disk, root) {
        return Err(in_use);
    }
    tracing::warn!(%server, "the data directory is new; continuing as the server that the disks belong to");
    write_id(disk, &config.data.join(SERVER_UUID_FILE), server)
}

/// Fails if all disks are out of reach. They may carry an id, so the server must not draw another.
fn check_some_disk(config: &Config) -> Result<(), StartError> {
    let mounts = Mounts::read();
    let is_closed = |root: &Path| access(root, Access::WRITE_OK) == Err(Errno::ACCESS);
    if config.disks.iter().all(|root| mounts.missing(root, None).is_some() || is_closed(root)) {
        let why = "none is mounted and belongs to this user: mount them, and check the owner of the mounted file systems";
        return Err(StartError::io("disks")(io::Error::other(why)));
    }
    Ok(())
}

/// Fills in the stored name and cluster id, and fails if a start would refuse the cluster id. Changes no file.
pub(crate) fn preview(disk: &dyn Disk, config: &mut Config) -> Result<(), StartError> {
    // Another user's directory may be closed to the one who checks.
    if disk.list(&config.data).is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied) {
        return Ok(());
    }
    super::clones::check(disk, &config.data)?;
    let server = read_id(disk, &config.data.join(SERVER_UUID_FILE))?;
    let known = read_id(disk, &config.data.join(CLUSTER_ID_FILE))?;
    let configured = ClusterId::parse(&config.cluster_id);
    // A start would move an unused server to the configured cluster, so its stored cluster id does not count.
    let is_correction =
        configured.zip(server).is_some_and(|(to, server)| is_unused(disk, config, to, server));
    let known = if is_correction { None } else { known };
    let cluster = super::choose_cluster(&config.data, known, configured)?;
    config.cluster_id = cluster.to_string();
    if server.is_some() { fill_name(disk, config) } else { Ok(()) }
}

fn fill_name(disk: &dyn Disk, config: &mut Config) -> Result<(), StartError> {
    if config.name.is_empty() {
        let path = config.data.join(NAME_FILE);
        config.name = match disk.read_whole(&path) {
            Ok(name) => String::from_utf8_lossy(&name).trim().to_owned(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => EARLIER_NAME.to_owned(),
            Err(error) => return Err(path_error(&path, &error)),
        };
    }
    Ok(())
}

fn owner(cluster: ClusterId, server: ServerUuid) -> String {
    format!("cluster {cluster}\nserver {server}\n")
}

/// Returns a disk's *mark*, the text of its identity file, if it names this cluster and server.
fn mark_of(disk: &dyn Disk, root: &Path, cluster: ClusterId, server: ServerUuid) -> Option<String> {
    let mark = String::from_utf8(disk.read_whole(&root.join(IDENTITY_FILE)).ok()?).ok()?;
    mark.contains(&owner(cluster, server)).then_some(mark)
}

/// Whether no master has accepted this server, and no disk holds copies of a cluster other than `to`.
fn is_unused(disk: &dyn Disk, config: &Config, to: ClusterId, server: ServerUuid) -> bool {
    // The epoch file exists once a master has accepted the server.
    let epoch = disk.read_whole(&config.data.join(EPOCH_FILE));
    let is_free = |root: &Path| mark_of(disk, root, to, server).is_some() || has_no_copies(disk, root);
    epoch.is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
        && config.disks.iter().all(|root| is_free(root))
}

/// Whether no directory directly below the root has a file of a copy. A disk that cannot be listed may have some.
fn has_no_copies(disk: &dyn Disk, root: &Path) -> bool {
    let all_entries = |directory: &Path, holds: &dyn Fn(&Path) -> bool| match disk.list(directory) {
        Ok(entries) => entries.iter().all(|entry| holds(entry)),
        Err(error) => matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory),
    };
    let is_other_file =
        |file: &Path| file.extension().is_none_or(|extension| extension != "data" && extension != "meta");
    all_entries(root, &|entry| entry.ends_with("lost+found") || all_entries(entry, &is_other_file))
}

/// Moves the server and its empty disks to another cluster. The server's own file changes last, so that an interrupted
/// attempt is repeated.
fn rebind(
    disk: &dyn Disk,
    config: &Config,
    from: ClusterId,
    to: ClusterId,
    server: ServerUuid,
) -> Result<(), StartError> {
    tracing::warn!(%from, %to, "the directories were set up with another cluster_id, but never used; taking them over");
    for root in &config.disks {
        let Some(mark) = mark_of(disk, root, from, server) else { continue };
        let _locked = lock(disk, root)?;
        let mark = mark.replace(&owner(from, server), &owner(to, server));
        disk.write_whole(&root.join(IDENTITY_FILE), mark.as_bytes())
            .map_err(|error| path_error(root, &error))?;
    }
    write_id(disk, &config.data.join(CLUSTER_ID_FILE), to)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use mooseng_env::{FsDisk, SystemEntropy};

    use super::*;

    /// Opens the directories as a start does, and returns the server's name.
    fn start(dir: &Path, cluster: u8) -> Result<String, StartError> {
        let cluster_id = ClusterId::from_bytes([cluster; 16]).to_string();
        let mut config =
            Config { data: dir.join("data"), disks: vec![dir.join("disk")], cluster_id, ..Config::default() };
        let previewed = preview(&FsDisk, &mut config.clone());
        let opened = open(&FsDisk, &SystemEntropy, &mut config);
        assert_eq!(previewed.is_ok(), opened.is_ok());
        opened?.claim_disk(&FsDisk, &SystemEntropy, &config.disks[0])?;
        Ok(config.name)
    }

    #[test]
    fn default_name_is_unique_and_permanent() {
        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let name = start(dirs[0].path(), 1).unwrap();
        assert!(name.starts_with(&format!("{}-", host::name())), "{name}");
        assert_ne!(start(dirs[1].path(), 1).unwrap(), name);
        assert_eq!(start(dirs[0].path(), 1).unwrap(), name);
        fs::remove_file(dirs[0].path().join("data").join(NAME_FILE)).unwrap();
        assert_eq!(start(dirs[0].path(), 1).unwrap(), "chunkserver-1", "as an earlier release left it");
    }

    #[test]
    fn cluster_id_can_be_corrected_until_the_server_is_used() {
        for evidence in ["data/masters-epoch", "disk/3f/000000000000123f.data"] {
            let dir = tempfile::tempdir().unwrap();
            let name = start(dir.path(), 1).unwrap();
            assert_eq!(start(dir.path(), 2).unwrap(), name);
            fs::create_dir(dir.path().join("disk/3f")).unwrap();
            fs::write(dir.path().join(evidence), "1\n").unwrap();
            assert!(start(dir.path(), 3).unwrap_err().to_string().contains("belongs to cluster 0202"));
            start(dir.path(), 2).unwrap();
        }
    }
}
