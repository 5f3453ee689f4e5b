//! Checks the unfinished clone, the stack of patches, the S3 tags and the CSI volume in the fixture that has them.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, ensure};

use super::{LIMIT, snapshots};
use crate::cluster::Cluster;
use crate::csi::Controller;
use crate::fixture::snapshots::{BUCKET, S3_KEY};
use crate::fixture::stacks::{
    JOB, JOB_DIRECTORIES, JOB_FILES, KUBERNETES, PATCHES, STACKED, STACKED_FILE, TAGGED, VOLUME_BYTES,
    VOLUME_IDS, VOLUME_NAME, VOLUME_SNAPSHOT_NAME, add_patch, job_content, stacked_content, volume_file,
    volume_snapshot_content,
};
use crate::s3::{self, S3};
use crate::suite::testbed::expect_errno;
use crate::{fixture, release, wait};

/// `directory` holds the unpacked fixture.
pub(super) fn check(cluster: &mut Cluster, directory: &Path, listing: &str) -> Result<()> {
    check_job(cluster).context("the unfinished clone")?;
    expect_stack(cluster, PATCHES)?;
    snapshots::check_and_upgrade(cluster, directory, release::WITH_STACKS, listing)?;
    check_tags(cluster, directory)?;
    check_volume(cluster, directory).context("the CSI volume")?;

    add_patch(cluster, PATCHES + 1)?;
    cluster.remount()?;
    expect_stack(cluster, PATCHES + 1).context("after a merge")?;
    snapshots::check_backup(cluster, directory)?;
    expect_stack(cluster, PATCHES).context("after the restore")
}

/// The masters finish the clone without a command. Removes it and its source, which the listing lacks.
fn check_job(cluster: &Cluster) -> Result<()> {
    let job = cluster.mount_point().join(JOB);
    let clone = job.join("clone");
    wait::until(LIMIT, "the masters to finish the clone", || Ok(clone.try_exists()?))?;
    // The fixture was written with a clock that is years behind.
    let yesterday = SystemTime::now() - Duration::from_secs(86_400);
    ensure!(
        job.metadata()?.modified()? > yesterday,
        "the release has finished the clone: write the fixture again"
    );
    ensure!(fs::read_dir(&job)?.count() == 2, "the job has left its stage");
    ensure!(fs::read_dir(&clone)?.count() == usize::from(JOB_DIRECTORIES), "the clone has other directories");

    let linked = clone.join("0/0").metadata()?.ino();
    ensure!(linked != job.join("source/0/0").metadata()?.ino(), "the clone has a file of its source");
    for number in 0..JOB_DIRECTORIES {
        let directory = clone.join(number.to_string());
        ensure!(
            fs::read_dir(&directory)?.count() == usize::from(JOB_FILES) + 1,
            "{number} has other entries"
        );
        ensure!(directory.join("link").metadata()?.ino() == linked, "{number} has lost its hard link");
        for file in 0..JOB_FILES {
            let path = directory.join(file.to_string());
            let content = if path.metadata()?.len() == 0 { Vec::new() } else { fs::read(&path)? };
            ensure!(content == job_content(number, file), "{} has other content", path.display());
        }
    }
    // The removal is refused until the job's temporary snapshot has gone.
    cluster.admin_eventually(&["remove", "--yes", &format!(":/{JOB}")])
}

/// The file has this many patches, and each snapshot shows those before it.
fn expect_stack(cluster: &Cluster, patches: u8) -> Result<()> {
    let directory = cluster.mount_point().join(STACKED);
    ensure!(fs::read(directory.join(STACKED_FILE))? == stacked_content(patches), "the stacked file differs");
    for number in 0..patches {
        let content = fs::read(directory.join(format!(".snapshots/{number}/{STACKED_FILE}")))?;
        ensure!(content == stacked_content(number), "snapshot {number} of the stacked file differs");
    }
    Ok(())
}

fn check_tags(cluster: &Cluster, directory: &Path) -> Result<()> {
    let s3 = S3::with_key(cluster, &fs::read_to_string(directory.join(S3_KEY))?)?;
    for (path, value) in TAGGED {
        let tags = String::from_utf8(s3.get(&format!("/{BUCKET}{path}?tagging="))?)?;
        let is_same = s3::elements(&tags, "Key").eq(["owner"]) && s3::elements(&tags, "Value").eq([value]);
        ensure!(is_same, "{BUCKET}{path} has the tags {tags}");
    }
    Ok(())
}

/// A new controller knows the volume and its snapshot by their names and ids. The listing covers the volume's content.
fn check_volume(cluster: &Cluster, directory: &Path) -> Result<()> {
    let ids = fs::read_to_string(directory.join(VOLUME_IDS))?;
    let (volume, snapshot) = ids.split_once(' ').context("an id is missing")?;
    let too_much = fixture::pattern(2 * VOLUME_BYTES as usize, 0);
    let written = fs::write(volume_file(cluster, volume).with_file_name("large"), too_much);
    expect_errno("a write beyond the volume's size", written, libc::EDQUOT)?;

    let controller = Controller::start(cluster, KUBERNETES)?;
    let found = controller.create_volume(VOLUME_NAME, VOLUME_BYTES, None)?;
    ensure!(found == volume, "the volume {volume} has become {found}");
    let found = controller.create_snapshot(VOLUME_SNAPSHOT_NAME, volume)?;
    ensure!(found == snapshot, "the snapshot {snapshot} has become {found}");
    let restored = controller.create_volume("restored", VOLUME_BYTES, Some(snapshot))?;
    ensure!(fs::read(volume_file(cluster, &restored))? == volume_snapshot_content(), "the snapshot differs");

    controller.delete_volume(volume)?;
    controller.delete_snapshot(snapshot)?;
    let left = cluster.mount_point().join(KUBERNETES).join("volumes").join(volume);
    ensure!(!left.try_exists()?, "the deleted volume has left its directory");
    Ok(())
}
