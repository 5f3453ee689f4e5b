//! Runs a cluster on each file system that the manual lists as tested below a chunkserver. The steps are the file systems.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;

use anyhow::{Context as _, Result, ensure};
use rustix::fs::FallocateFlags;
use serde::Deserialize;

use super::loop_disk::{FileSystem, LoopDisk};
use super::stream::MIB;
use super::testbed::{eventually, expect_tree, step, write_synced, write_tree};
use super::{Context, Outcome, power_cuts};
use crate::cluster::{Cluster, Options};
use crate::random::Random;
use crate::{shell, tree};

const LIMIT: std::time::Duration = std::time::Duration::from_secs(60);

/// A row of `mooseng disk list --json`.
#[derive(Debug, Deserialize)]
struct ListedDisk {
    state: String,
    problems: Vec<String>,
    written_bytes_per_s: u64,
    latency_us: Option<u64>,
    errors: u64,
}

#[derive(Deserialize)]
struct Listing {
    disks: Vec<ListedDisk>,
}

/// A cluster whose chunkservers have one disk each.
struct Site {
    cluster: Cluster,
    disks: Vec<LoopDisk>,
}

pub(super) fn run(context: &Context) -> Result<Outcome> {
    if !LoopDisk::is_supported() {
        return Ok(Outcome::Skipped("mounting small disks needs root and loop devices".to_owned()));
    }
    let is_selected = context.step_filter(&FileSystem::ALL.map(FileSystem::name))?;
    for file_system in FileSystem::ALL {
        let name = file_system.name();
        if !is_selected(name) {
            continue;
        }
        let options = context.options();
        check(&options, file_system)?;
        remove_cluster(context, &options)?;
        // The suite `power_cuts` has ext4.
        if file_system != FileSystem::Ext4 {
            power_cuts::run_on(context, file_system).with_context(|| format!("power cuts on {name}"))?;
            remove_cluster(context, &options)?;
        }
    }
    Ok(Outcome::Passed)
}

/// Frees the space of a cluster's images.
fn remove_cluster(context: &Context, options: &Options) -> Result<()> {
    context.sweep();
    Ok(fs::remove_dir_all(options.data.parent().context("the cluster's directory")?)?)
}

fn check(options: &Options, file_system: FileSystem) -> Result<()> {
    let title = |what: &str| format!("file_systems: {}: {what}", file_system.name());
    let mut disks = Vec::new();
    for number in 1..=options.chunkservers {
        let name = format!("chunkserver-{number}/disk");
        disks.push(LoopDisk::create_with(file_system, &options.data, &name)?);
    }
    let mut site = Site { cluster: Cluster::start(options)?, disks };
    let top = site.cluster.mount_point().join("kept");
    fs::create_dir(&top)?;
    tree::add_unpacked(&top, 20, 1)?;
    write_tree(&top.join("small"), 200, 2)?;
    let kept = tree::digest(&top)?;

    step(options, &title("rates"), || site.expect_rates())?;
    step(options, &title("holes"), || site.punch_hole())?;
    step(options, &title("killed servers"), || site.kill_servers())?;
    step(options, &title("full disks"), || site.run_out(LoopDisk::fill, LoopDisk::free, "is full"))?;
    if file_system != FileSystem::Btrfs {
        let exhaust = || site.run_out(LoopDisk::exhaust_inodes, LoopDisk::free_inodes, "no free inodes");
        step(options, &title("no inodes"), exhaust)?;
    }

    site.cluster.remount()?;
    expect_tree(&top, &kept)?;
    site.cluster.admin_eventually(&["fsck"])?;
    site.expect_problems(false)?;
    site.cluster.stop()
}

impl Site {
    fn list(&self) -> Result<Vec<ListedDisk>> {
        Ok(self.cluster.admin_json::<Listing>(&["disk", "list"])?.disks)
    }

    fn expect_rates(&self) -> Result<()> {
        eventually("a rate and a latency of each disk", || {
            write_synced(&self.cluster.mount_point().join("rates"), &vec![1; 2 * MIB])?;
            let disks = self.list()?;
            let is_measured =
                |disk: &ListedDisk| disk.written_bytes_per_s > 50_000 && disk.latency_us > Some(0);
            ensure!(disks.iter().all(is_measured), "{disks:?}");
            Ok(())
        })
    }

    /// Waits until all disks are in service, and either all or none have a problem.
    fn expect_problems(&self, are_expected: bool) -> Result<()> {
        eventually("the state of the disks", || {
            let disks = self.list()?;
            for disk in &disks {
                ensure!(disk.state == "read-write" && disk.errors == 0, "{disks:?}");
                ensure!(disk.problems.is_empty() != are_expected, "{disks:?}");
            }
            Ok(())
        })
        .with_context(|| self.cluster.log_tails())
    }

    fn used_bytes(&self) -> Result<u64> {
        let mut used = 0;
        for disk in &self.disks {
            used += tree::disk_bytes(&disk.point)?;
        }
        Ok(used)
    }

    /// A hole reads as zeros, and the disks get its space back.
    fn punch_hole(&mut self) -> Result<()> {
        let path = self.cluster.mount_point().join("holed");
        let mut content = Random::seeded(3).bytes(24 * MIB);
        write_synced(&path, &content)?;
        let used = self.used_bytes()?;
        let hole = MIB + 1000..21 * MIB;
        let file = File::options().write(true).open(&path)?;
        let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        rustix::fs::fallocate(&file, punch, hole.start as u64, hole.len() as u64)?;
        file.sync_all()?;
        drop(file);
        content[hole.clone()].fill(0);
        eventually("the space of the hole", || {
            let freed = used.saturating_sub(self.used_bytes()?);
            ensure!(freed >= hole.len() as u64, "the disks have freed {freed} bytes");
            Ok(())
        })?;
        self.cluster.remount()?;
        ensure!(fs::read(&path)? == content, "the file with the hole has other content");
        Ok(())
    }

    /// Kills all servers at once.
    fn restart_servers(&mut self) -> Result<()> {
        let names: Vec<_> = (1..=self.disks.len()).map(|number| format!("chunkserver-{number}")).collect();
        names.iter().try_for_each(|name| self.cluster.kill(name))?;
        names.iter().try_for_each(|name| self.cluster.restart(name))
    }

    /// Synced data survives the death of all servers while its file is being written.
    fn kill_servers(&mut self) -> Result<()> {
        let path = self.cluster.mount_point().join("open");
        let content = Random::seeded(4).bytes(8 * MIB);
        let (first, second) = content.split_at(5 * MIB + 7);
        let file = File::create(&path)?;
        file.write_all_at(first, 0)?;
        file.sync_all()?;
        self.restart_servers()?;
        file.write_all_at(second, first.len() as u64)?;
        file.sync_all()?;
        drop(file);
        self.cluster.remount()?;
        ensure!(fs::read(&path)? == content, "the file has other content after the kill");
        Ok(())
    }

    fn health(&self) -> Result<String> {
        Ok(shell::finish(&mut self.cluster.mooseng(&["health"]), LIMIT)?.stdout)
    }

    /// Another program takes all of a resource. The cluster must say so, restart, delete, and recover afterwards.
    fn run_out(
        &mut self,
        take: fn(&LoopDisk) -> Result<()>,
        release: fn(&LoopDisk) -> Result<()>,
        finding: &str,
    ) -> Result<()> {
        let mount = self.cluster.mount_point().to_owned();
        let content = Random::seeded(5).bytes(2 * MIB);
        write_synced(&mount.join("old"), &content)?;
        write_tree(&mount.join("doomed"), 30, 6)?;
        // On a busy machine, this can take as long as the wait below.
        self.disks.iter().try_for_each(take)?;
        eventually("health and df to report the disks", || {
            // The servers free what they can.
            self.disks.iter().try_for_each(take)?;
            let health = self.health()?;
            ensure!(health.matches(finding).count() >= self.disks.len(), "{health}");
            let available = rustix::fs::statvfs(&mount)?.f_bavail;
            ensure!(available == 0, "df promises {available} blocks");
            Ok(())
        })?;
        self.expect_problems(true)?;
        let refused = write_synced(&mount.join("new"), &content).err().context("a new file was stored")?;
        ensure!(format!("{refused:#}").contains("No space left"), "a new file gave: {refused:#}");

        self.restart_servers()?;
        self.cluster.remount()?;
        self.expect_problems(true)?;
        ensure!(fs::read(mount.join("old"))? == content, "the old file has other content");
        fs::remove_file(mount.join("old"))?;
        fs::remove_dir_all(mount.join("doomed"))?;
        self.cluster.admin_eventually(&["fsck"])?;

        self.disks.iter().try_for_each(release)?;
        self.expect_problems(false)?;
        eventually("a new file to fit", || write_synced(&mount.join("new"), &content))
    }
}
