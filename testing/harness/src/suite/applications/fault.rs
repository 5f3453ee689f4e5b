//! The table of partial failures, and how each is injected.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Result, anyhow};
use rustix::process::Signal;

use super::LIMIT;
use super::site::{MASTER, SERVER, Site};
use crate::suite::loop_disk::{self, JournalFlush, LoopDisk};
use crate::{shell, wait};

/// A slow part alternates between these times of standing still and of running.
const SLOW: [Duration; 2] = [Duration::from_millis(500), Duration::from_millis(30)];
/// A damaged file has one wrong byte in each range of this size.
const DAMAGE_STRIDE: usize = 256 << 10;
const DAMAGE_OFFSET: u64 = 100;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::suite) enum Fault {
    Frozen,
    Slow,
    /// Another program takes all free space, and whatever is freed.
    Full,
    /// Stored bytes change under the running daemon.
    Damaged,
    /// A daemon is killed. A disk fails all calls, and returns without its unsynced data.
    Restarted,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::suite) enum Part {
    Server,
    /// One of a chunkserver's two disks.
    Disk,
    Leader,
    Follower,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::suite) struct Case(pub(in crate::suite) Fault, pub(in crate::suite) Part);

impl Case {
    pub(super) fn all() -> impl Iterator<Item = Self> {
        let faults = [Fault::Frozen, Fault::Slow, Fault::Full, Fault::Damaged, Fault::Restarted];
        let parts = [Part::Server, Part::Disk, Part::Leader, Part::Follower];
        faults.into_iter().flat_map(move |fault| parts.map(|part| Self(fault, part)))
    }

    pub(in crate::suite) fn name(self) -> String {
        format!("{:?}-{:?}", self.0, self.1).to_lowercase()
    }

    /// Returns the condition that `health` must report. Damage does not last, because it is repaired.
    fn condition(self) -> Option<&'static str> {
        Some(match (self.0, self.1) {
            (Fault::Damaged, _) => return None,
            (Fault::Frozen | Fault::Restarted, Part::Server) => "SERVER_DOWN",
            (Fault::Slow, Part::Server) => "SERVER_SLOW",
            (Fault::Frozen | Fault::Slow, Part::Disk) => "DISK_SLOW",
            (Fault::Full, Part::Server | Part::Disk) => "DISK_FULL",
            (Fault::Restarted, Part::Disk) => "DISK_FAILED",
            (Fault::Frozen | Fault::Restarted, Part::Leader | Part::Follower) => "MASTER_DOWN",
            (Fault::Slow, Part::Leader | Part::Follower) => "MASTER_LAGGING",
            (Fault::Full, Part::Leader | Part::Follower) => "METADATA_DISK_FULL",
        })
    }

    /// Keeps the fault up until `health` has named it, and `progress` has returned before and after that.
    pub(in crate::suite) fn inject(
        self,
        site: &mut Site,
        progress: &mut dyn FnMut() -> Result<()>,
    ) -> Result<()> {
        let Self(fault, part) = self;
        site.lead_from(if part == Part::Leader { MASTER } else { "master-1" })?;
        let mut observe = |site: &Site| {
            progress()?;
            self.condition().map_or(Ok(()), |id| site.wait_named(part.node(), id))?;
            progress()
        };
        match fault {
            Fault::Frozen => part.frozen(site, || observe(site)),
            Fault::Slow => {
                let stutter =
                    || part.frozen(site, || wait::sleep(SLOW[0])).and_then(|()| wait::sleep(SLOW[1]));
                repeating(stutter, || observe(site))
            }
            Fault::Full => {
                let fill = || part.disks(site).iter().try_for_each(LoopDisk::fill);
                fill()?;
                repeating(|| wait::sleep(SLOW[0]).and_then(|()| fill()), || observe(site))?;
                part.disks(site).iter().try_for_each(LoopDisk::free)
            }
            Fault::Damaged => {
                let damaged = part.damage(site)?;
                progress()?;
                site.cluster.admin(&["scrub", "start"])?;
                wait::until(LIMIT, "the damage to be removed", || Ok(!damaged.iter().any(Damage::remains)))
            }
            Fault::Restarted if part == Part::Disk => {
                site.server_disks[0].shut_down(JournalFlush::None)?;
                observe(site)?;
                site.cluster.replace(SERVER, |_| site.server_disks[0].remount())
            }
            Fault::Restarted => {
                site.cluster.kill(part.node())?;
                observe(site)?;
                site.cluster.restart(part.node())
            }
        }
    }
}

impl Part {
    fn node(self) -> &'static str {
        if matches!(self, Self::Server | Self::Disk) { SERVER } else { MASTER }
    }

    fn disks(self, site: &Site) -> &[LoopDisk] {
        match self {
            Self::Server => &site.server_disks,
            Self::Disk => &site.server_disks[..1],
            Self::Leader | Self::Follower => std::slice::from_ref(&site.master_disk),
        }
    }

    fn frozen(self, site: &Site, meanwhile: impl FnOnce() -> Result<()>) -> Result<()> {
        if self == Self::Disk {
            let result = site.server_disks[0].freeze().and_then(|()| meanwhile());
            loop_disk::thaw(&site.server_disks[0].point);
            return result;
        }
        let pid = site.cluster.pid(self.node())?;
        shell::signal(pid, Signal::STOP);
        let result = meanwhile();
        shell::signal(pid, Signal::CONT);
        result
    }

    /// Damages all chunk files and containers, or all tables of the metadata store. Returns the damage that must
    /// disappear; a container may keep it in records that are no longer used.
    fn damage(self, site: &Site) -> Result<Vec<Damage>> {
        let mut damaged = Vec::new();
        wait::until(LIMIT, "a file to damage", || {
            let mut paths: Vec<PathBuf> = self.disks(site).iter().map(|disk| disk.point.clone()).collect();
            while let Some(path) = paths.pop() {
                let has_extension = |wanted: &str| path.extension().is_some_and(|it| it == wanted);
                if let Ok(entries) = fs::read_dir(&path) {
                    let entries = entries.flatten().map(|entry| entry.path());
                    // The server may already be moving copies aside, and keeps those.
                    paths
                        .extend(entries.filter(|it| !it.ends_with("quarantine") && !it.ends_with("damaged")));
                } else if has_extension("pack") {
                    Damage::inflict(&path);
                } else if has_extension("data") || path.parent().is_some_and(|it| it.ends_with("tables")) {
                    damaged.extend(Damage::inflict(&path));
                }
            }
            Ok(!damaged.is_empty())
        })?;
        Ok(damaged)
    }
}

/// A damaged file, with its first bytes after the damage.
struct Damage {
    path: PathBuf,
    head: Vec<u8>,
}

impl Damage {
    /// Returns `None` if the file is too short, or was deleted meanwhile.
    fn inflict(path: &Path) -> Option<Self> {
        let file = File::options().read(true).write(true).open(path).ok()?;
        let mut head = head(path)?;
        *head.last_mut()? ^= u8::MAX;
        for offset in (DAMAGE_OFFSET..file.metadata().ok()?.size()).step_by(DAMAGE_STRIDE) {
            let mut byte = [0];
            file.read_exact_at(&mut byte, offset)
                .and_then(|()| file.write_all_at(&[!byte[0]], offset))
                .ok()?;
        }
        file.sync_data().ok()?;
        Some(Self { path: path.to_owned(), head })
    }

    fn remains(&self) -> bool {
        head(&self.path).as_ref() == Some(&self.head)
    }
}

fn head(path: &Path) -> Option<Vec<u8>> {
    let mut bytes = vec![0; DAMAGE_OFFSET as usize + 1];
    File::open(path).and_then(|file| file.read_exact_at(&mut bytes, 0)).ok().map(|()| bytes)
}

/// Repeats `act` in another thread until `meanwhile` returns.
pub(in crate::suite) fn repeating(
    act: impl Fn() -> Result<()> + Sync,
    meanwhile: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let thread = scope.spawn(|| {
            while !is_over.load(Ordering::Relaxed) {
                act()?;
            }
            anyhow::Ok(())
        });
        let result = meanwhile();
        is_over.store(true, Ordering::Relaxed);
        thread.join().map_err(|_| anyhow!("the fault's thread panicked"))?.and(result)
    })
}
