//! One round of the workload. It leaves nothing behind.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use anyhow::Result;

use crate::cluster::Cluster;
use crate::random::Random;
use crate::{shell, tree};

const FILES: usize = 60;
/// Long enough to be encoded as it is written.
const CODED_BYTES: usize = 3 << 20;
const CLASS: &str = "coded";
const RECORD_BYTES: usize = 4096;
const RECORDS: u64 = 8;

/// Creates what all rounds need.
pub(super) fn prepare(cluster: &Cluster) -> Result<()> {
    shell::stdout(&mut cluster.mooseng(&["class", "create", CLASS, "--keep", "@2+1"])).map(drop)
}

/// Makes files, reads, renames and deletes them. Meanwhile a snapshot and a clone share their data.
pub(super) fn run(cluster: &Cluster, round: u32) -> Result<()> {
    let mount = cluster.mount_point();
    let (top, renamed) = (mount.join(format!("round-{round}")), mount.join("renamed"));
    let mooseng =
        |words: &[&str], paths: &[&Path]| shell::stdout(cluster.mooseng(words).args(paths)).map(drop);
    let (mut random, name) = (Random::seeded(round.into()), Path::new("before"));
    fs::create_dir_all(top.join("coded"))?;
    mooseng(&["file", "class", "--set", CLASS], &[&top.join("coded")])?;
    tree::generate(&top, FILES, round.into())?;
    fs::write(top.join("coded/file"), random.bytes(CODED_BYTES))?;
    write_records(&top.join("log"), &mut random)?;
    let made = tree::digest(&top)?;

    mooseng(&["snapshot", "create"], &[&top, name])?;
    ["log", "coded/file"].iter().try_for_each(|file| write_records(&top.join(file), &mut random))?;
    mooseng(&["clone"], &[&top.join(".snapshots").join(name), &mount.join("clone")])?;
    mooseng(&["snapshot", "remove"], &[&top, name])?;
    fs::rename(mount.join("clone"), &renamed)?;
    tree::expect_equal("cloned files", &made, &tree::digest(&renamed)?)?;

    [top, renamed].iter().try_for_each(fs::remove_dir_all)?;
    mooseng(&["trash", "purge", "--all"], &[])
}

/// Writes and syncs the first records of a file, under a lock.
fn write_records(path: &Path, random: &mut Random) -> Result<()> {
    let file = File::options().write(true).create(true).truncate(false).open(path)?;
    file.lock()?;
    for record in 0..RECORDS {
        file.write_all_at(&random.bytes(RECORD_BYTES), record * RECORD_BYTES as u64)?;
        file.sync_data()?;
    }
    Ok(())
}
