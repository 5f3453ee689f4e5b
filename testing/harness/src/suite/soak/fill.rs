//! Fills the bounded caches and tables of the mount and the masters, which also remember deleted files.

use std::fs::{self, File};

use anyhow::Result;

use crate::cluster::Cluster;
use crate::wait;

/// Together they have more files than the largest table has entries: the mount's cache, with 262,144.
const DIRECTORIES: u32 = 4000;
const FILES: u32 = 100;
/// The directories that exist at a time.
const BATCH: u32 = 10;

/// Creates and deletes many small files.
pub(super) fn run(cluster: &Cluster) -> Result<()> {
    let top = cluster.mount_point().join("fill");
    for _ in 0..DIRECTORIES / BATCH {
        wait::check_interrupt()?;
        for directory in (0..BATCH).map(|number| top.join(number.to_string())) {
            fs::create_dir_all(&directory)?;
            (0..FILES).try_for_each(|number| fs::write(directory.join(number.to_string()), "content"))?;
        }
        File::open(&top)?.sync_all()?;
        fs::remove_dir_all(&top)?;
    }
    Ok(())
}
