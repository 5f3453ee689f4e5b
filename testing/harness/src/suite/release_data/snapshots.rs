//! Checks the open tail, the snapshots, the quotas, the S3 objects and the backup in the fixture that has them.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};

use super::{expect_lines, expect_listing};
use crate::cluster::Cluster;
use crate::fixture::snapshots::{
    BACKUP, BUCKET, BUCKET_LISTING, CLONE, LIMITED, LIMITED_UID, LOG, LOG_CONTENT, QUOTA_FILE_BYTES, S3_KEY,
    SNAPSHOT_LISTING, TREE, overwrite, snapshot_listing,
};
use crate::s3::{self, S3};
use crate::suite::testbed::{expect_errno, write_synced};
use crate::{fixture, release, shell};

/// `directory` holds the unpacked fixture.
pub(super) fn check(cluster: &mut Cluster, directory: &Path, listing: &str) -> Result<()> {
    check_and_upgrade(cluster, directory, release::WITH_SNAPSHOTS, listing)?;
    check_backup(cluster, directory)
}

/// Checks everything but the backup, and raises the format version.
pub(super) fn check_and_upgrade(
    cluster: &mut Cluster,
    directory: &Path,
    commit: &str,
    listing: &str,
) -> Result<()> {
    let mount = cluster.mount_point().to_owned();
    ensure!(
        fs::read(mount.join(LOG))? == fs::read(directory.join(LOG_CONTENT))?,
        "the log lacks synced appends"
    );
    fs::remove_file(mount.join(LOG))?;
    let snapshots = fs::read_to_string(directory.join(SNAPSHOT_LISTING))?;
    expect_lines(&snapshot_listing(&mount)?, &snapshots)?;
    super::check(cluster, &mount, commit, listing)?;
    check_objects(cluster, directory)?;
    check_quotas(cluster)?;

    let clone = fixture::listing(&mount.join(CLONE))?;
    overwrite(&mount.join(TREE), 200)?;
    cluster.remount()?;
    expect_lines(&snapshot_listing(&mount)?, &snapshots).context("after a write to shared data")?;
    expect_listing(&mount.join(CLONE), &clone)
}

/// Takes the masters back to the release's backup.
pub(super) fn check_backup(cluster: &mut Cluster, directory: &Path) -> Result<()> {
    let mount = cluster.mount_point().to_owned();
    let snapshots = fs::read_to_string(directory.join(SNAPSHOT_LISTING))?;
    let clone = fixture::listing(&mount.join(CLONE))?;
    restore(cluster, &directory.join(BACKUP))?;
    ensure!(!mount.join("logged").try_exists()?, "the restored cluster has later files");
    expect_lines(&snapshot_listing(&mount)?, &snapshots).context("after the restore")?;
    expect_listing(&mount.join(CLONE), &clone)
}

/// The masters run no jobs before the upgrade, so the commands make the calls through the mount.
pub(super) fn clone_and_restore(cluster: &Cluster, directory: &Path) -> Result<()> {
    let [tree, clone] = ["jobs", "jobs-clone"].map(|name| directory.join(name));
    let mooseng =
        |words: &[&str], rest: &[&str]| shell::stdout(cluster.mooseng(words).arg(&clone).args(rest));
    fs::create_dir(&tree)?;
    fs::write(tree.join("file"), fixture::pattern(70_000, 4))?;
    mooseng(&["clone", &tree.to_string_lossy()], &[])?;
    mooseng(&["snapshot", "create"], &["s"])?;
    fs::write(clone.join("file"), "damage")?;
    mooseng(&["snapshot", "restore"], &["s", "--yes"])?;
    ensure!(fs::read(clone.join("file"))? == fixture::pattern(70_000, 4), "the restored clone differs");
    Ok(())
}

/// The release's key is valid, and its objects have their ETags.
fn check_objects(cluster: &Cluster, directory: &Path) -> Result<()> {
    let s3 = S3::with_key(cluster, &fs::read_to_string(directory.join(S3_KEY))?)?;
    let expected = fs::read_to_string(directory.join(BUCKET_LISTING))?;
    let found = String::from_utf8(s3.get(&format!("/{BUCKET}?list-type=2"))?)?;
    for name in ["Key", "ETag", "Size", "LastModified"] {
        let values: Vec<_> = s3::elements(&expected, name).collect();
        ensure!(!values.is_empty() && s3::elements(&found, name).eq(values), "{expected} became {found}");
    }
    for key in s3::elements(&expected, "Key") {
        let content = fs::read(cluster.mount_point().join(BUCKET).join(key))?;
        ensure!(s3.get(&format!("/{BUCKET}/{key}"))? == content, "the object {key} differs from its file");
    }
    Ok(())
}

fn check_quotas(cluster: &Cluster) -> Result<()> {
    let quotas = cluster.admin(&["quota", "list"])?;
    ensure!(quotas.contains(LIMITED_UID), "the user's quota is missing:\n{quotas}");
    let (limited, content) = (cluster.mount_point().join(LIMITED), fixture::pattern(QUOTA_FILE_BYTES, 1));
    write_synced(&limited.join("second"), &content)?;
    expect_errno("a write beyond the quota", fs::write(limited.join("third"), content), libc::EDQUOT)
}

fn restore(cluster: &mut Cluster, backup: &Path) -> Result<()> {
    ["master-1", "master-2", "master-3"].iter().try_for_each(|master| cluster.kill(master))?;
    let mut restore = cluster.mooseng(&["backup", "restore", "--replace", "--config"]);
    shell::stdout(restore.arg(cluster.config("master-1")).arg(backup))?;
    cluster.restart("master-1")?;
    cluster.admin(&["fsck"])?;
    cluster.remount()
}
