//! Keeps the identities of a host's servers apart when a disk goes from one to another.

use std::path::Path;

use mooseng_env::{Disk, Entropy};

use super::owner::{self, common_server, marked_id};
use super::{CLUSTER_ID_FILE, SERVER_UUID_FILE, ServerUuid, lock_disk, read_id};
use crate::config::Config;
use crate::error::StartError;

fn stored_id(disk: &dyn Disk, data: &Path) -> Option<ServerUuid> {
    read_id(disk, &data.join(SERVER_UUID_FILE)).ok()?
}

/// Returns the id that a server without one would take from its disks. Disks of different servers give `None` here,
/// because the start of the server reports that error.
fn inherited_id(disk: &dyn Disk, config: &Config) -> Option<ServerUuid> {
    let (_, server) = common_server(disk, &config.disks).ok()??;
    Some(server)
}

/// Fails if a new server would take the identity of another server of its host from its disks.
pub(crate) fn check_distinct<'a>(
    disk: &dyn Disk,
    config: &Config,
    all: impl Iterator<Item = &'a Config>,
) -> Result<(), StartError> {
    if stored_id(disk, &config.data).is_some() {
        return Ok(());
    }
    let Some(inherited) = inherited_id(disk, config) else { return Ok(()) };
    for other in all.filter(|other| other.data != config.data) {
        if stored_id(disk, &other.data).or_else(|| inherited_id(disk, other)) == Some(inherited) {
            return Err(StartError::named(format!(
                "further_servers: {} belongs to the server of {}: list it there again, and move it with `mooseng disk \
                 retire DIR` and `mooseng disk add DIR --label LABEL`",
                config.disks[0].display(),
                other.disks[0].display()
            )));
        }
    }
    Ok(())
}

/// Returns a server's configuration with the cluster of the first server, if the file leaves that to the directories.
pub(crate) fn with_cluster(disk: &dyn Disk, config: &Config, first: &Config) -> Config {
    let mut config = config.clone();
    if config.cluster_id.is_empty()
        && let Ok(Some(cluster)) = read_id(disk, &first.data.join(CLUSTER_ID_FILE))
    {
        config.cluster_id = cluster.to_string();
    }
    config
}

/// Gives a used disk to the server that will start with the directory `data`, which may not exist yet.
pub(crate) fn hand_to(
    disk: &dyn Disk,
    entropy: &dyn Entropy,
    data: &Path,
    root: &Path,
) -> Result<(), StartError> {
    if marked_id(disk, root, "server").is_none() {
        return Ok(());
    }
    let _lock = lock_disk(disk, root)?;
    // A server that has no id yet takes it from its disks at its first start, so a random one serves.
    let server = stored_id(disk, data).unwrap_or_else(|| {
        let mut bytes = [0; 16];
        entropy.fill(&mut bytes);
        ServerUuid::from_bytes(bytes)
    });
    owner::adopt(disk, root, server)
}

#[cfg(test)]
mod tests {
    use mooseng_env::{FsDisk, SystemEntropy};
    use mooseng_types::ClusterId;

    use super::*;
    use crate::identity::first_start;

    #[test]
    fn used_disk_gives_a_new_server_an_identity_of_its_own() {
        let dir = tempfile::tempdir().unwrap();
        let config = |name: &str| Config {
            data: dir.path().join(format!("{name}-data")),
            disks: vec![dir.path().join(name)],
            cluster_id: ClusterId::from_bytes([1; 16]).to_string(),
            ..Config::default()
        };
        let mut first = config("hdd");
        let mut further = config("ssd");
        let identity = first_start::open(&FsDisk, &SystemEntropy, &mut first).unwrap();
        identity.claim_disk(&FsDisk, &SystemEntropy, &further.disks[0]).unwrap();

        let error = check_distinct(&FsDisk, &further, [&first, &further].into_iter()).unwrap_err();
        assert!(error.to_string().contains("mooseng disk add DIR --label"), "{error}");
        check_distinct(&FsDisk, &first, [&first, &further].into_iter()).unwrap();

        hand_to(&FsDisk, &SystemEntropy, &further.data, &further.disks[0]).unwrap();
        check_distinct(&FsDisk, &further, [&first, &further].into_iter()).unwrap();
        let own = first_start::open(&FsDisk, &SystemEntropy, &mut further).unwrap();
        assert_ne!(own.uuid, identity.uuid);
        own.claim_disk(&FsDisk, &SystemEntropy, &further.disks[0]).unwrap();
    }
}
