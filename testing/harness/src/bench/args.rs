//! The options of `bench`.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use clap::{Args, ValueEnum};

use crate::cargo;

#[derive(Args, Debug)]
pub(crate) struct BenchArgs {
    /// Run a special suite instead of the file system load; most other options are then ignored.
    #[arg(long, value_enum)]
    pub(super) suite: Option<SuiteName>,
    /// Count requests, round trips, system calls, syncs and context switches per operation instead of measuring time.
    #[arg(long, conflicts_with_all = ["suite", "dir", "peer"])]
    pub(super) counts: bool,
    /// Repetitions of each fault in the `failover` and `servers` suites.
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub(super) rounds: u32,
    /// Number of files in `everyday` and `sharing` [default: 4000], `sustained` [default: 10000 and 100000], `million`, `scale` and `small-copies`, and of chunk copies in `start` [default: 1000000].
    #[arg(long, value_parser = clap::value_parser!(u64).range(1000..=10_000_000))]
    pub(super) files: Option<u64>,
    /// Take the files of `everyday` and `sharing` from this directory instead of from `cargo vendor`.
    #[arg(long, value_name = "DIR")]
    pub(super) source: Option<PathBuf>,
    /// Measure this `mooseng` binary instead of making a release build.
    #[arg(long, value_name = "PATH", conflicts_with = "dir")]
    pub(super) binary: Option<PathBuf>,
    /// MiB of files in the `rebuild` and `disks` suites; they need about 2.5 and 4 times as much disk space.
    #[arg(long, default_value_t = 4096, value_parser = clap::value_parser!(u64).range(64..=1_000_000))]
    pub(super) stored: u64,
    /// MiB that a phase writes or reads in `heavy` [default: 512] and `delay` [default: 384].
    #[arg(long, value_parser = clap::value_parser!(u64).range(8..=100_000))]
    pub(super) mib: Option<u64>,
    /// Latency of each large disk request in the `delay` suite.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(0..=1000))]
    pub(super) disk_delay_ms: u64,
    /// How many times slower than hard disks those of the `disks` suite are.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=16))]
    pub(super) slowdown: u32,
    /// Measure this directory instead of starting a cluster.
    #[arg(long)]
    pub(super) dir: Option<PathBuf>,
    /// Groups of figures to measure.
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = Group::USUAL)]
    pub(super) phases: Vec<Group>,
    /// Rounds; medians over them are reported.
    #[arg(long, default_value_t = 5)]
    pub(super) runs: u32,
    /// A peer to measure in the same rounds; may be given more than once.
    #[arg(long, value_enum, value_delimiter = ',')]
    pub(super) peer: Vec<Peer>,
    /// Another build of `mooseng` (a release binary, perhaps of an earlier commit) to measure in the same rounds.
    #[arg(long, conflicts_with = "dir")]
    pub(super) against: Option<PathBuf>,
    /// Measure only the peers, not MooseNG.
    #[arg(long, requires = "peer")]
    pub(super) peer_only: bool,
    /// Storage class for everything that this build writes, such as `EC4+2`; `--against` and all peers but `plaintext` keep theirs.
    #[arg(long, conflicts_with = "dir")]
    pub(super) class: Option<String>,
    /// Send every read of all MooseNG clusters through a socket, as from another machine.
    #[arg(long, conflicts_with = "dir")]
    pub(super) remote_reads: bool,
    /// Put this round-trip time between all processes of MooseNG, MooseFS and CephFS; implies --remote-reads.
    #[arg(long, conflicts_with_all = ["dir", "counts"], value_parser = clap::value_parser!(u64).range(1..=100))]
    pub(super) rtt_ms: Option<u64>,
    /// What fsync waits for on the MooseNG mount.
    #[arg(long, value_enum, default_value = "disk")]
    pub(super) fsync_mode: FsyncMode,
    /// Where clusters keep their data (default: the directory for temporary files). Same disk for all sides.
    #[arg(long)]
    pub(super) scratch: Option<PathBuf>,
    /// Write all samples to this file after every round.
    #[arg(long)]
    pub(super) json: Option<PathBuf>,
    /// Run a hundredth of the load, as a smoke test.
    #[arg(long)]
    pub(super) tiny: bool,
    /// First port of the MooseNG cluster on 127.0.0.0/8.
    #[arg(long, default_value_t = 24_000)]
    pub(super) port_base: u16,
    /// Further options for the `scale` suite; `-- --help` lists them.
    #[arg(last = true, requires = "suite")]
    pub(super) scale_options: Vec<String>,
}

impl BenchArgs {
    /// Returns the binary to measure: `--binary`, or else a release build.
    pub(super) fn binary(&self, root: &Path) -> Result<PathBuf> {
        match &self.binary {
            Some(binary) => binary.canonicalize().with_context(|| format!("find {}", binary.display())),
            None => cargo::build_release(root),
        }
    }

    /// Returns the size of the `million`, `scale`, `small-copies` and `start` suites.
    pub(super) fn files(&self) -> u64 {
        self.files.unwrap_or(1_000_000)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Group {
    Meta,
    Small,
    Seq,
    Rand,
    /// Common operations on file trees. Not run by default, since it lengthens a round by more than half.
    Tree,
}

impl Group {
    /// The default groups.
    pub(super) const USUAL: [Group; 4] = [Group::Meta, Group::Small, Group::Seq, Group::Rand];
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum SuiteName {
    /// tar, git, rsync, rm and SQLite on real source files; compares with MooseFS unless another peer is given.
    Everyday,
    /// Cold reads, hand-overs, shared directories, locks and synced appends on four mounts; compares with MooseFS, with
    /// and without syncs, unless another peer is given.
    Sharing,
    /// Streams, random I/O, a large listing and the start of Python, with their processor time and disk traffic; compares
    /// with MooseFS unless another peer is given.
    Heavy,
    /// Streams through one mount and four, over 24 delayed disks, with the processor time of each role and its busiest
    /// thread and lock; implies --remote-reads.
    Delay,
    /// Writes and deletes 20 KiB files until all background work is done; compares with MooseFS, with and without syncs,
    /// and SeaweedFS unless another peer is given.
    Sustained,
    /// How long a mount stalls when the leader fails.
    Failover,
    /// Durable creates by many callers without a mount.
    Wire,
    /// The latency of a quiet mount beside eight that saturate the leader.
    Neighbours,
    /// Durable creates across several groups, and masters with many idle groups.
    Groups,
    /// Masters with a million files: restart time, and the cost of a snapshot to writers.
    Million,
    /// Masters with 200 synthetic chunkservers and 1,000 synthetic clients: failover, repair, replacement and cold start.
    Scale,
    /// Reads and synced writes while a chunkserver freezes or dies.
    Servers,
    /// Time to re-replicate a lost chunkserver's copies, and the impact on clients.
    Rebuild,
    /// Repair and the shares of clients on 24 disks that are slowed to the speed of hard disks.
    Disks,
    /// A million small files: the chunkservers' memory, and the time to replace a lost one's copies.
    SmallCopies,
    /// `mooseng import` from MooseFS, beside `rsync`.
    Import,
    /// The CSI driver with 1,000 volumes.
    Csi,
    /// The S3 gateway, beside SeaweedFS and MinIO.
    S3,
    /// Snapshots and clones, and what they and quotas cost other calls.
    Snapshots,
    /// PostgreSQL and a disk image under 200 rolling snapshots and a mirror: space, disk writes and speed.
    Rolling,
    /// Startup time and memory of a chunkserver with a million small copies on one disk.
    Start,
    /// Three regions 100 ms apart: small files, creates, stats, streams, repair and the loss of a region.
    Regions,
    /// A local cell against a single site, and its mirror: recovery point, planned promotion and the cost of a round.
    Cells,
    /// The tests that have limits on stall times, one at a time and with those limits enforced.
    Stalls,
}

impl SuiteName {
    /// Whether `--rtt-ms` applies.
    pub(super) fn has_round_trip_time(self) -> bool {
        matches!(self, Self::Everyday | Self::Sharing | Self::Heavy | Self::Delay)
    }
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Peer {
    /// MooseFS as it is installed from Debian's packages (needs root): it syncs neither metadata nor data.
    Moosefs,
    /// MooseFS configured to sync what it can.
    MoosefsDurable,
    /// SeaweedFS with its defaults (needs root, and `weed` in PATH).
    Seaweedfs,
    /// CephFS through ceph-fuse (needs root, and Debian's ceph-mon, ceph-osd, ceph-mds and ceph-fuse).
    Cephfs,
    /// A FUSE server that replies immediately from memory, to show the cost of FUSE itself.
    Empty,
    /// The file system that holds the data of all others.
    Local,
    /// This build with one master.
    OneMaster,
    /// This build with everything in EC4+2.
    Coded,
    /// This build with every read through a socket, as from another machine.
    Remote,
    /// This build without encryption.
    Plaintext,
    /// This build as on a kernel without the feature `kernel_leases`.
    NoKernelLeases,
    /// This build with writes through the page cache, as on a kernel without `direct_mmap` and `write_back_cache`.
    CachedWrites,
    /// This build with an exclusive mount.
    Exclusive,
}

impl Peer {
    pub(super) fn syncs(self) -> bool {
        matches!(self, Self::MoosefsDurable)
    }

    /// Returns the target's name, which must be unique in a run.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Moosefs => "moosefs",
            Self::MoosefsDurable => "moosefs-durable",
            Self::Seaweedfs => "seaweedfs",
            Self::Cephfs => "cephfs",
            Self::Local => "local",
            Self::OneMaster => "one-master",
            Self::Coded => "coded",
            Self::Remote => "remote",
            Self::Plaintext => "plaintext",
            Self::NoKernelLeases => "no-kernel-leases",
            Self::CachedWrites => "cached-writes",
            Self::Exclusive => "exclusive",
            Self::Empty => "empty",
        }
    }
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum FsyncMode {
    /// Durable on the disks of all live copies.
    Disk,
    /// Acknowledged from memory, as MooseFS does by default.
    Memory,
}
