//! A program reads a data set again, after another has opened many files on its mount.

use std::fs::{self, File};
use std::path::Path;

use anyhow::{Result, ensure};

use crate::cluster::Cluster;

const FILES: usize = 100;
static CONTENT: [u8; 20_000] = [7; 20_000];

/// The second pass comes from the page cache.
pub(super) fn second_pass(cluster: &Cluster, writer: &Path, other_files: u32) -> Result<()> {
    let directory = writer.join("epochs");
    fs::create_dir(&directory)?;
    for number in 0..FILES {
        fs::write(directory.join(number.to_string()), CONTENT)?;
    }
    for number in 0..other_files {
        File::create(directory.join(format!("other-{number}")))?;
    }
    let directory = cluster.mount_point().join("epochs");
    let first = read_all(cluster, &directory)?;
    for number in 0..other_files {
        File::open(directory.join(format!("other-{number}")))?;
    }
    let second = read_all(cluster, &directory)?;
    ensure!(first > 0 && second <= first / 20, "the passes have fetched {first} and {second} bytes");
    Ok(fs::remove_dir_all(writer.join("epochs"))?)
}

/// Returns the bytes that the cluster's own mount has fetched for this.
fn read_all(cluster: &Cluster, directory: &Path) -> Result<u64> {
    let fetched = || cluster.scrape("mount")?.sum("mooseng_mount_read_bytes_total");
    let before = fetched()?;
    for number in 0..FILES {
        ensure!(fs::read(directory.join(number.to_string()))? == CONTENT, "file {number} is wrong");
    }
    Ok(fetched()? - before)
}
