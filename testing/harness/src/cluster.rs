//! A local cluster of real processes: started by `mooseng up` or one by one, killed by pid, and always torn down when
//! the guard is dropped.

mod files;
mod settings;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use rustix::process::Signal;

use self::files::{harness_file, is_ours, recorded_pids};
pub(crate) use self::files::{log_tails, logs, sweep};
use crate::network::Namespace;
use crate::{mounts, shell, wait};

const READY_LIMIT: Duration = Duration::from_secs(60);
const STOP_LIMIT: Duration = Duration::from_secs(30);
const MOUNT_LIMIT: Duration = Duration::from_secs(30);

/// The options for `mooseng up`.
#[derive(Debug, Clone)]
pub(crate) struct Options {
    pub(crate) binary: PathBuf,
    pub(crate) data: PathBuf,
    pub(crate) mount: PathBuf,
    pub(crate) port_base: u16,
    pub(crate) masters: u32,
    pub(crate) chunkservers: u32,
}

/// A running cluster; dropping it stops every process and unmounts.
pub(crate) struct Cluster {
    options: Options,
    /// Further arguments of `up`.
    flags: Vec<String>,
    up: Option<Child>,
    /// The mount daemon, once the harness has restarted it.
    mount: Option<Child>,
    /// Servers that the harness killed and restarted.
    restarted: BTreeMap<String, Child>,
    /// The daemons that have a network namespace of their own.
    hosts: BTreeMap<String, Namespace>,
}

impl Cluster {
    /// Starts a cluster on the data directory (a new one, or one that was stopped or killed) and waits until it is ready.
    pub(crate) fn start(options: &Options) -> Result<Cluster> {
        Cluster::start_with(options, &[])
    }

    /// Like `start`, with further arguments for `up`.
    pub(crate) fn start_with(options: &Options, flags: &[String]) -> Result<Cluster> {
        let cluster = Cluster::start_unchecked(options, flags)?;
        // The caller would test the local directory at the mount point.
        if let Some(line) = cluster.output()?.lines().find(|line| line.starts_with("not mounted:")) {
            bail!("the cluster is {line}");
        }
        Ok(cluster)
    }

    /// Like `start_with`, but accepts a cluster that could not use FUSE.
    pub(crate) fn start_unchecked(options: &Options, flags: &[String]) -> Result<Cluster> {
        let mut cluster = Cluster::without_daemons(options);
        cluster.flags = flags.to_vec();
        cluster.launch()?;
        Ok(cluster)
    }

    /// Returns a cluster without `up`. The caller configures each daemon, and starts it with [`restart`](Self::restart).
    pub(crate) fn on_hosts(options: &Options, hosts: BTreeMap<String, Namespace>) -> Result<Cluster> {
        for directory in ["run", "log"] {
            fs::create_dir_all(options.data.join(directory))?;
        }
        let mut cluster = Cluster::without_daemons(options);
        cluster.hosts = hosts;
        Ok(cluster)
    }

    fn without_daemons(options: &Options) -> Cluster {
        Cluster {
            options: options.clone(),
            flags: Vec::new(),
            up: None,
            mount: None,
            restarted: BTreeMap::new(),
            hosts: BTreeMap::new(),
        }
    }

    /// Starts all processes again, after `stop` or `kill_all`.
    pub(crate) fn launch(&mut self) -> Result<()> {
        let o = &self.options;
        // A directory cannot be created on a dead mount, and need not be.
        if !mounts::is_mounted(&o.mount) {
            fs::create_dir_all(&o.mount)?;
        }
        let log_path = self.harness_file("up.log");
        let log = File::create(&log_path).context("create the log of `up`")?;
        let mut up = Command::new(&o.binary);
        up.arg("up").arg("--data").arg(&o.data).arg("--mount").arg(&o.mount);
        up.arg("--port-base").arg(o.port_base.to_string()).args(&self.flags);
        up.arg("--masters").arg(o.masters.to_string()).arg("--chunkservers").arg(o.chunkservers.to_string());
        up.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).process_group(0);
        let child = up.spawn().with_context(|| format!("start {}", shell::describe(&up)))?;
        fs::write(self.up_pid_file(), child.id().to_string())?;
        let child = self.up.insert(child);
        let ready = wait::until(READY_LIMIT, "`mooseng up` to be ready", || {
            if let Some(status) = child.try_wait()? {
                bail!("`mooseng up` ended before it was ready: {status}");
            }
            Ok(fs::read_to_string(&log_path)?.lines().any(|line| line.starts_with("ready")))
        });
        ready.map_err(|error| error.context(self.log_tails()))
    }

    /// Daemons and commands that start from now on run this binary.
    pub(crate) fn use_binary(&mut self, binary: &Path) {
        binary.clone_into(&mut self.options.binary);
    }

    pub(crate) fn mount_point(&self) -> &Path {
        &self.options.mount
    }

    pub(crate) fn chunkservers(&self) -> u32 {
        self.options.chunkservers
    }

    pub(crate) fn data(&self) -> &Path {
        &self.options.data
    }

    /// Holds the pid of `mooseng up` from its start on.
    pub(crate) fn up_pid_file(&self) -> PathBuf {
        self.harness_file("up.pid")
    }

    /// `mooseng --data DATA …` with another directory than this cluster's.
    pub(crate) fn mooseng_elsewhere(&self, data: &Path, words: &[&str]) -> Command {
        let mut command = Command::new(&self.options.binary);
        command.arg("--data").arg(data).args(words);
        command
    }

    /// `mooseng --data DATA …`
    pub(crate) fn mooseng(&self, words: &[&str]) -> Command {
        self.mooseng_elsewhere(&self.options.data, words)
    }

    /// `mooseng daemon KIND --config DATA/NAME/config.toml`, as the separate daemons are started.
    pub(crate) fn daemon(&self, kind: &str, config: &Path) -> Command {
        let name = config.parent().and_then(Path::file_name).unwrap_or_default();
        let mut command = self.binary_beside(&name.to_string_lossy());
        command.args(["daemon", kind, "--config"]).arg(config);
        command
    }

    /// `mooseng --data DATA … --config DATA/NAME/config.toml`, on the host of that daemon.
    pub(crate) fn mooseng_for(&self, daemon: &str, words: &[&str]) -> Command {
        let mut command = self.binary_beside(daemon);
        command.arg("--data").arg(&self.options.data).args(words).arg("--config").arg(self.config(daemon));
        command
    }

    pub(crate) fn has_own_host(&self, daemon: &str) -> bool {
        self.hosts.contains_key(daemon)
    }

    fn binary_beside(&self, daemon: &str) -> Command {
        match self.hosts.get(daemon) {
            Some(host) => host.command(&self.options.binary),
            None => Command::new(&self.options.binary),
        }
    }

    /// Returns the pids of the cluster's live daemons by name: `master-1`, `chunkserver-2`, `mount`.
    pub(crate) fn pids(&self) -> BTreeMap<String, u32> {
        let mut pids = recorded_pids(&self.options.data);
        if let Some(mount) = &self.mount {
            pids.insert("mount".to_owned(), mount.id());
        }
        // Right after a spawn, the kernel may not show a child's command line yet. Its pid cannot have been reused.
        let is_child = |pid| self.restarted.values().chain(&self.mount).any(|child| child.id() == pid);
        pids.retain(|_, pid| if is_child(*pid) { shell::is_alive(*pid) } else { is_ours(*pid) });
        pids
    }

    /// Like `pids`, with the processes that do the work, for measurements.
    pub(crate) fn serving_pids(&self) -> BTreeMap<String, u32> {
        self.pids().into_iter().map(|(name, pid)| (name, shell::serving(pid))).collect()
    }

    /// Returns the bytes that the running chunkservers have sent to their disks.
    pub(crate) fn chunkserver_writes(&self) -> Result<u64> {
        let written = |(_, pid): (String, u32)| -> Result<u64> {
            let counters = fs::read_to_string(format!("/proc/{pid}/io"))?;
            let value = counters.lines().find_map(|line| line.strip_prefix("write_bytes: "));
            Ok(value.context("the kernel counts no I/O")?.parse()?)
        };
        self.pids().into_iter().filter(|(name, _)| name.starts_with("chunkserver")).map(written).sum()
    }

    pub(crate) fn pid(&self, name: &str) -> Result<u32> {
        self.pids().get(name).copied().with_context(|| format!("{name} is not running"))
    }

    /// Kills one daemon with `kill -9`.
    pub(crate) fn kill(&self, name: &str) -> Result<()> {
        let pid = self.pid(name)?;
        let worker = shell::serving(pid);
        shell::signal(pid, Signal::KILL);
        wait::until(STOP_LIMIT, &format!("{name} to die"), || {
            Ok(!shell::is_alive(pid) && !shell::is_alive(worker))
        })
    }

    /// Stops one daemon cleanly.
    pub(crate) fn stop_one(&self, name: &str) -> Result<()> {
        let pid = self.pid(name)?;
        shell::signal(pid, Signal::TERM);
        wait::until(STOP_LIMIT, &format!("{name} to stop"), || Ok(!shell::is_alive(pid)))
    }

    /// Returns the path of a daemon's configuration.
    pub(crate) fn config(&self, name: &str) -> PathBuf {
        self.options.data.join(name).join("config.toml")
    }

    /// Deletes everything on the disk of a stopped chunkserver.
    pub(crate) fn empty_disk(&self, server: &str) -> Result<()> {
        for entry in std::fs::read_dir(self.data().join(server).join("disk"))? {
            let path = entry?.path();
            if path.is_dir() { std::fs::remove_dir_all(path) } else { std::fs::remove_file(path) }?;
        }
        Ok(())
    }

    /// Stops a server cleanly, runs `meanwhile`, and restarts it.
    ///
    /// The new process waits as a shell before the old one stops. A process spawned while this one has files of a mount
    /// open closes them first, which flushes them, so it would wait for the very server that it is to become. The shell
    /// reports when it is past that point; a successful spawn is not enough.
    pub(crate) fn replace(&mut self, name: &str, meanwhile: impl FnOnce(&Self) -> Result<()>) -> Result<()> {
        let daemon = self.daemon(kind_of(name), &self.config(name));
        let mut command = Command::new("sh");
        command.args(["-c", "echo ready && read go && exec \"$@\" >> \"$0\" 2>&1"]).arg(self.log(name));
        command.arg(daemon.get_program()).args(daemon.get_args());
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).process_group(0);
        let mut child = command.spawn().with_context(|| format!("start a shell for {name}"))?;
        let pipes = child.stdin.take().zip(child.stdout.take()).context("a shell without pipes");
        let stopped = pipes.and_then(|(go, output)| {
            BufReader::new(output).read_line(&mut String::new())?;
            self.stop_one(name)?;
            meanwhile(self)?;
            Ok(go)
        });
        match stopped {
            Ok(mut go) => {
                self.record(name, child)?;
                Ok(writeln!(go)?)
            }
            Err(error) => {
                // The shell has lost its input and exits.
                child.wait()?;
                Err(error)
            }
        }
    }

    /// Starts a server again that was killed.
    pub(crate) fn restart(&mut self, name: &str) -> Result<()> {
        self.restart_with(name, &[])
    }

    /// Like `restart`, with these environment variables.
    pub(crate) fn restart_with(&mut self, name: &str, environment: &[(&str, &str)]) -> Result<()> {
        let log = File::options().create(true).append(true).open(self.log(name))?;
        let mut command = self.daemon(kind_of(name), &self.config(name));
        command.envs(environment.iter().copied());
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).process_group(0);
        let child = command.spawn().with_context(|| format!("start {name}"))?;
        self.record(name, child)
    }

    /// Returns the last line of a server's log.
    pub(crate) fn last_line(&self, name: &str) -> String {
        let text = fs::read_to_string(self.log(name)).unwrap_or_default();
        text.lines().last().unwrap_or_default().to_owned()
    }

    fn log(&self, name: &str) -> PathBuf {
        self.options.data.join("log").join(format!("{name}.log"))
    }

    /// Records a child process as this server.
    fn record(&mut self, name: &str, child: Child) -> Result<()> {
        fs::write(self.options.data.join("run").join(format!("{name}.pid")), child.id().to_string())?;
        if let Some(mut old) = self.restarted.insert(name.to_owned(), child) {
            old.wait().ok();
        }
        Ok(())
    }

    /// Kills everything at once with `kill -9` and removes the dead mount.
    pub(crate) fn kill_all(&mut self) {
        self.crash();
        mounts::unmount(&self.options.mount);
    }

    /// `kill -9` of everything at once, `up` first so that it restarts nothing. Leaves a dead mount behind.
    pub(crate) fn crash(&mut self) {
        self.crash_but(&[]);
    }

    /// Like `crash`, but spares the named daemons.
    pub(crate) fn crash_but(&mut self, spared: &[&str]) {
        let mut pids = self.pids();
        pids.retain(|name, _| !spared.contains(&name.as_str()));
        if let Some(up) = &self.up {
            shell::signal(up.id(), Signal::KILL);
        }
        for pid in pids.values() {
            shell::signal(*pid, Signal::KILL);
        }
        self.reap();
        wait::quietly(STOP_LIMIT, || pids.values().all(|pid| !shell::is_alive(*pid)));
    }

    /// Stops the cluster cleanly with SIGTERM to `up`. Fails if anything is left after the limit.
    pub(crate) fn stop(&mut self) -> Result<()> {
        let pids = self.pids();
        if let Some(mount) = &self.mount {
            shell::signal(mount.id(), Signal::TERM);
        }
        if let Some(up) = &self.up {
            shell::signal(up.id(), Signal::TERM);
        }
        let mut unsignalled: Vec<String> = self.restarted.keys().cloned().collect();
        let stopped = wait::quietly(STOP_LIMIT, || {
            self.reap_ended();
            // A mount needs the servers to save its data.
            let has_mount = pids.iter().any(|(name, pid)| kind_of(name) == "mount" && shell::is_alive(*pid));
            let due = unsignalled.extract_if(.., |name| !has_mount || kind_of(name) == "mount");
            for daemon in due.filter_map(|name| self.restarted.get(&name)) {
                shell::signal(daemon.id(), Signal::TERM);
            }
            self.up.is_none() && self.mount.is_none() && pids.values().all(|pid| !shell::is_alive(*pid))
        });
        if !stopped {
            let left: Vec<_> = self.pids().into_keys().collect();
            self.kill_all();
            bail!(
                "{} s after SIGTERM these are still running: {left:?} (or `up` itself)",
                STOP_LIMIT.as_secs()
            );
        }
        if !mounts::below(&self.options.mount).is_empty() {
            mounts::unmount_below(&self.options.mount);
            bail!("after an orderly stop {} was still mounted", self.options.mount.display());
        }
        Ok(())
    }

    /// Remounts with a configuration key set to this TOML value.
    pub(crate) fn remount_with(&mut self, key: &str, value: &str) -> Result<()> {
        self.set_mount_key(key, value)?;
        self.remount()
    }

    /// Sets a configuration key to this TOML value, from the next remount on.
    pub(crate) fn set_mount_key(&self, key: &str, value: &str) -> Result<()> {
        self.set_key("mount", key, value)
    }

    /// Restarts the mount daemon, to empty its caches.
    pub(crate) fn remount(&mut self) -> Result<()> {
        let pid = self.pid("mount")?;
        shell::signal(pid, Signal::TERM);
        let ended = wait::quietly(STOP_LIMIT, || {
            self.reap_ended();
            !shell::is_alive(pid)
        });
        if !ended {
            bail!("the mount daemon still runs {} s after SIGTERM", STOP_LIMIT.as_secs());
        }
        mounts::unmount(&self.options.mount);
        let log = File::options().create(true).append(true).open(self.harness_file("remount.log"))?;
        let mut command = self.daemon("mount", &self.options.data.join("mount/config.toml"));
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).process_group(0);
        let child = command.spawn().context("start the mount daemon")?;
        fs::write(self.harness_file("remount.pid"), child.id().to_string())?;
        let (child, point) = (self.mount.insert(child), &self.options.mount);
        wait::until(MOUNT_LIMIT, "the remount", || {
            if let Some(status) = child.try_wait()? {
                bail!("the mount daemon ended: {status}");
            }
            Ok(mounts::is_mounted(point))
        })
        .map_err(|error| error.context(self.log_tails()))
    }

    /// Returns the tails of all logs, for failure reports.
    pub(crate) fn log_tails(&self) -> String {
        log_tails(&self.options.data)
    }

    /// Returns the output of `up` since its last start.
    pub(crate) fn output(&self) -> Result<String> {
        Ok(fs::read_to_string(self.harness_file("up.log"))?)
    }

    /// Returns the host and port in the URL that `up` has printed for a service.
    pub(crate) fn printed_address(&self, service: &str) -> Result<String> {
        let output = self.output()?;
        let rest =
            output.lines().find_map(|line| line.trim().strip_prefix(service)?.strip_prefix(" http://"));
        Ok(rest.with_context(|| format!("`up` names no {service}: {output}"))?.trim_end_matches('/').into())
    }

    fn harness_file(&self, what: &str) -> PathBuf {
        harness_file(&self.options.data, what)
    }

    fn reap_ended(&mut self) {
        for slot in [&mut self.up, &mut self.mount] {
            if slot.as_mut().is_some_and(|child| !matches!(child.try_wait(), Ok(None))) {
                *slot = None;
            }
        }
        self.restarted.retain(|_, child| matches!(child.try_wait(), Ok(None)));
    }

    fn reap(&mut self) {
        let servers = std::mem::take(&mut self.restarted).into_values();
        for mut child in [self.mount.take(), self.up.take()].into_iter().flatten().chain(servers) {
            child.kill().ok();
            child.wait().ok();
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if self.up.is_some() || self.mount.is_some() {
            self.stop().ok();
        }
        self.reap();
        sweep(&self.options.data, &self.options.mount);
    }
}

/// The kind of a server, by its name.
fn kind_of(name: &str) -> &str {
    name.split('-').next().unwrap_or(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restarted_server_counts_whatever_its_command_line() {
        let scratch = tempfile::tempdir().unwrap();
        let (data, mount) = (scratch.path().join("data"), scratch.path().join("mnt"));
        fs::create_dir_all(data.join("run")).unwrap();
        let options =
            Options { binary: PathBuf::new(), data, mount, port_base: 0, masters: 1, chunkservers: 0 };
        let mut cluster = Cluster::without_daemons(&options);
        cluster.record("master-1", Command::new("sleep").arg("1000").spawn().unwrap()).unwrap();
        cluster.kill("master-1").unwrap();
        assert!(cluster.pid("master-1").is_err());
    }
}
