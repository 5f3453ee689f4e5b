//! Signals and shutdown: waiting calls can be interrupted and block no other files, and a mount saves its data when it is
//! synced, unmounted or stopped. Also which changes clear set-user-ID and set-group-ID.

mod commands;
mod interrupts;
mod privileges;
mod stop;

use std::fs::File;
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rustix::process::Signal;

use super::syscall::{Mapping, spawn_with_own_descriptors};
use super::{Context, Outcome};
use crate::cluster::Cluster;
use crate::random::Random;
use crate::shell;

/// A step that takes this long hangs.
const HANG: Duration = Duration::from_secs(90);

pub(super) fn run(context: &Context) -> Result<Outcome> {
    let mut cluster = context.cluster()?;
    let checked = privileges::match_a_local_file_system(&cluster, &context.scratch)
        .and_then(|()| commands::run(&cluster))
        .and_then(|()| stop::run(&cluster))
        .and_then(|()| interrupts::run(&cluster));
    checked.with_context(|| cluster.log_tails())?;
    cluster.stop()?;
    Ok(Outcome::Passed)
}

/// Daemons that are stopped with `SIGSTOP` until this is dropped.
struct Outage(Vec<u32>);

impl Outage {
    /// Stops the daemons whose names begin with `prefix`.
    fn begin(cluster: &Cluster, prefix: &str) -> Self {
        let pids = cluster.pids().into_iter().filter(|(name, _)| name.starts_with(prefix));
        Self(pids.map(|(_, pid)| pid).inspect(|pid| shell::signal(*pid, Signal::STOP)).collect())
    }
}

impl Drop for Outage {
    fn drop(&mut self) {
        self.0.iter().for_each(|pid| shell::signal(*pid, Signal::CONT));
    }
}

/// Unsynced data of each kind in one directory: closed files, an open file and a dirty mapping.
///
/// A thread with its own descriptor table holds the files, because starting a program would close, and so flush, them.
struct Unsynced {
    release: Option<SyncSender<()>>,
    holder: Option<JoinHandle<std::io::Result<()>>>,
}

impl Unsynced {
    const FILES: [(&str, usize); 4] =
        [("small", 2000), ("large", 100 << 10), ("open", 300_001), ("mapped", 4 << 20)];

    fn content(length: usize) -> Vec<u8> {
        Random::seeded(length as u64).bytes(length)
    }

    /// Makes the directory, and returns when the writes have returned.
    fn write(directory: &Path) -> Result<Self> {
        let ((written, has_written), (release, released)) = (sync_channel(1), sync_channel(1));
        let directory = directory.to_owned();
        let holder = spawn_with_own_descriptors(move || {
            let held = Self::open_and_write(&directory);
            written.send(held.as_ref().map(drop).map_err(ToString::to_string)).ok();
            released.recv().ok();
        });
        let unsynced = Self { release: Some(release), holder: Some(holder) };
        has_written.recv()?.map_err(anyhow::Error::msg)?;
        Ok(unsynced)
    }

    fn open_and_write(directory: &Path) -> std::io::Result<(File, File, Mapping)> {
        std::fs::create_dir(directory)?;
        let [small, large, open, mapped] =
            Self::FILES.map(|(name, length)| (directory.join(name), Self::content(length)));
        let mapped_file = File::options().read(true).write(true).create_new(true).open(&mapped.0)?;
        mapped_file.write_all_at(&[0], mapped.1.len() as u64 - 1)?;
        let mut mapping = Mapping::shared(&mapped_file, 0, mapped.1.len())?;
        mapping.store(0, &mapped.1);
        let mut open_file = File::create(&open.0)?;
        open_file.write_all(&open.1)?;
        std::fs::write(large.0, large.1)?;
        std::fs::write(small.0, small.1)?;
        Ok((open_file, mapped_file, mapping))
    }

    /// Checks all files through the cluster's own mount.
    fn verify(cluster: &Cluster, directory: &str) -> Result<()> {
        for (name, length) in Self::FILES {
            let path = cluster.mount_point().join(directory).join(name);
            let read = std::fs::read(&path).with_context(|| format!("read {}", path.display()))?;
            ensure!(
                read == Self::content(length),
                "{directory}/{name}: wrong content, {} of {length} bytes",
                read.len()
            );
        }
        Ok(())
    }
}

impl Drop for Unsynced {
    fn drop(&mut self) {
        drop(self.release.take());
        self.holder.take().map(JoinHandle::join);
    }
}
