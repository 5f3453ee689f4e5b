//! A cluster whose chunkservers have several slowed disks each, filled with files of which the first server holds a part.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;

use super::Layout;
use crate::bench::rebuild::copies::Copies;
use crate::bench::{BenchArgs, slow_disks, stream};
use crate::chunks::Chunks;
use crate::cluster::{Cluster, Options};
use crate::extra_mount::ExtraMount;
use crate::{shell, wait};

pub(super) const SERVERS: u32 = 8;
pub(super) const DISKS_PER_SERVER: u32 = 3;
/// The server that is lost.
const VICTIM: u32 = 1;
const FILE_BYTES: u64 = 32 << 20;
const SETTLE_LIMIT: Duration = Duration::from_secs(600);

/// A running cluster with its files.
pub(super) struct Site {
    cluster: Cluster,
    /// Relative to a mount point.
    files: Vec<PathBuf>,
}

/// The progress of a repair.
pub(super) struct Progress {
    pub(super) lost_bytes: u64,
    survivors: Copies,
}

impl Progress {
    pub(super) fn restored_bytes(&self) -> Result<u64> {
        self.survivors.more()
    }
}

impl Site {
    /// Starts the cluster and fills it at full speed, and then slows its disks.
    pub(super) fn start(root: &Path, args: &BenchArgs, scratch: &Path, layout: Layout) -> Result<Self> {
        let library = slow_disks::build_library(root)?;
        let switch = scratch.join("slowdown");
        let options = Options {
            binary: args.binary(root)?,
            data: scratch.join("data"),
            mount: scratch.join("mnt"),
            port_base: args.port_base,
            masters: 1,
            chunkservers: SERVERS,
        };
        let mut site = Self { cluster: Cluster::start(&options)?, files: Vec::new() };
        for server in 1..=SERVERS {
            site.give_disks(server, &library, &switch)?;
        }
        site.fill(layout, args.stored << 20)?;
        rustix::fs::sync();
        crate::bench::drop_caches();
        fs::write(switch, args.slowdown.to_string())?;
        Ok(site)
    }

    pub(super) fn files(&self) -> &[PathBuf] {
        &self.files
    }

    /// Starts a mount that reads through the chunkservers, as from another machine.
    pub(super) fn mount(&self, name: &str) -> Result<ExtraMount> {
        ExtraMount::start(&self.cluster, name, "local_reads = false")
    }

    /// Limits the bandwidth of a mount.
    pub(super) fn limit(&self, mount: &ExtraMount, mib_per_s: u64) -> Result<()> {
        let session_name = mount.point().to_string_lossy();
        self.run(&["limit", "set", "--client", &session_name, "--bandwidth", &format!("{mib_per_s}MiB")])
    }

    /// Kills the first server for good.
    pub(super) fn lose_server(&self) -> Result<Progress> {
        let lost_bytes = Copies::of(self.disks(VICTIM))?.total();
        let survivors = Copies::of(self.surviving_disks())?;
        self.cluster.kill(&format!("chunkserver-{VICTIM}"))?;
        Ok(Progress { lost_bytes, survivors })
    }

    /// Returns the mean time for which the disks of the surviving servers have worked.
    pub(super) fn busy_time(&self) -> Duration {
        let disks = self.surviving_disks();
        let mut micros = 0;
        for disk in &disks {
            let bytes = fs::read(disk.with_extension("busy")).unwrap_or_default();
            micros += u64::from_le_bytes(bytes.try_into().unwrap_or_default());
        }
        Duration::from_micros(micros / disks.len() as u64)
    }

    fn surviving_disks(&self) -> Vec<PathBuf> {
        let others = (1..=SERVERS).filter(|server| *server != VICTIM);
        others.flat_map(|server| self.disks(server)).collect()
    }

    fn disks(&self, server: u32) -> Vec<PathBuf> {
        slow_disks::directories(&self.cluster, server, DISKS_PER_SERVER)
    }

    /// Restarts a server with the slowed disks in place of its empty one.
    fn give_disks(&mut self, server: u32, library: &Path, switch: &Path) -> Result<()> {
        let name = format!("chunkserver-{server}");
        self.cluster.stop_one(&name)?;
        slow_disks::give_disks(&self.cluster, server, DISKS_PER_SERVER)?;
        if server == VICTIM {
            self.cluster.set_key(&name, "labels", "[\"V\"]")?;
        }
        let library = library.to_string_lossy();
        let switch = switch.to_string_lossy();
        self.cluster.restart_with(&name, &[("LD_PRELOAD", &library), ("MOOSENG_HARD_DISK", &switch)])
    }

    /// Stores files of one chunk each. The first server gets a replica of most, so that little data makes a long repair.
    fn fill(&mut self, layout: Layout, stored_bytes: u64) -> Result<()> {
        let goal = match layout {
            Layout::Copies => "V,*",
            Layout::Shards => "@4+2",
        };
        let file_bytes = match layout {
            Layout::Copies => FILE_BYTES,
            Layout::Shards => 2 * FILE_BYTES,
        };
        self.run(&["config", "set", "balance", "off"])?;
        self.run(&["config", "set", "repair_delay", "10s"])?;
        wait::until(SETTLE_LIMIT, "the servers to return", || {
            Ok(self.run(&["class", "create", "stored", "--keep", goal]).is_ok())
        })?;
        let directory = self.cluster.mount_point().join("stored");
        fs::create_dir(&directory)?;
        self.run(&["file", "class", "--set", "stored", &directory.to_string_lossy()])?;
        for number in 0..stored_bytes.div_ceil(FILE_BYTES) {
            stream::write(&directory.join(number.to_string()), file_bytes)?;
            self.files.push(Path::new("stored").join(number.to_string()));
        }
        wait::until(SETTLE_LIMIT, "all chunks to meet their goal", || {
            Ok(Chunks::query(&self.cluster)?.is_healed())
        })
    }

    fn run(&self, words: &[&str]) -> Result<()> {
        shell::stdout(&mut self.cluster.mooseng(words)).map(drop)
    }
}
