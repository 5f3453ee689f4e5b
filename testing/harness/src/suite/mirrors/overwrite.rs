//! Overwrites that `fdatasync` made durable without a commit reach a mount with cached pages, and the mirror.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use rustix::process::Signal;

use super::{EVERY_SECOND, Load, expect_mirrored};
use crate::random::Random;
use crate::regions::{AWAY, HOME, Mirrored, Proxied};
use crate::suite::prometheus;
use crate::suite::testbed::{LIMIT, eventually, write_synced};
use crate::wait;

const NAME: &str = "database";
const PAGE: usize = 4096;
const PAGES: usize = 256;
/// The distance between the pages of one transaction. It has no divisor in common with `PAGES`.
const STRIDE: usize = 37;

/// A file on the writing mount, and what it must contain.
struct Database {
    file: File,
    content: Vec<u8>,
    random: Random,
    page: usize,
    /// The address of the mount's metrics.
    metrics: String,
}

impl Database {
    /// Returns how many commits the mount has completed, and how many writes and syncs.
    fn requests(&self) -> Result<[u64; 2]> {
        let (_, text) = prometheus::get(&self.metrics, "/metrics")?;
        let count = |names: &[&str]| {
            let lines = text.lines().filter(|line| line.starts_with("mooseng_rpc_duration_seconds_count"));
            let named =
                lines.filter(|line| names.iter().any(|name| line.contains(&format!("request=\"{name}\""))));
            named
                .map(|line| Ok(line.rsplit(' ').next().context("no value")?.parse::<u64>()?))
                .sum::<Result<u64>>()
        };
        Ok([count(&["CommitWrite"])?, count(&["WriteChunk", "WriteExtents", "SyncChunk"])?])
    }

    /// Overwrites three pages at a time, until an `fdatasync` takes one request to the chunkservers and no commit.
    fn overwrite(&mut self) -> Result<()> {
        wait::until(LIMIT, "an fdatasync in one round trip", || {
            let [commits, writes] = self.requests()?;
            for _ in 0..3 {
                self.page = (self.page + STRIDE) % PAGES;
                let (at, bytes) = (self.page * PAGE, self.random.bytes(PAGE));
                self.file.write_all_at(&bytes, at as u64)?;
                self.content[at..at + PAGE].copy_from_slice(&bytes);
            }
            self.file.sync_data()?;
            Ok(commits > 0 && self.requests()? == [commits, writes + 1])
        })
    }

    fn expect_in(&self, file: &File, what: &str) -> Result<()> {
        let mut found = vec![0; self.content.len()];
        file.read_exact_at(&mut found, 0)?;
        ensure!(found == self.content, "{what} lacks data that fdatasync has confirmed");
        Ok(())
    }

    fn expect_at(&self, directory: &Path) -> Result<()> {
        self.expect_in(&File::open(directory.join(NAME))?, &directory.to_string_lossy())
    }
}

pub(super) fn run(regions: &Proxied, load: Load) -> Result<()> {
    let cell = Mirrored::create(regions, "overwrite")?;
    let (home, mut random) = (cell.directory(HOME), Random::seeded(load.seed));
    let content = random.bytes(PAGE * PAGES);
    write_synced(&home.join(NAME), &content)?;
    let metrics = regions.spare_address();
    let mut writer = regions.mount(HOME, "overwriter", &format!("metrics_listen = {metrics:?}"))?;
    let top = writer.point().join("overwrite");
    let file = File::options().read(true).write(true).open(top.join(NAME))?;
    let mut database = Database { file, content, random, page: 0, metrics };
    synchronous_writes(&top, &home)?;

    // Each check also fills the reader's page cache for the next.
    let reader = File::open(home.join(NAME))?;
    database.expect_in(&reader, "the first read")?;
    database.overwrite()?;
    database.expect_in(&reader, "an open file of another mount")?;
    drop(reader);
    database.overwrite()?;
    database.expect_at(&home)?;
    eventually("both mounts to show the same time", || {
        let times = (database.file.metadata()?.modified()?, home.join(NAME).metadata()?.modified()?);
        ensure!(times.0 == times.1, "{times:?}");
        Ok(())
    })?;

    cell.add_mirror(regions, &EVERY_SECOND)?;
    database.expect_at(&cell.directory(AWAY))?;
    database.overwrite()?;
    cell.sync_remote(regions, HOME)?;
    database.expect_at(&cell.directory(AWAY))?;
    database.expect_at(&home)?;

    database.overwrite()?;
    writer.signal(Signal::KILL);
    writer.wait()?;
    database.expect_at(&home)?;
    // Cuts wait until the writer's session has lapsed.
    eventually("a round after the writer's death", || cell.sync_remote(regions, HOME))?;
    database.expect_at(&cell.directory(AWAY))?;
    expect_mirrored(regions, &cell, HOME, AWAY)
}

/// Requires that synchronous writes are committed when they return, also those that bypass the page cache.
fn synchronous_writes(writer: &Path, reader: &Path) -> Result<()> {
    for (name, flags) in
        [("dsync", libc::O_DSYNC), ("sync", libc::O_SYNC), ("append", libc::O_DSYNC | libc::O_APPEND)]
    {
        let file =
            File::options().write(true).create_new(true).custom_flags(flags).open(writer.join(name))?;
        file.write_all_at(&[7; 2 * PAGE], 0)?;
        ensure!(
            fs::read(reader.join(name))? == [7; 2 * PAGE],
            "the write to {name} has returned before its sync"
        );
    }
    Ok(())
}
