//! The three master processes: their files, their start and end, and what the kernel knows about them.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use mooseng_env::procfs;
use mooseng_env::secret::Secret;
use mooseng_protocol::principal::{Keyring, Role};
use rustix::process::{Pid, Signal, kill_process};

use crate::link::MASTERS;
use crate::wait;

const CLUSTER_ID: &str = "5ca1e5ca1e5ca1e5ca1e5ca1e5ca1e00";
const STOP_LIMIT: Duration = Duration::from_secs(120);

/// The masters, by index from 0. Dropping this kills them.
#[derive(Debug)]
pub(crate) struct Masters {
    binary: PathBuf,
    directory: PathBuf,
    port: u16,
    processes: [Option<Child>; MASTERS],
}

impl Masters {
    /// Writes the configurations, and the keys unless `directory` has them. Starts nothing.
    pub(crate) fn prepare(binary: &Path, directory: &Path, port: u16) -> Result<(Self, Keyring)> {
        let binary = binary.canonicalize().with_context(|| format!("find {}", binary.display()))?;
        fs::create_dir_all(directory)?;
        let masters =
            Self { binary, directory: directory.canonicalize()?, port, processes: Default::default() };
        let key_file = masters.directory.join("cluster.key");
        if !key_file.exists() {
            let secret = Secret::take(&mut mooseng_env::nonce());
            secret.save(&key_file)?;
            let mut admin = *Keyring::derive(secret.bytes()).of(Role::Admin).bytes();
            Secret::take(&mut admin).save(&directory.join("admin.key"))?;
        }
        let peer = |(index, address)| format!("[[peers]]\nid = {}\naddress = \"{address}\"\n", index + 1);
        let peers: String = (0_usize..).zip(masters.addresses()).map(peer).collect();
        for (index, listen) in masters.addresses().iter().enumerate() {
            let (id, data, metrics) = (index + 1, masters.path(index, ""), masters.metrics_address(index));
            let config = format!(
                "id = {id}\ncluster_id = \"{CLUSTER_ID}\"\ndata = {data:?}\nkey_file = {key_file:?}\n\
                 listen = \"{listen}\"\nmetrics_listen = \"{metrics}\"\n{peers}"
            );
            fs::write(masters.path(index, ".toml"), config)?;
        }
        Ok((masters, Keyring::derive(Secret::load(&key_file, "populate a new directory")?.bytes())))
    }

    fn path(&self, index: usize, suffix: &str) -> PathBuf {
        self.directory.join(format!("master-{}{suffix}", index + 1))
    }

    pub(crate) fn addresses(&self) -> [String; MASTERS] {
        std::array::from_fn(|index| format!("127.0.0.1:{}", usize::from(self.port) + index))
    }

    pub(crate) fn metrics_address(&self, index: usize) -> String {
        format!("127.0.0.1:{}", usize::from(self.port) + MASTERS + index)
    }

    /// Returns the command-line tool, set up as an administrator of this cluster.
    pub(crate) fn tool(&self) -> Command {
        let mut command = Command::new(&self.binary);
        command.arg("--master").arg(self.addresses().join(","));
        command.arg("--key-file").arg(self.directory.join("admin.key"));
        command
    }

    /// Starts the masters that are not running.
    pub(crate) fn start(&mut self) -> Result<()> {
        for index in 0..MASTERS {
            if self.processes[index].is_none() {
                let log = File::options().create(true).append(true).open(self.path(index, ".log"))?;
                let mut command = Command::new(&self.binary);
                command.args(["daemon", "master", "--config"]).arg(self.path(index, ".toml"));
                command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
                self.processes[index] = Some(command.spawn().context("start a master")?);
            }
        }
        Ok(())
    }

    /// Fails if a master has ended by itself.
    pub(crate) fn check(&mut self) -> Result<()> {
        for index in 0..MASTERS {
            if let Some(status) = self.processes[index].as_mut().map(Child::try_wait).transpose()?.flatten() {
                let log = self.log(index);
                let tail: Vec<_> = log.lines().rev().take(5).collect();
                bail!(
                    "master-{} has ended ({status}); its last lines, newest first:\n{}",
                    index + 1,
                    tail.join("\n")
                );
            }
        }
        Ok(())
    }

    pub(crate) fn kill(&mut self, index: usize) {
        if let Some(mut process) = self.processes[index].take() {
            // Both fail only if the process is gone.
            process.kill().and_then(|()| process.wait()).ok();
        }
    }

    /// Stops all masters cleanly, or kills those that take too long.
    pub(crate) fn stop(&mut self) -> Result<()> {
        self.check()?;
        for process in self.processes.iter().flatten() {
            kill_process(Pid::from_child(process), Signal::TERM)?;
        }
        let has_ended = |process: &mut Child| !matches!(process.try_wait(), Ok(None));
        wait::until(Instant::now(), STOP_LIMIT, || Ok(self.processes.iter_mut().flatten().all(has_ended)))?;
        (0..MASTERS).for_each(|index| self.kill(index));
        Ok(())
    }

    /// Kills a master and removes its data.
    pub(crate) fn wipe(&mut self, index: usize) -> Result<()> {
        self.kill(index);
        Ok(fs::remove_dir_all(self.path(index, ""))?)
    }

    fn log(&self, index: usize) -> String {
        String::from_utf8_lossy(&fs::read(self.path(index, ".log")).unwrap_or_default()).into_owned()
    }

    /// Returns how many snapshots the masters have begun to send, by their logs.
    pub(crate) fn snapshots(&self) -> usize {
        (0..MASTERS).map(|index| self.log(index).matches("sending a snapshot").count()).sum()
    }

    /// Returns the disk space of a stopped master.
    pub(crate) fn disk_bytes(&self, index: usize) -> Result<u64> {
        allocated_bytes(&self.path(index, ""))
    }

    /// Returns a memory figure of a running master, such as `RssAnon`.
    pub(crate) fn memory_mib(&self, index: usize, field: &str) -> Option<u64> {
        let status = procfs::status(self.processes[index].as_ref()?.id());
        procfs::number::<u64>(&status, &format!("{field}:")).map(|kib| kib >> 10)
    }

    /// Returns the sockets of a running master, which include its few listeners.
    pub(crate) fn sockets(&self, index: usize) -> Option<usize> {
        let descriptors = fs::read_dir(format!("/proc/{}/fd", self.processes[index].as_ref()?.id())).ok()?;
        let targets = descriptors.filter_map(|entry| fs::read_link(entry.ok()?.path()).ok());
        Some(targets.filter(|target| target.to_string_lossy().starts_with("socket:")).count())
    }
}

impl Drop for Masters {
    fn drop(&mut self) {
        (0..MASTERS).for_each(|index| self.kill(index));
    }
}

fn allocated_bytes(path: &Path) -> Result<u64> {
    if !path.is_dir() {
        return Ok(path.metadata()?.blocks() * 512);
    }
    fs::read_dir(path)?.map(|entry| allocated_bytes(&entry?.path())).sum()
}
