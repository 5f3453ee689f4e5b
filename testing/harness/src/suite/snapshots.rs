//! Snapshots and clones on real mounts, of every kind of file and of a PostgreSQL that runs under faults.

mod frozen_writer;

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use rustix::process::Signal;

use super::{Context, Outcome};
use crate::cluster::Cluster;
use crate::extra_mount::ExtraMount;
use crate::{shell, status, wait};

const LIMIT: Duration = Duration::from_secs(240);
const SCRIPT: &str = concat!(
    "cli=(\"${@:2}\"); mooseng() { \"${cli[@]}\" \"$@\"; }; trap 'echo \"failed: $BASH_COMMAND\" >&2' ERR\n",
    include_str!("../../applications/snapshots.sh"),
    include_str!("../../applications/postgres-snapshots.sh"),
    "$1"
);

/// Calls the functions of the script.
struct Script {
    mooseng: Command,
    mounts: [PathBuf; 2],
    /// The directory that holds the disks.
    data: PathBuf,
    local: tempfile::TempDir,
}

impl Script {
    fn call(&self, function: &str, limit: Duration) -> Result<()> {
        let mut command = Command::new("bash");
        command.args(["-Eeuo", "pipefail"]).arg(self.local.path().join("script")).arg(function);
        command.arg(self.mooseng.get_program()).args(self.mooseng.get_args());
        command.envs(self.mooseng.get_envs().filter_map(|(name, value)| Some((name, value?))));
        command
            .env("LC_ALL", "C")
            .env("LOCAL", self.local.path())
            .env("OTHER", &self.mounts[1])
            .env("DATA", &self.data);
        shell::stdout_within(command.current_dir(&self.mounts[0]), limit).map(drop)
    }
}

pub(super) fn run(context: &Context) -> Result<Outcome> {
    if !rustix::process::geteuid().is_root() || !Path::new("/usr/lib/postgresql").exists() {
        return Ok(Outcome::Skipped("needs root and the package postgresql".into()));
    }
    let mut cluster = Cluster::start(&context.options())?;
    let other = ExtraMount::start(&cluster, "other", "")?;
    let mounts = [cluster.mount_point().to_owned(), other.point().to_owned()];
    let script = Script {
        mooseng: cluster.mooseng(&[]),
        mounts,
        data: cluster.data().to_owned(),
        local: tempfile::tempdir()?,
    };
    fs::write(script.local.path().join("script"), SCRIPT)?;
    fs::set_permissions(script.local.path(), fs::Permissions::from_mode(0o1777))?;
    for function in [
        "first_copies",
        "kinds",
        "rolling",
        "access",
        "restore",
        "restore_within_quota",
        "jobs_on_trees",
        "limited_memory",
        "schedule",
        "backup",
    ] {
        script.call(function, LIMIT)?;
    }
    backup_mounts(&cluster, &script)?;
    frozen_writer::run(&cluster)?;
    let rounds = if context.full { 20 } else { 3 };
    thread::scope(|scope| {
        let load = scope.spawn(|| script.call("load", 4 * LIMIT));
        let taken = (0..rounds).try_for_each(|round| {
            wait::until(LIMIT, "transactions", || {
                Ok(load.is_finished() || fs::remove_file(script.local.path().join("running")).is_ok())
            })?;
            take_under_fault(&mut cluster, &script, round)
        });
        fs::write(script.local.path().join("stop"), "")?;
        load.join().map_err(|_| anyhow!("the load panicked"))?.and(taken)
    })?;
    script.call("rm -r db/*", LIMIT)?;
    // Each check removes its snapshot, so they go out of order.
    (1..=rounds).try_for_each(|step| script.call(&format!("check {}", step * 7 % rounds), LIMIT))?;
    script.call("space_returns", LIMIT)?;
    shell::stdout(&mut cluster.mooseng(&["fsck"]))?;
    script.call("damaged_stack", LIMIT)?;
    Ok(Outcome::Passed)
}

fn backup_mounts(cluster: &Cluster, script: &Script) -> Result<()> {
    script.call("prepare_backups", LIMIT)?;
    for (snapshot, changed_files) in [(1, 3), (2, 0)] {
        let (name, directory) = (format!("backup{snapshot}"), format!("b/.snapshots/{snapshot}"));
        let mount =
            ExtraMount::start_at_with(cluster, &name, &directory, "backup = true\noptions = ['suid']")?;
        script.call(
            &format!("incremental_tar {snapshot} {} {changed_files}", mount.point().display()),
            LIMIT,
        )?;
        mount.stop()?;
    }
    script.call("check_backups", LIMIT)
}

fn take_under_fault(cluster: &mut Cluster, script: &Script, round: u32) -> Result<()> {
    let victim = match round % 3 {
        0 => status::Status::query(cluster.mooseng(&[]))?.leader.context("no leader")?,
        _ => cluster
            .pids()
            .into_keys()
            .filter(|name| name.starts_with("chunk"))
            .nth(round as usize / 3 % 3)
            .context("no chunkserver")?,
    };
    thread::scope(|scope| {
        let taking = scope.spawn(|| script.call(&format!("take {round}"), LIMIT));
        wait::sleep(Duration::from_millis(15) * round)?;
        if round % 3 == 2 {
            shell::signal(cluster.pid(&victim)?, Signal::STOP);
            let slept = wait::sleep(Duration::from_secs(2));
            shell::signal(cluster.pid(&victim)?, Signal::CONT);
            slept?;
        } else {
            cluster.kill(&victim)?;
            cluster.restart(&victim)?;
        }
        taking.join().map_err(|_| anyhow!("a snapshot panicked"))?
    })
}
