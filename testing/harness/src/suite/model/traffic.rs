//! Batches of files that make the daemons use all their paths, and the interfaces' counters that show which they use.
//!
//! The model's own steps may leave a path idle, and `health` names only a path that a node has tried.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::PathBuf;

use anyhow::{Context as _, Result, anyhow, ensure};
use mooseng_types::INLINE_MAX;
use serde_json::Value;

use super::hosts::is_master;
use super::paths::{PATH_LIMIT, Paths};
use super::run::Run;
use super::state;
use crate::network::{Subnet, Traffic};
use crate::random::Random;
use crate::suite::testbed::write_synced;

/// The directory of the files, which is also their class.
const DIRECTORY: &str = "traffic";
const COPIES: usize = 2;
const TAIL_BYTES: usize = 20_000;

/// The files of a batch, which are written at once.
#[derive(Clone, Copy, Debug)]
pub(super) struct Load {
    pub(super) files: u8,
    pub(super) file_bytes: u64,
}

impl Load {
    /// Each file has a chunk of its own.
    pub(super) const CHUNKS: Self = Self { files: 8, file_bytes: 1 << 20 };
    /// A file is larger than the probes that the servers meanwhile send to each other.
    pub(super) const MEASURED: Self = Self { files: 6, file_bytes: 3 << 20 };
    /// A file is too large to be packed, and a batch has a chain that begins at each server.
    pub(super) const APPENDED: Self = Self { files: 24, file_bytes: 220_000 };
    /// The data goes into the masters' log.
    pub(super) const INLINE: Self = Self { files: 48, file_bytes: INLINE_MAX };

    pub(super) fn bytes(self) -> u64 {
        u64::from(self.files) * self.file_bytes
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Batch {
    number: u64,
    load: Load,
    /// The mount that writes it. The other one reads it.
    writer: usize,
}

impl Batch {
    fn name(self, file: u8) -> String {
        format!("{DIRECTORY}/{}-{file}", self.number)
    }

    /// Calls `work` for all files at once, with the path on a mount and the content.
    fn on_each_file(
        self,
        run: &Run<'_>,
        mount: usize,
        work: impl Fn(PathBuf, Vec<u8>) -> Result<()> + Sync,
    ) -> Result<()> {
        let common = Random::seeded(self.number).bytes(self.load.file_bytes as usize);
        let work = &work;
        std::thread::scope(|scope| {
            let mut threads = Vec::new();
            for file in 0..self.load.files {
                let path = run.access.mounts[mount].join(self.name(file));
                let mut content = common.clone();
                content.rotate_left(file.into());
                threads.push(scope.spawn(move || work(path, content)));
            }
            for thread in threads {
                thread.join().map_err(|_| anyhow!("a thread panicked"))??;
            }
            Ok(())
        })
    }
}

impl Run<'_> {
    pub(super) fn prepare_batches(&self) -> Result<()> {
        let directory = self.access.mounts[0].join(DIRECTORY);
        fs::create_dir(&directory)?;
        self.admin(&["class", "create", DIRECTORY, "--keep", &COPIES.to_string(), "--trash-retention", "0"])?;
        self.admin(&["file", "class", "--set", DIRECTORY, &directory.to_string_lossy()]).map(drop)
    }

    pub(super) fn write_batch(&self, batch: Batch) -> Result<()> {
        self.note(format_args!("write {batch:?}"));
        batch.on_each_file(self, batch.writer, |path, content| write_synced(&path, &content))
    }

    /// Writes all but the last [`TAIL_BYTES`] through the reader, so that the writer will need new leases.
    pub(super) fn begin_batch(&self, batch: Batch) -> Result<()> {
        self.note(format_args!("begin {batch:?}"));
        batch.on_each_file(self, 1 - batch.writer, |path, content| {
            write_synced(&path, &content[..content.len() - TAIL_BYTES])
        })
    }

    /// Appends what [`begin_batch`](Self::begin_batch) has left out.
    pub(super) fn finish_batch(&self, batch: Batch) -> Result<()> {
        self.note(format_args!("finish {batch:?}"));
        batch.on_each_file(self, batch.writer, |path, content| {
            let mut file = File::options().append(true).open(path)?;
            file.write_all(&content[content.len() - TAIL_BYTES..])?;
            Ok(file.sync_all()?)
        })
    }

    /// Compares the files through the other mount, and removes them.
    pub(super) fn consume_batch(&self, batch: Batch) -> Result<()> {
        self.note(format_args!("read {batch:?}"));
        let reader = 1 - batch.writer;
        batch.on_each_file(self, reader, |path, content| {
            let read = fs::read(&path).with_context(|| format!("read {}", path.display()))?;
            let wrong = state::difference(0, &content, &read);
            ensure!(wrong.is_none(), "wrong bytes: {} has {wrong:?}", path.display());
            Ok(fs::remove_file(path)?)
        })
    }

    /// Checks that the writer has not given up on a server.
    pub(super) fn check_copies(&self, batch: Batch) -> Result<()> {
        for file in 0..batch.load.files {
            let path = format!("/{}", batch.name(file));
            let info: Value = serde_json::from_str(&self.admin(&["file", "info", &path, "--json"])?)?;
            if info["chunks"][0]["copies"].as_array().map_or(0, Vec::len) < COPIES {
                self.finding(format_args!("lost copy: {info}"));
            }
        }
        Ok(())
    }
}

impl Paths<'_, '_> {
    pub(super) fn next_batch(&mut self, load: Load, writer: usize) -> Batch {
        self.batches += 1;
        Batch { number: self.batches, load, writer }
    }

    /// Each mount writes a batch, which the other reads.
    pub(super) fn exchange(&mut self, load: Load) -> Result<()> {
        for writer in 0..2 {
            let batch = self.next_batch(load, writer);
            self.stage.driver.perform(move |run| run.write_batch(batch))?;
            self.stage.driver.perform(move |run| run.consume_batch(batch))?;
        }
        Ok(())
    }

    /// Runs a job of the model, and returns what has meanwhile passed each of these links.
    pub(super) fn measure(
        &mut self,
        links: &[(&str, Subnet)],
        job: impl FnOnce(&mut Run<'_>) -> Result<()> + Send + 'static,
    ) -> Result<Vec<Traffic>> {
        let network = &self.hosts.network;
        let count = || -> Result<Vec<Traffic>> {
            links.iter().map(|(host, subnet)| network.host(host)?.traffic(*subnet)).collect()
        };
        let before = count()?;
        self.stage.driver.perform(job)?;
        Ok(count()?.into_iter().zip(before).map(|(after, before)| after.since(before)).collect())
    }

    /// Writes batches until each server has shown that it reaches the others through `wanted`.
    pub(super) fn expect_replication(&mut self, servers: &[String], wanted: Subnet) -> Result<()> {
        let other = if wanted == Subnet::Storage { Subnet::Public } else { Subnet::Storage };
        self.expect_traffic(servers, [wanted, other], |server, [on_wanted, on_other]| {
            if is_master(server) {
                // A follower receives the log, and the leader sends it.
                return on_wanted.sent + on_wanted.received >= Load::INLINE.bytes();
            }
            // A chunkserver may always be the last of its chains, and then only receives. Without readers, it sends
            // only to the next one of a chain.
            let carried = on_wanted.sent.max(on_wanted.received);
            carried >= Load::MEASURED.file_bytes && on_other.sent < Load::MEASURED.file_bytes
        })?;
        // A public link also receives from the writer, so only the copies show that the servers have passed the data on.
        let batch = self.next_batch(Load::CHUNKS, 0);
        self.stage.driver.perform(move |run| {
            run.write_batch(batch)?;
            run.check_copies(batch)?;
            run.consume_batch(batch)
        })
    }

    /// Writes batches until `is_right` has accepted the traffic of each server in these subnets. Notes a finding if that
    /// does not happen.
    pub(super) fn expect_traffic<const N: usize>(
        &mut self,
        servers: &[String],
        subnets: [Subnet; N],
        is_right: impl Fn(&str, &[Traffic; N]) -> bool,
    ) -> Result<()> {
        let mut pending: Vec<&str> = servers.iter().map(String::as_str).collect();
        let mut last = String::new();
        let is_seen = self.repeat_until(|paths| {
            let batches = [paths.next_batch(Load::MEASURED, 0), paths.next_batch(Load::INLINE, 0)];
            let links: Vec<(&str, Subnet)> =
                pending.iter().flat_map(|server| subnets.map(|subnet| (*server, subnet))).collect();
            let write = move |run: &mut Run<'_>| batches.iter().try_for_each(|batch| run.write_batch(*batch));
            let traffic = paths.measure(&links, write)?;
            paths
                .stage
                .driver
                .perform(move |run| batches.iter().try_for_each(|batch| run.consume_batch(*batch)))?;
            let mut rows: Vec<_> = pending.iter().copied().zip(traffic.as_chunks::<N>().0).collect();
            rows.retain(|(server, row)| !is_right(server, row));
            last = format!("{rows:?}");
            pending = rows.into_iter().map(|(server, _)| server).collect();
            Ok(pending.is_empty())
        })?;
        if !is_seen {
            let wanted = subnets[0];
            let text = format!("unused {wanted} link: after {PATH_LIMIT:?}, {subnets:?} have carried {last}");
            self.stage.driver.record.note_finding(&text);
        }
        Ok(())
    }
}
