//! `bench`: runs an mdtest-like load, interleaved, against any directory, a MooseNG cluster or a peer.
//!
//! Figures are comparable only from the same machine and the same minutes. The targets alternate order in each round (A
//! B, B A, …), because the first pays for warming up an idle machine. The report gives medians, spread and each side's
//! durability.

mod args;
mod cells;
mod cephfs;
pub(crate) mod counts;
mod csi;
mod delay;
mod disk;
mod disks;
mod empty;
mod everyday;
mod failover;
mod groups;
mod heavy;
mod import;
mod load;
mod metadata;
mod million;
pub(crate) mod moosefs;
mod mooseng;
mod neighbours;
mod netns;
mod rebuild;
mod regions;
mod report;
mod rolling;
mod s3;
mod scale;
mod seaweedfs;
mod servers;
mod sharing;
mod slow_disks;
mod small_copies;
mod snapshots;
mod start;
mod stream;
mod sustained;
mod target;
mod tree;
pub(crate) mod usage;
mod wire;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use clap::ValueEnum as _;

pub(crate) use self::args::BenchArgs;
use self::args::{FsyncMode, Group, Peer, SuiteName};
use self::mooseng::Setup;
use self::report::{Cost, Report};
use self::target::{Plain, Target};
use self::usage::{Memory, Snapshot};
use crate::cluster::{Cluster, Options};
use crate::wait;

/// Memory to pre-fault, as much as the largest phase needs. A VM that returns free memory to its host pays for the
/// first touch of each page.
const TOUCH_BYTES: usize = 2560 << 20;

/// Delay between the end of the load and measuring each process's memory; longer than leases, dirty copies and idle
/// connections are kept.
const IDLE: Duration = Duration::from_secs(15);

/// Chunkservers of a peer.
const PEER_CHUNKSERVERS: u16 = 3;

/// Time for a new cluster to become idle.
const SETTLE: Duration = Duration::from_secs(8);

/// The result of a phase.
pub(crate) struct Measurement {
    pub(crate) operations: u64,
    pub(crate) bytes: u64,
    pub(crate) time: Duration,
    /// Per-operation latencies in microseconds; sorted by the report.
    pub(crate) latencies_us: Vec<f64>,
}

/// What a phase has done.
struct Totals {
    operations: u64,
    bytes: u64,
}

/// Runs phases of one round on one target and records them.
pub(crate) struct Runner<'a> {
    pub(crate) target: &'a mut dyn Target,
    pub(crate) report: &'a mut Report,
    /// Outside all targets, and kept between rounds.
    pub(crate) scratch: &'a Path,
    pub(crate) tiny: bool,
}

impl Runner<'_> {
    /// The working directory on the target, made if needed.
    pub(crate) fn directory(&self, name: &str) -> Result<PathBuf> {
        let directory = self.target.directory().join("xtask-bench").join(name);
        std::fs::create_dir_all(&directory).with_context(|| format!("create {}", directory.display()))?;
        Ok(directory)
    }

    /// Scales a count down in a tiny run.
    pub(crate) fn scaled(&self, count: u64) -> u64 {
        if self.tiny { (count / 100).max(1) } else { count }
    }

    pub(crate) fn measure(&mut self, name: &str, phase: impl FnOnce() -> Result<Measurement>) -> Result<()> {
        self.measure_totals(name, phase).map(drop)
    }

    /// Like `measure`, for a caller that derives costs from what the phase has done.
    fn measure_totals(&mut self, name: &str, phase: impl FnOnce() -> Result<Measurement>) -> Result<Totals> {
        wait::check_interrupt()?;
        let pids = self.target.pids();
        let before = Snapshot::take(&pids);
        let start = Instant::now();
        let done = phase().with_context(|| format!("{name} on {}", self.target.name()))?;
        let used = before.until_now(&pids, start.elapsed());
        let totals = Totals { operations: done.operations, bytes: done.bytes };
        self.report.add(self.target.name(), name, done, used);
        Ok(totals)
    }

    /// Records a cost of a phase that was measured.
    fn cost(&mut self, figure: &str, name: &str, cost: impl Into<Cost>) {
        self.report.cost(self.target.name(), figure, name, cost.into());
    }

    /// Syncs and drops the machine's caches, except in a tiny run.
    fn drop_caches(&self) {
        if !self.tiny {
            rustix::fs::sync();
            drop_caches();
        }
    }

    /// Empties all caches: syncs, drops the page cache, remounts and drops it again. A tiny run only remounts and
    /// leaves the machine's caches alone.
    pub(crate) fn cold(&mut self) -> Result<()> {
        self.drop_caches();
        self.target.remount().with_context(|| format!("remount {}", self.target.name()))?;
        if !self.tiny {
            drop_caches();
        }
        Ok(())
    }

    /// Faults memory in before a phase that fills the page cache.
    pub(crate) fn touch(&self) {
        if !self.tiny {
            touch_memory();
        }
    }
}

fn touch_memory() {
    drop(std::hint::black_box(vec![1_u8; TOUCH_BYTES]));
}

fn drop_caches() {
    if let Err(error) = std::fs::write("/proc/sys/vm/drop_caches", "3") {
        eprintln!("xtask: caches were not dropped ({error}): the cold figures use warm caches");
    }
}

/// `run_timed` runs the tests on a binary, from a port on, with their limits on stall times.
pub(crate) fn run(
    root: &Path,
    args: &BenchArgs,
    run_timed: fn(&Path, PathBuf, u16) -> Result<()>,
) -> Result<()> {
    if args.runs == 0 || args.runs > 100 {
        bail!("--runs must be 1 to 100");
    }
    if args.rtt_ms.is_some() && !args.suite.is_none_or(SuiteName::has_round_trip_time) {
        bail!("--rtt-ms applies only to the default load and the suites everyday, sharing, heavy and delay");
    }
    let scratch = args.scratch.clone().unwrap_or_else(std::env::temp_dir);
    let scratch = tempfile::Builder::new().prefix("mooseng-bench-").tempdir_in(scratch)?;
    if args.counts {
        return count(root, args, scratch.path());
    }
    match args.suite {
        Some(SuiteName::Everyday) => return compare_everyday(root, args, scratch.path()),
        Some(SuiteName::Sharing) => return compare_sharing(root, args, scratch.path()),
        Some(SuiteName::Heavy) => return compare_heavy(root, args, scratch.path()),
        Some(SuiteName::Delay) => return delay::run(root, args, scratch.path()),
        Some(SuiteName::Sustained) => return compare_sustained(root, args, scratch.path()),
        Some(SuiteName::Failover) => return failover::run(root, args, scratch.path()),
        Some(SuiteName::Wire) => return wire::run(root, args, scratch.path()),
        Some(SuiteName::Neighbours) => return neighbours::run(root, args, scratch.path()),
        Some(SuiteName::Groups) => return groups::run(root, args, scratch.path()),
        Some(SuiteName::Million) => return million::run(root, args, scratch.path()),
        Some(SuiteName::Scale) => return scale::run(root, args, scratch.path()),
        Some(SuiteName::Servers) => return servers::run(root, args, scratch.path()),
        Some(SuiteName::Rebuild) => return rebuild::run(root, args, scratch.path()),
        Some(SuiteName::Disks) => return disks::run(root, args, scratch.path()),
        Some(SuiteName::SmallCopies) => return small_copies::run(root, args, scratch.path()),
        Some(SuiteName::S3) => return s3::run(root, args, scratch.path()),
        Some(SuiteName::Csi) => return csi::run(root, args, scratch.path()),
        Some(SuiteName::Import) => return import::run(root, args, scratch.path()),
        Some(SuiteName::Snapshots) => return snapshots::run(root, args, scratch.path()),
        Some(SuiteName::Rolling) => return rolling::run(root, args, scratch.path()),
        Some(SuiteName::Start) => return start::run(root, args, scratch.path()),
        Some(SuiteName::Regions) => return regions::run(root, args, scratch.path()),
        Some(SuiteName::Cells) => return cells::run(root, args, scratch.path()),
        Some(SuiteName::Stalls) => return run_timed(root, args.binary(root)?, args.port_base),
        None => {}
    }
    compare(root, args, scratch.path(), &[], |targets, report| {
        rounds(args, scratch.path(), targets, report)?;
        wait::sleep(IDLE)
    })
}

/// Starts the targets, measures them and prints the report. `default_peers` apply if the arguments name none.
fn compare<T>(
    root: &Path,
    args: &BenchArgs,
    scratch: &Path,
    default_peers: &[Peer],
    measure: impl FnOnce(&mut [Box<dyn Target>], &mut Report) -> Result<T>,
) -> Result<T> {
    let has_peer = !args.peer.is_empty() || args.against.is_some();
    let mut targets = targets(root, args, if has_peer { &args.peer } else { default_peers }, scratch)?;
    for target in &targets {
        println!("{}: {}", target.name(), target.durability());
    }
    let mut report =
        Report::new(targets.iter().map(|target| (target.name().to_owned(), target.durability())).collect());
    disk::print_sync_rate(scratch)?;
    let measured = measure(&mut targets, &mut report);
    disk::print_sync_rate(scratch)?;
    for target in &targets {
        let pids = target.pids();
        report.memory(target.name(), usage::rss_mib(&pids.servers), usage::rss_mib(&pids.clients));
        let all: Vec<u32> = pids.servers.iter().chain(&pids.clients).copied().collect();
        report.peaks(target.name(), usage::each_mib(&all, Memory::Peak));
        report.idle(target.name(), usage::each_mib(&all, Memory::Now));
    }
    report.print();
    write_json(args, &report)?;
    measured
}

fn compare_everyday(root: &Path, args: &BenchArgs, scratch: &Path) -> Result<()> {
    let source = everyday::Source::prepare(root, args, scratch)?;
    compare(root, args, scratch, &[Peer::Moosefs], |targets, report| {
        alternate(args, scratch, targets, report, |runner| everyday::run_round(runner, &source))
    })?;
    println!("A ratio below 1 means that the first target is slower.\n{}", source.summary());
    Ok(())
}

fn compare_sharing(root: &Path, args: &BenchArgs, scratch: &Path) -> Result<()> {
    let source = everyday::Source::prepare(root, args, scratch)?;
    println!("{}", source.summary());
    compare(root, args, scratch, &[Peer::Moosefs, Peer::MoosefsDurable], |targets, report| {
        alternate(args, scratch, targets, report, |runner| sharing::run_round(runner, &source))
    })
}

fn compare_heavy(root: &Path, args: &BenchArgs, scratch: &Path) -> Result<()> {
    heavy::check_programs()?;
    let mib = args.mib.unwrap_or(heavy::MIB);
    compare(root, args, scratch, &[Peer::Moosefs], |targets, report| {
        alternate(args, scratch, targets, report, |runner| heavy::run_round(runner, mib))
    })
}

fn compare_sustained(root: &Path, args: &BenchArgs, scratch: &Path) -> Result<()> {
    let peers = [Peer::Moosefs, Peer::MoosefsDurable, Peer::Seaweedfs];
    let space =
        compare(root, args, scratch, &peers, |targets, report| sustained::rounds(args, targets, report))?;
    println!("{}", space.join("\n"));
    Ok(())
}

fn count(root: &Path, args: &BenchArgs, scratch: &Path) -> Result<()> {
    let binary = match &args.against {
        Some(binary) => binary.clone(),
        None => args.binary(root)?,
    };
    let (data, mount) = (scratch.join("data"), scratch.join("mnt"));
    let options = Options { binary, data, mount, port_base: args.port_base, masters: 3, chunkservers: 3 };
    let workload = if args.tiny { counts::SMALL } else { counts::LARGE };
    counts::run(root, &mut Cluster::start(&options)?, scratch, workload)
}

/// The targets, all running at once, in the order in which each round takes them.
fn targets(root: &Path, args: &BenchArgs, peers: &[Peer], scratch: &Path) -> Result<Vec<Box<dyn Target>>> {
    let mut targets: Vec<Box<dyn Target>> = Vec::new();
    let rtt = args.rtt_ms.map(Duration::from_millis);
    if let Some(rtt) = rtt {
        if peers.iter().any(|peer| matches!(peer, Peer::Seaweedfs)) {
            bail!("--rtt-ms does not delay SeaweedFS");
        }
        // These need the network of the machine.
        args.binary(root)?;
        if peers.iter().any(|peer| matches!(peer, Peer::Moosefs | Peer::MoosefsDurable)) {
            moosefs::install()?;
        }
        let netns = netns::create("delayed", &[])?;
        netns::delay(&netns, "127.0.0.1", rtt)?;
        netns.enter()?;
    }
    let mut port_base = args.port_base;
    let mut usual = |binary: PathBuf| {
        let setup = Setup {
            binary,
            port_base,
            mode: args.fsync_mode,
            masters: 3,
            class: None,
            local_reads: !args.remote_reads && rtt.is_none() && !matches!(args.suite, Some(SuiteName::Delay)),
            plaintext: false,
            mount_setting: None,
        };
        port_base += mooseng::PORTS;
        setup
    };
    let built = || args.binary(root);
    let start = |name, setup| mooseng::start(name, scratch, setup).map(Box::new);
    match &args.dir {
        Some(directory) => targets.push(Box::new(Plain::new(directory)?)),
        None if args.peer_only => {}
        None => targets.push(start("mooseng", Setup { class: args.class.clone(), ..usual(built()?) })?),
    }
    if let Some(binary) = &args.against {
        let binary = binary.canonicalize().with_context(|| format!("find {}", binary.display()))?;
        targets.push(start("other", usual(binary))?);
    }
    for peer in peers {
        let (name, base) = (peer.name(), scratch.join(peer.name()));
        if targets.iter().any(|target| target.name() == name) {
            bail!("the peer {name} is given twice");
        }
        targets.push(match peer {
            Peer::Moosefs | Peer::MoosefsDurable => {
                Box::new(moosefs::start(&base, PEER_CHUNKSERVERS, peer.syncs())?.delayed(rtt)?)
            }
            Peer::Seaweedfs => Box::new(seaweedfs::start(&base)?),
            Peer::Cephfs => Box::new(cephfs::start(&base, rtt)?),
            Peer::Empty => Box::new(empty::start(root, &base)?),
            Peer::Local => Box::new(Plain::create(name, base)?),
            Peer::OneMaster => start(name, Setup { masters: 1, ..usual(built()?) })?,
            Peer::Coded => start(name, Setup { class: Some(mooseng::CODED.into()), ..usual(built()?) })?,
            Peer::Plaintext => {
                start(name, Setup { plaintext: true, class: args.class.clone(), ..usual(built()?) })?
            }
            Peer::NoKernelLeases => start(name, usual(built()?).with("kernel_leases", "false"))?,
            Peer::CachedWrites => start(name, usual(built()?).with("cache_writes", "true"))?,
            Peer::Exclusive => start(name, usual(built()?).with("exclusive", "true"))?,
            Peer::Remote => start(name, Setup { local_reads: false, ..usual(built()?) })?,
        });
    }
    Ok(targets)
}

fn rounds(
    args: &BenchArgs,
    scratch: &Path,
    targets: &mut [Box<dyn Target>],
    report: &mut Report,
) -> Result<()> {
    for round in 1..=args.runs {
        for group in Group::value_variants().iter().filter(|group| args.phases.contains(group)) {
            for target in targets.iter_mut() {
                let mut runner = Runner { target: target.as_mut(), report, scratch, tiny: args.tiny };
                println!("round {round}: {group:?} on {}", runner.target.name());
                let result = match group {
                    Group::Meta => metadata::namespace(&mut runner),
                    Group::Small => metadata::small_files(&mut runner),
                    Group::Seq => stream::sequential(&mut runner),
                    Group::Rand => stream::random(&mut runner),
                    Group::Tree => tree::trees(&mut runner),
                };
                let directory = target.directory().join("xtask-bench");
                std::fs::remove_dir_all(&directory)
                    .or_else(ignore_missing)
                    .context("clean up between phases")?;
                result?;
            }
        }
        write_json(args, report)?;
        targets.reverse();
    }
    Ok(())
}

/// Runs all rounds of a suite, reversing the order of the targets after each.
fn alternate(
    args: &BenchArgs,
    scratch: &Path,
    targets: &mut [Box<dyn Target>],
    report: &mut Report,
    run_round: impl Fn(&mut Runner<'_>) -> Result<()>,
) -> Result<()> {
    for round in 1..=args.runs {
        for target in targets.iter_mut() {
            println!("round {round} on {}", target.name());
            run_round(&mut Runner { target: target.as_mut(), report, scratch, tiny: args.tiny })?;
            if !args.tiny {
                // The next target must not pay for this one's unwritten data.
                rustix::fs::sync();
            }
        }
        write_json(args, report)?;
        targets.reverse();
    }
    Ok(())
}

fn ignore_missing(error: std::io::Error) -> std::io::Result<()> {
    if error.kind() == std::io::ErrorKind::NotFound { Ok(()) } else { Err(error) }
}

fn write_json(args: &BenchArgs, report: &Report) -> Result<()> {
    if let Some(path) = &args.json {
        std::fs::write(path, serde_json::to_string_pretty(&report.json())?)
            .with_context(|| format!("write {}", path.display()))?;
    }
    Ok(())
}
