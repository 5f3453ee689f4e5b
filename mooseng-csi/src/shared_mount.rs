//! The mount that all pods of a node share, and its upgrades.
//!
//! It runs in a pod of its own, which outlasts the driver's. Its program is a copy in the state directory, because a mount
//! upgrades to the program at the path from which it was started. A newer driver replaces that copy.

use std::convert::Infallible;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result};
use mooseng_env::mount_table;
use rustix::fs::{Mode, OFlags, StatVfsMountFlags};

use crate::config::Config;
use crate::mount_flags;
use crate::secret::{self, Certificate, Scope};
use crate::status::unless;

const OWN_PROGRAM: &str = "/proc/self/exe";
/// Pods may get their signal together with the mount, and have 30 s by default to save their state. The chart sets
/// its own limit, along with the grace period of the mount's pod.
const AWAIT_PODS: &str = "--options=x-stop-delay=60s";

fn installed(config: &Config) -> PathBuf {
    config.state.join("mooseng")
}

/// A file that exists while the mount may run another program than the installed one.
fn outdated_mark(config: &Config) -> PathBuf {
    config.state.join("upgrade-pending")
}

/// Replaces this process by the shared mount, with these mount options. Returns only if that fails.
pub fn run_mount(config: &Config, options: &[String]) -> Result<Infallible> {
    secret::create_state(config)?;
    Certificate::Client.adopt(config, Scope::Any)?;
    let file = secret::write_client_config(config, "mount.toml")?;
    let program = installed(config);
    // The error is ignored: the directory may exist, or have a dead mount on it, which the new mount detaches.
    fs::create_dir(config.mount_point()).ok();
    allow_programs(&config.state)?;
    // The image of this pod may be older than the driver's, and too old for the cluster. An installed program is
    // therefore replaced only if it does not run.
    let runs = Command::new(&program)
        .arg("--version")
        .stdout(Stdio::null())
        .status()
        .is_ok_and(|status| status.success());
    if !runs {
        install(config, "mount")?;
    }
    let mut mount = Command::new(&program);
    mount.args(["daemon", "mount", "--config"]).arg(file).arg(AWAIT_PODS);
    mount.args(options.iter().map(|option| format!("--options={option}"))).arg(config.mount_point());
    Err(mount.exec()).with_context(|| format!("run {}", program.display()))
}

/// Clears `noexec` on the state directory if that is a mount of its own. In a pod it is the container's bind mount,
/// which has inherited the flag from the node's file system. The node keeps its flag.
fn allow_programs(state: &Path) -> Result<()> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let directory =
        rustix::fs::open(state, flags, Mode::empty()).with_context(|| format!("open {}", state.display()))?;
    if !rustix::fs::fstatvfs(&directory)?.f_flag.contains(StatVfsMountFlags::NOEXEC) {
        return Ok(());
    }
    let change =
        libc::mount_attr { attr_set: 0, attr_clr: libc::MOUNT_ATTR_NOEXEC, propagation: 0, userns_fd: 0 };
    // The kernel refuses this for a directory within a mount, so the flag of a wider tree never changes.
    mount_flags::change(&directory, change).with_context(|| {
        format!(
            "{} is mounted with noexec, but the mount runs its program from there: choose another directory with \
             --state, or with the chart's stateDirectory",
            state.display()
        )
    })?;
    tracing::info!(?state, "cleared noexec on the state directory, in this mount namespace");
    Ok(())
}

/// Replaces the mount's program by this one, if they differ. Returns false as long as the mount has not installed any
/// program.
pub(crate) fn offer_program(config: &Config) -> Result<bool> {
    let Some(old) = unless(&[ErrorKind::NotFound], fs::read(installed(config)))? else { return Ok(false) };
    if old != fs::read(OWN_PROGRAM)? {
        File::create(outdated_mark(config)).context("mark the shared mount as outdated")?;
        install(config, "driver")?;
    }
    Ok(true)
}

/// Moves a running mount to the installed program, if that has changed.
pub(crate) fn upgrade(config: &Config) -> Result<()> {
    let mark = outdated_mark(config);
    let point = config.mount_point();
    if mark.exists() && mount_table::at(&point).is_some() {
        let version = mooseng_client::upgrade_mount(&point).context("upgrade the shared mount")?;
        tracing::info!(version, "upgraded the shared mount");
        fs::remove_file(mark)?;
    }
    Ok(())
}

/// Both pods of a node may do this at once, so each `writer` has a temporary file of its own.
fn install(config: &Config, writer: &str) -> Result<()> {
    let program = installed(config);
    let temporary = installed(config).with_extension(writer);
    let copy = || {
        fs::copy(OWN_PROGRAM, &temporary)?;
        File::open(&temporary)?.sync_all()?;
        fs::rename(&temporary, &program)
    };
    copy().with_context(|| format!("install {}", program.display()))
}
