//! An additional mount of a running cluster, with its own settings, unmounted when its guard is dropped.

use std::fs::{self, File};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use rustix::process::Signal;
use rustix::thread::{UnshareFlags, unshare_unsafe};

use crate::cluster::Cluster;
use crate::{mounts, shell, wait};

const MOUNT_LIMIT: Duration = Duration::from_secs(30);
const STOP_LIMIT: Duration = Duration::from_secs(30);

/// Settings that disable kernel caching of names and attributes.
pub(crate) const NO_KERNEL_LEASES: &str = "kernel_leases = false";
/// Settings that let the kernel batch writes.
pub(crate) const EXCLUSIVE: &str = "exclusive = true";

/// A mount daemon and its mount point.
pub(crate) struct ExtraMount {
    child: Child,
    point: PathBuf,
    pid_file: PathBuf,
}

impl ExtraMount {
    /// Mounts the cluster beside its own mount point; `settings` are lines of TOML, added to what the cluster's own mount has.
    pub(crate) fn start(cluster: &Cluster, name: &str, settings: &str) -> Result<ExtraMount> {
        ExtraMount::start_like(cluster, "mount", name, settings, None)
    }

    /// Like `start`, with the configuration of the mount `template`, and perhaps an environment variable.
    pub(crate) fn start_like(
        cluster: &Cluster,
        template: &str,
        name: &str,
        settings: &str,
        variable: Option<(&str, String)>,
    ) -> Result<ExtraMount> {
        ExtraMount::launch(cluster, template, name, settings, |command| command.envs(variable))
    }

    /// Like `start`, with these environment variables.
    pub(crate) fn start_with_environment(
        cluster: &Cluster,
        name: &str,
        variables: &[(&str, &str)],
    ) -> Result<ExtraMount> {
        ExtraMount::launch(cluster, "mount", name, "", |command| command.envs(variables.iter().copied()))
    }

    /// Like `start`, with a certificate instead of the client key.
    pub(crate) fn start_with_certificate(cluster: &Cluster, name: &str, file: &str) -> Result<ExtraMount> {
        ExtraMount::start(cluster, name, &format!("certificate_file = {file:?}"))
    }

    /// Like `start`, for a directory of the file system, given relative to its root.
    pub(crate) fn start_at(cluster: &Cluster, name: &str, subdirectory: &str) -> Result<ExtraMount> {
        ExtraMount::start_at_with(cluster, name, subdirectory, "")
    }

    /// Like `start_at`, with further settings.
    pub(crate) fn start_at_with(
        cluster: &Cluster,
        name: &str,
        subdirectory: &str,
        settings: &str,
    ) -> Result<ExtraMount> {
        let source = format!("--source=:/{subdirectory}");
        ExtraMount::launch(cluster, "mount", name, settings, |command| command.arg(source))
    }

    /// Like `start`, for a mount to which every caller has pid 0. Notes a skipped check if that is not permitted.
    #[expect(unsafe_code, reason = "unshare(2) has no safe wrapper")]
    pub(crate) fn start_in_pid_namespace(
        cluster: &Cluster,
        name: &str,
        settings: &str,
    ) -> Result<Option<ExtraMount>> {
        // SAFETY: the flag affects only the processes that this thread starts.
        let start = || match unsafe { unshare_unsafe(UnshareFlags::NEWPID) } {
            Ok(()) => ExtraMount::start(cluster, name, settings).map(Some),
            Err(error) => {
                crate::skip::note(format!("callers with pid 0 need a pid namespace: {error}"));
                Ok(None)
            }
        };
        std::thread::scope(|scope| scope.spawn(start).join()).ok().context("starting a mount panicked")?
    }

    fn launch(
        cluster: &Cluster,
        template: &str,
        name: &str,
        settings: &str,
        adjust: impl FnOnce(&mut Command) -> &mut Command,
    ) -> Result<ExtraMount> {
        let data = cluster.data();
        let point = cluster.mount_point().with_extension(name);
        fs::create_dir_all(&point)?;
        let own = cluster.config(template);
        let own = fs::read_to_string(&own).with_context(|| format!("read {}", own.display()))?;
        let config = data.join(name).join("config.toml");
        fs::create_dir_all(data.join(name))?;
        fs::write(&config, configuration(&own, name, &point, settings))?;
        let log =
            File::options().create(true).append(true).open(data.join("log").join(format!("{name}.log")))?;
        let mut command = cluster.daemon("mount", &config);
        adjust(&mut command).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).process_group(0);
        let child = command.spawn().with_context(|| format!("start {name}"))?;
        // The pid file lets a sweep find the daemon if this process is killed.
        let pid_file = data.join("run").join(format!("{name}.pid"));
        fs::write(&pid_file, child.id().to_string())?;
        let mut mount = ExtraMount { child, point, pid_file };
        wait::until(MOUNT_LIMIT, &format!("{name} to be mounted"), || {
            if let Some(status) = mount.child.try_wait()? {
                bail!("{name} ended: {status}");
            }
            Ok(mounts::is_mounted(&mount.point))
        })
        .map_err(|error| error.context(cluster.log_tails()))?;
        Ok(mount)
    }

    pub(crate) fn point(&self) -> &Path {
        &self.point
    }

    /// Returns the id of its supervisor.
    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Sends it a signal.
    pub(crate) fn signal(&self, signal: Signal) {
        shell::signal(self.child.id(), signal);
    }

    /// Stops the daemon cleanly, saving all written data.
    pub(crate) fn stop(mut self) -> Result<()> {
        shell::signal(self.child.id(), Signal::TERM);
        self.wait().map(drop)
    }

    /// Waits until the daemon has exited.
    pub(crate) fn wait(&mut self) -> Result<ExitStatus> {
        let child = &mut self.child;
        wait::until(STOP_LIMIT, "a mount daemon to end", || Ok(child.try_wait()?.is_some()))?;
        Ok(child.wait()?)
    }
}

impl Drop for ExtraMount {
    fn drop(&mut self) {
        self.child.kill().ok();
        self.child.wait().ok();
        mounts::abort(&self.point);
        mounts::unmount(&self.point);
        fs::remove_file(&self.pid_file).ok();
    }
}

/// Returns the cluster's mount configuration with another name and mount point, and extra settings. A credential among
/// them replaces the cluster's.
pub(crate) fn configuration(own: &str, name: &str, point: &Path, settings: &str) -> String {
    const CREDENTIALS: [&str; 2] = ["client_key_file", "certificate_file"];
    let has_credential = CREDENTIALS.iter().any(|key| settings.contains(key));
    let replaced = |line: &&str| {
        let key = line.split('=').next().unwrap_or_default().trim();
        !(matches!(key, "name" | "mount_point" | "metrics_listen")
            || has_credential && CREDENTIALS.contains(&key))
    };
    let rest: Vec<&str> = own.lines().filter(replaced).collect();
    format!("name = {name:?}\nmount_point = {point:?}\n{}\n{settings}\n", rest.join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn configuration_overrides_name_and_mount_point() {
        let own = "name = \"mount\"\nmasters = [\"a:1\"]\nmount_point = \"/x\"\n";
        assert_eq!(
            configuration(own, "b", Path::new("/y"), "attr_timeout_ms = 0"),
            "name = \"b\"\nmount_point = \"/y\"\nmasters = [\"a:1\"]\nattr_timeout_ms = 0\n"
        );
    }
}
