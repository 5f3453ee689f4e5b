//! `bench --suite rolling`: PostgreSQL and a disk image under rolling snapshots and a mirror, against a run without them.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};

use super::BenchArgs;
use crate::cluster::Options;
use crate::regions::{HOME, Mirrored, Proxied, RTT};
use crate::shell;

const SCRIPT: &str = concat!(
    "cli=(\"${@:2}\"); mooseng() { \"${cli[@]}\" \"$@\"; }\n",
    include_str!("../../applications/postgres-snapshots.sh"),
    include_str!("../../applications/rolling.sh"),
    "$1"
);
const LIMIT: Duration = Duration::from_secs(3600);
const ROUNDS: u32 = 200;
/// The snapshots that exist at once.
const KEPT: u32 = 48;

/// What protects the data during a run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Protection {
    None,
    Snapshots,
    SnapshotsAndMirror,
}

struct Bench<'a> {
    regions: Proxied,
    /// Holds the script, and PostgreSQL's socket.
    local: &'a Path,
    rounds: u32,
}

pub(super) fn run(root: &Path, args: &BenchArgs, scratch: &Path) -> Result<()> {
    let (binary, data, mount) = (args.binary(root)?, scratch.join("data"), scratch.join("mnt"));
    let options = Options { binary, data, mount, port_base: args.port_base, masters: 1, chunkservers: 2 };
    let local = tempfile::tempdir()?;
    fs::write(local.path().join("script"), SCRIPT)?;
    // PostgreSQL runs as an ordinary user.
    fs::set_permissions(local.path(), fs::Permissions::from_mode(0o1777))?;
    fs::set_permissions(scratch, fs::Permissions::from_mode(0o755))?;
    let rounds = if args.tiny { ROUNDS / 10 } else { ROUNDS };
    let mut bench = Bench { regions: Proxied::start(&options, RTT)?, local: local.path(), rounds };
    println!("| workload | protection | added space, MiB | disk writes, MiB | steps, s | reading all, s |");
    println!("|---|---|---:|---:|---:|---:|");
    for workload in ["pgbench", "qcow2"] {
        for protection in [Protection::None, Protection::Snapshots, Protection::SnapshotsAndMirror] {
            bench.measure(workload, protection)?;
        }
    }
    bench.regions.stop()
}

impl Bench<'_> {
    /// Prints one row. Space and writes include all copies in all regions.
    fn measure(&self, workload: &str, protection: Protection) -> Result<()> {
        let name = format!("{workload}-{protection:?}");
        let cell = Mirrored::create(&self.regions, &name)?;
        let directory = cell.directory(HOME).join("work");
        fs::create_dir(&directory)?;
        self.call(&format!("prepare_{workload}"), &directory, protection)?;
        let is_mirrored = protection == Protection::SnapshotsAndMirror;
        if is_mirrored {
            cell.add_mirror(&self.regions, &["--interval", "1s"])?;
        }
        let settled = || {
            shell::stdout(self.regions.cluster.mooseng(&["sync"]).arg(&directory))?;
            is_mirrored.then(|| cell.sync_remote(&self.regions, HOME)).transpose()?;
            anyhow::Ok([self.stored_bytes()?, self.regions.cluster.chunkserver_writes()?])
        };
        let before = settled()?;
        let steps_ms: f64 = self.call(&format!("run_{workload}"), &directory, protection)?.trim().parse()?;
        let after = settled()?;
        let [space, writes] = [0, 1].map(|at| after[at].saturating_sub(before[at]) >> 20);
        let (steps, reading) = (steps_ms / 1000.0, self.read_all(&name, &cell)?.as_secs_f64());
        println!("| {workload} | {protection:?} | {space} | {writes} | {steps:.1} | {reading:.1} |");
        Ok(())
    }

    fn call(&self, function: &str, directory: &Path, protection: Protection) -> Result<String> {
        let (mooseng, kept) =
            (self.regions.cluster.mooseng(&[]), if protection == Protection::None { 0 } else { KEPT });
        let mut command = Command::new("bash");
        command.args(["-Eeuo", "pipefail"]).arg(self.local.join("script")).arg(function);
        command.arg(mooseng.get_program()).args(mooseng.get_args());
        command.envs(mooseng.get_envs().filter_map(|(name, value)| Some((name, value?))));
        command
            .env("LOCAL", self.local)
            .env("ROUNDS", self.rounds.to_string())
            .env("SNAPSHOTS", kept.to_string());
        shell::stdout_within(command.env("LC_ALL", "C").current_dir(directory), LIMIT)
    }

    /// Returns the space that the chunkservers' directories take.
    fn stored_bytes(&self) -> Result<u64> {
        let servers = self.regions.cluster.pids().into_keys().filter(|name| name.starts_with("chunkserver"));
        let mut du = Command::new("du");
        // A file that vanishes meanwhile is no error here.
        let output = du.args(["-scB1"]).args(servers).current_dir(self.regions.cluster.data()).output()?;
        let total = String::from_utf8(output.stdout)?;
        Ok(total
            .lines()
            .last()
            .and_then(|line| line.split('\t').next())
            .context("du printed nothing")?
            .parse()?)
    }

    /// Times a read of all live files through a new mount.
    fn read_all(&self, name: &str, cell: &Mirrored) -> Result<Duration> {
        let mount = self.regions.mount(HOME, name, "")?;
        let (top, start) = (mount.point().join(cell.path.trim_start_matches('/')), Instant::now());
        shell::stdout_within(
            Command::new("find").arg(top).args(["-type", "f", "-exec", "cksum", "{}", "+"]),
            LIMIT,
        )?;
        let took = start.elapsed();
        mount.stop().map(|()| took)
    }
}
