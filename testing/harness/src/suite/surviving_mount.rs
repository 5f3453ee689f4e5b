//! Checks that a mount survives its upgrade, a failed upgrade and the crash of its worker.

use std::fs::{self, Permissions};
use std::os::unix::fs::{FileExt as _, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rustix::io::Errno;
use rustix::process::Signal;

use super::applications::workload::Workload;
use super::{Context, Outcome};
use crate::cluster::Cluster;
use crate::extra_mount::{EXCLUSIVE, ExtraMount, NO_KERNEL_LEASES};
use crate::{mounts, shell, skip, wait};

const LIMIT: Duration = Duration::from_secs(180);
/// The program that holds descriptors. This process cannot, because starting a child would flush them.
const SURVIVOR: &str = include_str!("surviving_mount/survivor.py");
/// A successor that claims to be prepared, and ends when it is to take over.
const LATE_FAILURE: &str = r#"#!/usr/bin/env python3
import os, socket, sys
channel = socket.socket(fileno=int(sys.argv[1].split("=")[1]))
channel.recv(65536)
socket.send_fds(channel, [bytes([8, 5])], [os.open("/bin/false", os.O_PATH)])
channel.recv(65536)
"#;

type Step = fn(&Site) -> Result<()>;

const STEPS: [(&str, Step); 7] = [
    ("descriptors", descriptors),
    ("losses", losses),
    ("applications", applications),
    ("failures", failures),
    ("refusal", refusal),
    ("outage", outage),
    ("blocked", blocked),
];

struct Site {
    cluster: Cluster,
    scratch: PathBuf,
    binary: PathBuf,
    /// The link through which further mounts are started.
    installed: PathBuf,
}

/// Whether the kernel can resend requests.
pub(super) fn can_resend() -> bool {
    shell::kernel_is_at_least([6, 9])
}

pub(super) fn run(context: &Context) -> Result<Outcome> {
    if !can_resend() || !shell::has_program("python3") {
        return Ok(Outcome::Skipped("needs Linux 6.9 and python3".into()));
    }
    let is_selected = context.step_filter(&STEPS.map(|step| step.0))?;
    let (scratch, binary) = (context.scratch.clone(), context.binary.canonicalize()?);
    fs::set_permissions(&scratch, Permissions::from_mode(0o755))?;
    let mut site = Site { cluster: context.cluster()?, installed: scratch.join("mooseng"), scratch, binary };
    symlink(&site.binary, &site.installed)?;
    site.cluster.use_binary(&site.installed);
    for (name, step) in STEPS.into_iter().filter(|step| is_selected(step.0)) {
        step(&site).with_context(|| format!("{name}\n{}", site.cluster.log_tails()))?;
        println!("surviving_mount: {name} passed");
    }
    site.cluster.stop()?;
    Ok(Outcome::Passed)
}

impl Site {
    fn mount(&self, name: &str, settings: &str) -> Result<ExtraMount> {
        let mount = ExtraMount::start(&self.cluster, &format!("mount-{name}"), settings)?;
        rustix::fs::statfs(mount.point())?;
        Ok(mount)
    }

    /// Runs a function of the survivor in a new directory, and returns its output.
    fn survive(&self, mount: &ExtraMount, directory: &str, call: &str) -> Result<String> {
        let script = self.scratch.join("survivor.py");
        fs::write(&script, SURVIVOR)?;
        let mut python = Command::new("python3");
        python.arg(script).args([mount.point(), self.cluster.mount_point()].map(|it| it.join(directory)));
        shell::stdout_within(python.arg(mount.pid().to_string()).args(call.split(' ')), LIMIT)
    }

    /// Signals the cluster's daemons of one kind.
    fn signal_all(&self, kind: &str, signal: Signal) {
        let pids = self.cluster.pids();
        pids.iter().filter(|it| it.0.starts_with(kind)).for_each(|it| shell::signal(*it.1, signal));
    }

    fn install(&self, program: &Path) -> Result<()> {
        fs::remove_file(&self.installed)?;
        Ok(symlink(program, &self.installed)?)
    }

    fn upgrade(&self, mount: &ExtraMount) -> Result<String> {
        shell::stdout_within(Command::new(&self.binary).arg("upgrade-mount").arg(mount.point()), LIMIT)
    }

    fn refuses_upgrade(&self, mount: &ExtraMount, reason: &str) -> Result<()> {
        let error = format!("{:#}", self.upgrade(mount).err().context("the upgrade succeeded")?);
        ensure!(error.contains(reason), "expected {reason:?}: {error}");
        Ok(())
    }
}

/// Kills the worker, and waits for the next one or for the end of the supervisor.
fn crash(mount: &ExtraMount) -> Result<()> {
    let (supervisor, worker) = (mount.pid(), shell::serving(mount.pid()));
    shell::signal(worker, Signal::KILL);
    wait::until(LIMIT, "the next worker", || {
        Ok(![supervisor, worker].contains(&shell::serving(supervisor)) || !shell::is_alive(supervisor))
    })
}

fn stop_cleanly(mut mount: ExtraMount) -> Result<()> {
    mount.signal(Signal::TERM);
    let status = mount.wait()?;
    ensure!(status.success() && !mounts::is_mounted(mount.point()), "the mount ended with {status}");
    Ok(())
}

fn descriptors(site: &Site) -> Result<()> {
    for (name, settings) in [("plain", ""), ("exclusive", EXCLUSIVE), ("cell", NO_KERNEL_LEASES)] {
        if name == "cell" {
            site.cluster.admin(&["cell", "create", "/cell"])?;
        }
        let mount = site.mount(name, settings)?;
        for event in ["upgrade", "crash"] {
            site.survive(&mount, &format!("{name}/{event}"), &format!("descriptors {event}"))?;
        }
        stop_cleanly(mount)?;
    }
    Ok(())
}

fn losses(site: &Site) -> Result<()> {
    for call in ["caches", "lost_data", "lost_by_another", "lost_names", "once upgrade", "once crash"] {
        let name = call.replace([' ', '_'], "-");
        let mount = site.mount(&name, "close_delay_ms = 500\nname_delay_ms = 500")?;
        site.survive(&mount, &name, call)?;
        mount.stop()?;
    }
    let mount = site.mount("lost-end", EXCLUSIVE)?;
    site.survive(&mount, "lost-end", "lost_end")?;
    mount.stop()
}

fn applications(site: &Site) -> Result<()> {
    if !rustix::process::geteuid().is_root() || !Path::new("/usr/lib/postgresql").exists() {
        skip::note("surviving_mount: the applications need root and the package postgresql");
        return Ok(());
    }
    let mount = site.mount("applications", "")?;
    let mut workload =
        Workload::start([mount.point(), site.cluster.mount_point()], &site.scratch.join("local"))?;
    workload.wait_for_progress()?;
    let pauses = site.survive(&mount, "pauses", "pauses upgrade")?;
    println!("surviving_mount: upgrades under PostgreSQL paused a writer for {} ms", pauses.trim());
    workload.wait_for_progress().context("after the upgrades")?;
    workload.stop()?;
    workload.check(site.cluster.mount_point())?;
    stop_cleanly(mount)
}

fn failures(site: &Site) -> Result<()> {
    let mut mount = site.mount("failures", "")?;
    let (worker, other) = (shell::serving(mount.pid()), site.scratch.join("other"));
    fs::remove_file(site.cluster.config("mount-failures"))?;
    for (program, reason) in [(&*other, "No such file"), (Path::new("/bin/false"), "has ended")] {
        site.install(program)?;
        site.refuses_upgrade(&mount, reason)?;
    }
    ensure!(shell::serving(mount.pid()) == worker, "the old worker has not gone on");
    crash(&mount)?;
    fs::write(mount.point().join("failures"), "kept")?;
    fs::write(&other, LATE_FAILURE)?;
    fs::set_permissions(&other, Permissions::from_mode(0o755))?;
    site.install(&other)?;
    site.refuses_upgrade(&mount, "the previous one serves")?;
    fs::copy(&site.binary, &other)?;
    site.upgrade(&mount)?;
    let program = || fs::read_link(format!("/proc/{}/exe", shell::serving(mount.pid())));
    ensure!(program()? == other.canonicalize()?, "the worker runs {:?}", program());
    ensure!(fs::read(mount.point().join("failures"))? == b"kept", "the content differs");
    wait::until(LIMIT, "a crash loop to undo the upgrade", || {
        crash(&mount)?;
        Ok(program()? == site.binary)
    })?;
    wait::until(LIMIT, "a crash loop to end the mount", || {
        crash(&mount).map(|()| !shell::is_alive(mount.pid()))
    })?;
    ensure!(mount.wait()?.code() == Some(1), "a mount that gave up did not exit with 1");
    site.install(&site.binary)
}

/// A successor without access fails calls, and goes on trying until it is unmounted.
fn refusal(site: &Site) -> Result<()> {
    let file = site.scratch.join("survivor.pem").display().to_string();
    site.cluster.admin(&["export", "create", "survivor", "/", "--squash=none", "--output", &file])?;
    let mut mount = site.mount("refusal", &format!("certificate_file = {file:?}"))?;
    site.survive(&mount, "refusal", "locked_out")?;
    site.upgrade(&mount)?;
    site.cluster.admin(&["export", "change", "survivor", "--network", "192.0.2.0/24"])?;
    let is_refused = || Ok(rustix::fs::statfs(mount.point()).err() == Some(Errno::ACCESS));
    wait::until(LIMIT, "the refusal", is_refused)?;
    crash(&mount)?;
    wait::until(LIMIT, "the refusal after a crash", is_refused)?;
    site.refuses_upgrade(&mount, "does not allow")?;
    shell::stdout_within(Command::new(&site.binary).arg("umount").arg(mount.point()), LIMIT)?;
    mount.wait().map(drop)
}

/// Without masters an upgrade is refused, and a recovery waits, fails a soft mount's calls, or is stopped.
fn outage(site: &Site) -> Result<()> {
    let (mount, mut stopped) = (site.mount("outage", "")?, site.mount("stopped", "retry_ms = 8000")?);
    let worker = shell::serving(mount.pid());
    site.signal_all("master", Signal::STOP);
    let during = site.refuses_upgrade(&mount, "not upgraded").and_then(|()| {
        ensure!(shell::serving(mount.pid()) == worker, "the old worker has not gone on");
        crash(&mount).and(crash(&stopped))?;
        let listing = shell::stdout_within(Command::new("ls").arg(stopped.point()).env("LC_ALL", "C"), LIMIT);
        ensure!(format!("{listing:?}").contains("Input/output error"), "a soft mount gave {listing:?}");
        stopped.signal(Signal::TERM);
        ensure!(stopped.wait()?.code() == Some(1) && !mounts::is_mounted(stopped.point()), "no clean stop");
        Ok(())
    });
    site.signal_all("master", Signal::CONT);
    during?;
    fs::write(mount.point().join("outage"), "over")?;
    stop_cleanly(mount)
}

/// A worker cannot exit while one of its threads waits for a page or a directory. That makes no program hang.
fn blocked(site: &Site) -> Result<()> {
    let apart = ExtraMount::start_in_pid_namespace(&site.cluster, "mount-blocked-apart", "")?;
    for mut mount in [site.mount("blocked", "")?, mount_without_ledger(site)?].into_iter().chain(apart) {
        let file = fs::File::create(site.cluster.mount_point().join("blocked"))?;
        file.write_all_at(&vec![b'x'; 2 << 20], 0)?;
        file.sync_all()?;
        drop(file);
        let stopped = stop_while_blocked(site, &mut mount);
        for kind in ["master", "chunkserver"] {
            site.signal_all(kind, Signal::CONT);
        }
        stopped?;
    }
    let (mut mount, stalled) = (site.mount("listing", "")?, site.mount("stalled", "")?);
    let call =
        format!("stop_behind_a_listing {} {}", stalled.point().display(), shell::serving(stalled.pid()));
    site.survive(&mount, "listing", &call)?;
    ensure!(mount.wait()?.success(), "a stop that has lost nothing has failed");
    stalled.stop()
}

/// The limit on the size of files leaves no room for a ledger. The mount also inherits an ignored `SIGCHLD`.
fn mount_without_ledger(site: &Site) -> Result<ExtraMount> {
    let (wrapper, binary) = (site.scratch.join("limited"), site.binary.display());
    let command = format!("exec env --ignore-signal=CHLD prlimit --fsize=1000000 '{binary}' \"$@\"");
    fs::write(&wrapper, format!("#!/bin/sh\n{command}\n"))?;
    fs::set_permissions(&wrapper, Permissions::from_mode(0o755))?;
    site.install(&wrapper)?;
    let mount = site.mount("no-ledger", "");
    site.install(&site.binary).and(mount)
}

fn stop_while_blocked(site: &Site, mount: &mut ExtraMount) -> Result<()> {
    site.signal_all("chunkserver", Signal::STOP);
    let mut reader = Command::new("cat");
    reader.arg(mount.point().join("blocked")).stdout(Stdio::null()).stderr(Stdio::null());
    let (mut reader, worker) = (reader.spawn()?, shell::serving(mount.pid()));
    let waits_for_page = |thread: fs::DirEntry| {
        fs::read_to_string(thread.path().join("wchan")).is_ok_and(|it| it.contains("folio"))
    };
    wait::until(LIMIT, "an invalidation to wait for the reader", || {
        // A change of the attributes drops the pages of an open file.
        shell::stdout(Command::new("touch").arg("-c").arg(site.cluster.mount_point().join("blocked")))?;
        Ok(fs::read_dir(format!("/proc/{worker}/task"))?.flatten().any(waits_for_page))
    })?;
    site.signal_all("master", Signal::STOP);
    crash(mount)?;
    mount.signal(Signal::TERM);
    wait::until(LIMIT, "the reader to fail", || Ok(reader.try_wait()?.is_some()))?;
    ensure!(mount.wait()?.code() == Some(1) && !reader.wait()?.success(), "the stop was not reported");
    Ok(())
}
