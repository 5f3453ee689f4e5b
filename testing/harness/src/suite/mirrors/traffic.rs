//! What crosses the link between regions, and how fast.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::{EVERY_SECOND, Load, expect_mirrored};
use crate::random::Random;
use crate::regions::{AWAY, HOME, Mirrored, Proxied};
use crate::suite::testbed::write_synced;

const FILE_BYTES: usize = 1 << 20;
const BLOCK_BYTES: usize = 64 << 10;
/// The digests of a file.
const DIGEST_BYTES: usize = FILE_BYTES / BLOCK_BYTES * 32;
/// Far less than a file.
const MARKER_BYTES: usize = 100_000;

/// Data is fetched once for all its copies, changes of names fetch none, and an edit fetches its block.
pub(super) fn renames(regions: &Proxied, load: Load) -> Result<()> {
    let cell = Mirrored::create(regions, "renames")?;
    let (top, mut random) = (cell.directory(HOME), Random::seeded(load.seed));
    fs::create_dir(top.join("directory"))?;
    for name in ["file", "directory/file"] {
        write_synced(&top.join(name), &random.bytes(FILE_BYTES))?;
    }
    cell.add_mirror(regions, &EVERY_SECOND)?;
    let files = 2 * (FILE_BYTES + DIGEST_BYTES);
    expect_fetched(regions, &cell, files)?;

    fs::rename(top.join("directory"), top.join("moved"))?;
    fs::rename(top.join("file"), top.join("moved/renamed"))?;
    fs::hard_link(top.join("moved/file"), top.join("link"))?;
    expect_mirrored(regions, &cell, HOME, AWAY)?;
    // The status lags. It includes the renames once it includes this file.
    write_synced(&top.join("marker"), &random.bytes(MARKER_BYTES))?;
    expect_fetched(regions, &cell, files + MARKER_BYTES)?;

    let file = fs::File::options().write(true).open(top.join("link"))?;
    file.write_all_at(b"an edit", 500_000)?;
    file.sync_all()?;
    drop(file);
    expect_mirrored(regions, &cell, HOME, AWAY)?;
    let edited = (files + MARKER_BYTES + BLOCK_BYTES) as u64;
    let status = cell.wait_for(regions, AWAY, "the counters", |it| it.fetched_bytes >= edited)?;
    ensure!(status.fetched_bytes < edited + BLOCK_BYTES as u64, "one block was edited, but: {status:?}");
    Ok(())
}

/// Requires that the mirror is current, and has fetched exactly this much in its lifetime.
fn expect_fetched(regions: &Proxied, cell: &Mirrored, bytes: usize) -> Result<()> {
    expect_mirrored(regions, cell, HOME, AWAY)?;
    let status = cell.wait_for(regions, AWAY, "the counters", |it| it.fetched_bytes >= bytes as u64)?;
    ensure!(status.fetched_bytes == bytes as u64, "{bytes} bytes were written, but: {status:?}");
    Ok(())
}

/// Both a large file and small files obey the limit.
pub(super) fn bandwidth(regions: &Proxied, load: Load) -> Result<()> {
    /// The time for 2 MiB at the limit, less a second for the initial burst.
    const LEAST: Duration = Duration::from_secs(3);
    let cell = Mirrored::create(regions, "bandwidth")?;
    let mut random = Random::seeded(load.seed);
    cell.add_mirror(regions, &[&EVERY_SECOND[..], &["--bandwidth", "512KiB"]].concat())?;
    for count in [1, 16] {
        let started = Instant::now();
        for number in 0..count {
            let file = cell.directory(HOME).join(format!("{number}-of-{count}"));
            write_synced(&file, &random.bytes((2 << 20) / count))?;
        }
        cell.sync_remote(regions, HOME)?;
        let took = started.elapsed();
        ensure!(took >= LEAST, "2 MiB in {count} files arrived after {took:?}, at a limit of 512 KiB/s");
    }
    expect_mirrored(regions, &cell, HOME, AWAY)
}
