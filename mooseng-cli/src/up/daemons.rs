//! The child processes of `up`.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Seek as _, SeekFrom};
use std::net::SocketAddr;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use mooseng_env::metrics::LISTEN_VARIABLE;
use mooseng_env::{Clock as _, SystemClock, procfs};
use mooseng_protocol::transport::PROXY_VARIABLE;
use rustix::process::{Pid, Signal, kill_process, test_kill_process};

use super::system;
use crate::layout::{Layout, config_path};

/// How long a daemon may take to stop before it is killed.
const STOP_MAX: Duration = Duration::from_secs(15);
/// The same for a mount that has detached, and so is not stuck. It tries for 60 s to save its dirty data.
const MOUNT_STOP_MAX: Duration = Duration::from_secs(70);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug)]
struct Daemon {
    name: String,
    kind: &'static str,
    region: Option<u8>,
    proxy: Option<SocketAddr>,
    /// The default of its `metrics_listen`.
    metrics: Option<SocketAddr>,
    mount_point: Option<PathBuf>,
    child: Option<Child>,
    /// The length of its log at its last start, if it has had one.
    log_start: Option<u64>,
}

/// All daemons in start order: masters, chunkservers, mounts. They stop in reverse order.
#[derive(Debug)]
pub(crate) struct Daemons {
    data: PathBuf,
    daemons: Vec<Daemon>,
}

impl Daemons {
    /// Lists the daemons of `layout` without starting them. Fails if any still run from an earlier start.
    pub(crate) fn new(data: &Path, layout: &Layout, mount: &Path) -> anyhow::Result<Self> {
        for dir in ["run", "log"] {
            fs::create_dir_all(data.join(dir))
                .with_context(|| format!("create {}", data.join(dir).display()))?;
        }
        let metrics = super::metrics::addresses(layout, &layout.mounts(mount));
        let daemon = |name: &str, kind, region, mount_point| Daemon {
            name: name.to_owned(),
            kind,
            region,
            proxy: layout.proxy(region),
            metrics: metrics.get(name).copied(),
            mount_point,
            child: None,
            log_start: None,
        };
        let masters = layout.masters.iter().map(|master| daemon(&master.name, "master", master.region, None));
        let servers = layout
            .chunkservers
            .iter()
            .map(|chunkserver| daemon(&chunkserver.name, "chunkserver", chunkserver.region, None));
        let mounts = layout.mounts(mount).into_iter();
        let mounts = mounts.map(|mount| daemon(&mount.name, "mount", mount.region, Some(mount.point)));
        let daemons = Self { data: data.to_owned(), daemons: masters.chain(servers).chain(mounts).collect() };
        let running: Vec<String> =
            daemons.daemons.iter().filter_map(|daemon| daemons.leftover_pid(&daemon.name)).collect();
        ensure!(
            running.is_empty(),
            "daemons of this cluster are still running: stop them with kill {}",
            running.join(" ")
        );
        Ok(daemons)
    }

    /// Returns the pid of a daemon that an earlier `up` left running.
    fn leftover_pid(&self, name: &str) -> Option<String> {
        let pid: i32 = fs::read_to_string(self.pid_file(name)).ok()?.trim().parse().ok()?;
        let exists = test_kill_process(Pid::from_raw(pid)?).is_ok();
        if !exists {
            return None;
        }
        // The pid may have been reused, so the process must have the daemon's configuration among its arguments.
        let config = config_path(&self.data, name);
        let ours = procfs::arguments(pid.cast_unsigned()).contains(&config.into_os_string());
        ours.then(|| pid.to_string())
    }

    fn pid_file(&self, name: &str) -> PathBuf {
        crate::layout::pid_path(&self.data, name)
    }

    fn log_file(&self, name: &str) -> PathBuf {
        self.data.join("log").join(format!("{name}.log"))
    }

    /// Where the logs are, for messages.
    pub(crate) fn logs(&self) -> String {
        self.data.join("log").display().to_string()
    }

    /// Starts masters and chunkservers.
    pub(crate) fn start_servers(&mut self) -> anyhow::Result<()> {
        let names: Vec<String> = self
            .daemons
            .iter()
            .filter(|daemon| daemon.kind != "mount")
            .map(|daemon| daemon.name.clone())
            .collect();
        names.iter().try_for_each(|name| self.start(name))
    }

    /// Starts the daemons of a region, or of all, that are not running. Returns their names.
    pub(crate) fn start_dead(&mut self, region: Option<u8>) -> anyhow::Result<Vec<String>> {
        self.reap()?;
        let is_dead =
            |daemon: &&Daemon| daemon.child.is_none() && (region.is_none() || daemon.region == region);
        let names: Vec<String> =
            self.daemons.iter().filter(is_dead).map(|daemon| daemon.name.clone()).collect();
        for name in &names {
            self.start(name)?;
        }
        Ok(names)
    }

    /// Kills the daemons of a region at once, and returns their names. Its mount point stays dead, so that programs get
    /// an error and do not write to the directory beneath it.
    pub(crate) fn kill_region(&mut self, region: u8) -> anyhow::Result<Vec<String>> {
        let names = self.names_in(region, true);
        let daemons = self.daemons.iter_mut().filter(|daemon| daemon.region == Some(region));
        let mut children: Vec<Child> = daemons.filter_map(|daemon| daemon.child.take()).collect();
        for child in &children {
            signal(child, Signal::KILL);
        }
        for child in &mut children {
            child.wait().map(drop)?;
        }
        Ok(names)
    }

    /// The names of a region's running daemons, or of its others.
    pub(crate) fn names_in(&self, region: u8, running: bool) -> Vec<String> {
        let is_wanted = |daemon: &&Daemon| daemon.region == Some(region) && daemon.child.is_some() == running;
        self.daemons.iter().filter(is_wanted).map(|daemon| daemon.name.clone()).collect()
    }

    /// The name and the mount point of a region's mount.
    pub(crate) fn mount_of(&self, region: u8) -> Option<(String, PathBuf)> {
        let mut daemons = self.daemons.iter().filter(|daemon| daemon.region == Some(region));
        daemons.find_map(|daemon| Some((daemon.name.clone(), daemon.mount_point.clone()?)))
    }

    /// Starts one daemon.
    pub(crate) fn start(&mut self, name: &str) -> anyhow::Result<()> {
        let pid_file = self.pid_file(name);
        let log_file = self.log_file(name);
        let log = File::options().create(true).append(true).open(&log_file);
        let log = log.with_context(|| format!("open {}", log_file.display()))?;
        let daemon = self.daemons.iter_mut().find(|daemon| daemon.name == name).context("no such daemon")?;
        if let Some(point) = &daemon.mount_point {
            system::clear_dead_mount(point)?;
            fs::create_dir_all(point).with_context(|| format!("create {}", point.display()))?;
        }
        daemon.log_start = Some(log.metadata()?.len());
        let child = Command::new(std::env::current_exe().context("locate the mooseng executable")?)
            .env_remove(PROXY_VARIABLE)
            .envs(daemon.proxy.map(|proxy| (PROXY_VARIABLE, proxy.to_string())))
            .envs(daemon.metrics.map(|address| (LISTEN_VARIABLE, address.to_string())))
            .args(["daemon", daemon.kind, "--config"])
            .arg(config_path(&self.data, name))
            // A separate process group keeps Ctrl-C from the daemons, so that `up` stops them in order.
            .process_group(0)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
            .with_context(|| format!("start {name}"))?;
        fs::write(&pid_file, format!("{}\n", child.id()))
            .with_context(|| format!("write {}", pid_file.display()))?;
        daemon.child = Some(child);
        Ok(())
    }

    /// Fails with the last log line of a daemon that has died.
    pub(crate) fn ensure_all_alive(&mut self) -> anyhow::Result<()> {
        if let Some(name) = self.reap()?.first() {
            let last = last_line(&self.log_file(name)).unwrap_or_default();
            bail!("{name} did not start: {last}");
        }
        Ok(())
    }

    /// Returns the error message, such as "Permission denied", if the system has forbidden a mount's last start.
    pub(crate) fn mount_refusal(&self) -> Option<&'static str> {
        self.daemons.iter().filter(|daemon| daemon.kind == "mount").find_map(|mount| {
            let mut log = File::open(self.log_file(&mount.name)).ok()?;
            log.seek(SeekFrom::Start(mount.log_start?)).ok()?;
            system::refusal(&std::io::read_to_string(log).ok()?)
        })
    }

    /// Stops any mounts, and never starts them again.
    pub(crate) fn omit_mounts(&mut self) -> anyhow::Result<()> {
        self.stop_kind("mount")?;
        for mount in self.daemons.iter().filter(|daemon| daemon.kind == "mount") {
            // It may not have started.
            drop(fs::remove_file(self.pid_file(&mount.name)));
        }
        self.daemons.retain(|daemon| daemon.kind != "mount");
        Ok(())
    }

    /// Returns the daemons that have died since the last call.
    pub(crate) fn reap(&mut self) -> anyhow::Result<Vec<String>> {
        let mut dead = Vec::new();
        for daemon in &mut self.daemons {
            let Some(child) = &mut daemon.child else { continue };
            if let Some(status) = child.try_wait()? {
                tracing::debug!(
                    "part.name" = daemon.name,
                    signal = status.signal(),
                    code = status.code(),
                    "daemon exited"
                );
                daemon.child = None;
                dead.push(daemon.name.clone());
            }
        }
        Ok(dead)
    }

    /// Stops all daemons in order: the mounts, so that everything is flushed, then chunkservers, then masters.
    pub(crate) fn stop(&mut self) -> anyhow::Result<()> {
        let mut failures = Vec::new();
        for kind in ["mount", "chunkserver", "master"] {
            failures.extend(self.stop_kind(kind)?);
        }
        for daemon in &self.daemons {
            // The file may already be gone.
            drop(fs::remove_file(self.pid_file(&daemon.name)));
        }
        ensure!(failures.is_empty(), "{}", failures.join("; "));
        Ok(())
    }

    /// Stops the daemons of one kind. Returns a message for each that had to be killed, and for a mount that lost data.
    fn stop_kind(&mut self, kind: &str) -> anyhow::Result<Vec<String>> {
        let clock = SystemClock::default();
        let is_mount = kind == "mount";
        // A mount that has detached is saving its dirty data, and gets more time before it is killed.
        let is_saving = |point: &Path| {
            clock.monotonic() < MOUNT_STOP_MAX && matches!(system::is_mounted(point), Ok(false))
        };
        let mut failures = Vec::new();
        // The first pass sends `SIGTERM` to every daemon. Later passes reap them, and kill those that take too long.
        let mut signalled = false;
        loop {
            let mut running = self
                .daemons
                .iter_mut()
                .filter(|daemon| daemon.kind == kind && daemon.child.is_some())
                .peekable();
            if running.peek().is_none() {
                return Ok(failures);
            }
            for daemon in running {
                let Some(child) = &mut daemon.child else { continue };
                if let Some(status) = child.try_wait()? {
                    if is_mount && signalled && status.code().is_some_and(|code| code != 0) {
                        let log = self.data.join("log").join(format!("{}.log", daemon.name));
                        failures.push(format!("the mount exited with unsaved data; see {}", log.display()));
                    }
                    daemon.child = None;
                } else if !signalled {
                    signal(child, Signal::TERM);
                } else if clock.monotonic() > STOP_MAX
                    && !daemon.mount_point.as_deref().is_some_and(is_saving)
                {
                    signal(child, Signal::KILL);
                    child.wait()?;
                    failures.push(format!("{} did not stop and had to be killed", daemon.name));
                    daemon.child = None;
                }
            }
            signalled = true;
            clock.sleep(POLL_INTERVAL);
        }
    }
}

fn signal(child: &Child, signal: Signal) {
    let pid = i32::try_from(child.id()).ok().and_then(Pid::from_raw);
    if let Some(Err(error)) = pid.map(|pid| kill_process(pid, signal)) {
        // It has exited meanwhile and is reaped next.
        tracing::debug!(%error, "failed to signal a daemon");
    }
}

fn last_line(path: &Path) -> Option<String> {
    BufReader::new(File::open(path).ok()?)
        .lines()
        .map_while(Result::ok)
        .filter(|line| !line.trim().is_empty())
        .last()
}
