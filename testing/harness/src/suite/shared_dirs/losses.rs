//! The mounts of a member that cannot supply a file read it from another member, and never get that member's later writes.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;

use anyhow::{Context as _, Result, ensure};

use super::{CHUNKED_BYTES, EAST, Load, NORTH, WEST, create};
use crate::random::Random;
use crate::regions::{Proxied, daemons};
use crate::suite::testbed::write_synced;

/// Longer than what a mount reads ahead or keeps of one read.
const LARGE_BYTES: usize = 6 << 20;
const PIECE_BYTES: usize = 4096;

/// This step leaves west without a disk, so it is the last of its cluster.
pub(super) fn run(regions: &mut Proxied, load: Load) -> Result<()> {
    let (shared, mut random) = (create(regions, "losses")?, Random::seeded(load.seed));
    let files = [("packed", CHUNKED_BYTES), ("large", LARGE_BYTES), ("edited", LARGE_BYTES)]
        .map(|(name, length)| (name, random.bytes(length)));
    files.iter().try_for_each(|(name, bytes)| write_synced(&shared.directory(EAST).join(name), bytes))?;
    shared.sync_remote(regions, EAST)?;
    daemons(WEST)[1..3].iter().try_for_each(|server| lose_disk(regions, server))?;

    let [unchanged @ .., (edited, old)] = &files;
    for (name, bytes) in unchanged {
        let read =
            fs::read(shared.directory(WEST).join(name)).with_context(|| format!("read {name} in {WEST}"))?;
        ensure!(read == *bytes, "{name} has wrong bytes");
    }

    let mount = regions.mount(WEST, "reader", "read_ahead_bytes = 0")?;
    let reader = File::options()
        .read(true)
        .custom_flags(libc::O_DIRECT)
        .open(mount.point().join("losses").join(edited))?;
    expect_piece(&reader, old, 0)??;
    let last = LARGE_BYTES - PIECE_BYTES;
    [EAST, NORTH].iter().try_for_each(|region| overwrite(&shared.directory(region).join(edited), last))?;
    // The old version may be gone by now.
    if let Err(error) = expect_piece(&reader, old, last)? {
        ensure!(error.raw_os_error() == Some(libc::EIO), "the read of a lost version: {error}");
    }
    drop(reader);
    mount.stop()
}

/// Restarts a server whose disk is empty, and therefore counts as failed.
fn lose_disk(regions: &mut Proxied, server: &str) -> Result<()> {
    regions.cluster.kill(server)?;
    regions.cluster.empty_disk(server)?;
    regions.start_daemon(server)
}

fn overwrite(path: &Path, offset: usize) -> Result<()> {
    let file = File::options().write(true).open(path)?;
    file.write_all_at(&[1; PIECE_BYTES], offset as u64)?;
    Ok(file.sync_all()?)
}

/// Fails on wrong bytes, and otherwise returns the outcome of the read.
fn expect_piece(file: &File, content: &[u8], offset: usize) -> Result<std::io::Result<()>> {
    let mut piece = [0; PIECE_BYTES];
    let read = file.read_exact_at(&mut piece, offset as u64);
    ensure!(read.is_err() || piece == content[offset..][..PIECE_BYTES], "wrong bytes at {offset}");
    Ok(read)
}
