//! The peer: MooseFS from Debian's packages, one master and some chunkservers with two copies, in a network namespace of
//! its own (it refuses to run chunkservers on 127.0.0.0/8, so the namespace's loopback gets one address more).

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result};
use rustix::process::Signal;

use super::Peer;
use super::netns;
use super::target::{Pids, Target};
use crate::network::Namespace;
use crate::{mounts, shell, wait};

const ADDRESS: &str = "10.99.0.1";
const PORT: u16 = 9419;
const COPIES: &str = "2";
const MOUNT_TRIES: u32 = 12;
const START_LIMIT: Duration = Duration::from_secs(60);
const STOP_LIMIT: Duration = Duration::from_secs(20);
const INSTALL_LIMIT: Duration = Duration::from_secs(300);
const PROGRAMS: [&str; 3] = ["mfsmaster", "mfschunkserver", "mfsmount"];
const PACKAGES: [&str; 6] =
    ["moosefs-master", "moosefs-chunkserver", "moosefs-client", "moosefs-cli", "fuse3", "iproute2"];

pub(crate) struct MooseFs {
    base: PathBuf,
    mount: PathBuf,
    more_mounts: Vec<PathBuf>,
    chunkservers: u16,
    /// Whether metadata and data are synced, as far as MooseFS supports it.
    syncs: bool,
    netns: Namespace,
}

/// Installs the packages if needed, and starts and mounts a new, empty cluster below `base`.
pub(crate) fn start(base: &Path, chunkservers: u16, syncs: bool) -> Result<MooseFs> {
    let netns = netns::create(name(syncs), &[ADDRESS])?;
    install()?;
    let peer = MooseFs {
        base: base.join("state"),
        mount: base.join("mnt"),
        more_mounts: Vec::new(),
        chunkservers,
        syncs,
        netns,
    };
    peer.configure().context("configure the peer")?;
    peer.launch().context("start the peer")?;
    Ok(peer)
}

fn name(syncs: bool) -> &'static str {
    if syncs { Peer::MoosefsDurable } else { Peer::Moosefs }.name()
}

pub(super) fn install() -> Result<()> {
    if PROGRAMS.iter().all(|program| shell::has_program(program)) {
        return Ok(());
    }
    // The packages start their daemons on installation, unless this file says that nothing is to be started.
    let policy = Path::new("/usr/sbin/policy-rc.d");
    let made = !policy.exists();
    if made {
        fs::write(policy, "#!/bin/sh\nexit 101\n")?;
        shell::stdout(Command::new("chmod").arg("+x").arg(policy))?;
    }
    let apt = |args: &[&str]| {
        let mut command = Command::new("apt-get");
        command.args(args).env("DEBIAN_FRONTEND", "noninteractive");
        shell::stdout_within(&mut command, INSTALL_LIMIT)
    };
    let args: Vec<&str> = ["install", "-qy", "--no-install-recommends"].into_iter().chain(PACKAGES).collect();
    let installed = apt(&["update", "-q"]).and_then(|_| apt(&args));
    if made {
        fs::remove_file(policy)?;
    }
    installed.map(drop).context("install the peer's packages")
}

impl MooseFs {
    /// Moves this thread into its network, outside which its tools do not work. Returns its mount point.
    pub(crate) fn enter(&self) -> Result<PathBuf> {
        self.netns.enter().map(|()| self.mount.clone())
    }

    /// Puts a round-trip time between its processes.
    pub(super) fn delayed(self, rtt: Option<Duration>) -> Result<Self> {
        rtt.map_or(Ok(()), |rtt| netns::delay(&self.netns, ADDRESS, rtt)).map(|()| self)
    }

    fn configure(&self) -> Result<()> {
        let user = if shell::finish(Command::new("id").arg("mfs"), STOP_LIMIT)?.status.success() {
            "mfs"
        } else {
            "root"
        };
        let master = self.base.join("master");
        fs::create_dir_all(&master)?;
        fs::create_dir_all(&self.mount)?;
        let (base, m) = (self.base.display(), master.display());
        let who = format!("WORKING_USER = {user}\nWORKING_GROUP = {user}\n");
        let ports = format!(
            "MATOML_LISTEN_HOST = {ADDRESS}\nMATOCS_LISTEN_HOST = {ADDRESS}\nMATOCL_LISTEN_HOST = {ADDRESS}\n\
             MATOML_LISTEN_PORT = {PORT}\nMATOCS_LISTEN_PORT = {}\nMATOCL_LISTEN_PORT = {}\n",
            PORT + 1,
            PORT + 2
        );
        let directories = format!(
            "DATA_PATH = {m}\nEXPORTS_FILENAME = {m}/mfsexports.cfg\nTOPOLOGY_FILENAME = {m}/mfstopology.cfg\n"
        );
        fs::write(
            master.join("mfsmaster.cfg"),
            format!("{who}{directories}{ports}CHANGELOG_SAVE_MODE = {}\n", self.changelog()),
        )?;
        fs::write(master.join("mfsexports.cfg"), "*\t/\trw,alldirs,admin,maproot=0:0\n*\t.\trw\n")?;
        fs::write(master.join("mfstopology.cfg"), "")?;
        fs::write(master.join("metadata.mfs"), "MFSM NEW")?;
        for number in 1..=self.chunkservers {
            let (directory, disk) = (self.chunkserver(number), self.disk(number));
            fs::create_dir_all(&directory)?;
            fs::create_dir_all(&disk)?;
            fs::write(directory.join("hdd.cfg"), format!("{}\n", disk.display()))?;
            let p = directory.display();
            let text = format!(
                "{who}DATA_PATH = {p}\nHDD_CONF_FILENAME = {p}/hdd.cfg\nBIND_HOST = {ADDRESS}\nMASTER_HOST = {ADDRESS}\n\
                 MASTER_PORT = {}\nMASTER_RECONNECTION_DELAY = 1\nCSSERV_LISTEN_HOST = {ADDRESS}\nCSSERV_LISTEN_PORT = {}\n\
                 HDD_FSYNC_BEFORE_CLOSE = {}\n",
                PORT + 1,
                PORT + 3 + 10 * (number - 1),
                u8::from(self.syncs)
            );
            fs::write(directory.join("mfschunkserver.cfg"), text)?;
        }
        // The daemons drop root, so every parent directory must be searchable.
        let above = self.base.ancestors().take(3).map(|path| path.display().to_string()).collect::<Vec<_>>();
        shell::stdout(Command::new("chmod").arg("755").args(above))?;
        shell::stdout(Command::new("chown").args(["-R", user]).arg(base.to_string())).map(drop)
    }

    /// Returns the changelog mode: 2 is synced.
    fn changelog(&self) -> u8 {
        if self.syncs { 2 } else { 0 }
    }

    fn launch(&self) -> Result<()> {
        let master = self.base.join("master/mfsmaster.cfg");
        self.inside("mfsmaster", |command| command.arg("-c").arg(master).arg("start"))?;
        for number in 1..=self.chunkservers {
            let config = self.chunkserver(number).join("mfschunkserver.cfg");
            self.inside("mfschunkserver", |command| command.arg("-c").arg(config).arg("start"))?;
        }
        let filter = format!("dport = :{}", PORT + 1);
        wait::until(START_LIMIT, "the peer's chunkservers to register", || {
            let connections =
                self.inside("ss", |command| command.args(["-Htn", "state", "established", &filter]))?;
            Ok(connections.lines().count() >= usize::from(self.chunkservers))
        })?;
        self.mount_at(&self.mount)?;
        self.inside("mfssetgoal", |command| command.args(["-r", COPIES]).arg(&self.mount))?;
        self.inside("mfssettrashtime", |command| command.args(["-r", "0"]).arg(&self.mount))?;
        // A connected chunkserver may not be registered yet; a successful write proves that it is.
        let probe = self.mount.join("probe");
        wait::until(START_LIMIT, "a first write on the peer", || Ok(fs::write(&probe, "x").is_ok()))?;
        Ok(fs::remove_file(&probe)?)
    }

    fn mount_at(&self, point: &Path) -> Result<()> {
        let options = format!("mfsmaster={ADDRESS},mfsport={}", PORT + 2);
        // A master that syncs each change is unresponsive for a while after a load.
        let mount = || self.inside("mfsmount", |command| command.arg(point).args(["-o", &options]));
        (1..MOUNT_TRIES).fold(mount(), |mounted, _| mounted.or_else(|_| mount()))?;
        wait::until(START_LIMIT, "the peer's mount", || Ok(mounts::is_mounted(point)))
    }

    /// Runs a program in the network namespace.
    fn inside(&self, program: &str, arguments: impl FnOnce(&mut Command) -> &mut Command) -> Result<String> {
        let mut command = self.netns.command(program);
        arguments(&mut command);
        shell::stdout_within(&mut command, START_LIMIT)
    }

    fn chunkserver(&self, number: u16) -> PathBuf {
        self.base.join(format!("chunkserver-{number}"))
    }

    /// Where a chunkserver has its chunks.
    pub(crate) fn disk(&self, number: u16) -> PathBuf {
        self.base.join(format!("disk-{number}"))
    }

    /// `kill -9` of a chunkserver.
    pub(crate) fn kill(&self, number: u16) -> Result<()> {
        let pid = self.lock_pid(&format!("chunkserver-{number}"), ".mfschunkserver.lock", "mfschunkserver");
        let pid = pid.with_context(|| format!("chunkserver {number} of the peer is not running"))?;
        shell::signal(pid, Signal::KILL);
        wait::until(STOP_LIMIT, "the peer's chunkserver to die", || Ok(!shell::is_alive(pid)))
    }

    /// Returns the number of undergoal chunks, from the master's chunk matrix.
    pub(crate) fn undergoal(&self) -> Result<u64> {
        let port = (PORT + 2).to_string();
        let output = self.inside("mfscli", |command| command.args(["-H", ADDRESS, "-P", &port, "-SIC"]))?;
        undergoal(&output).with_context(|| format!("unexpected output of mfscli: {}", shell::tail(&output)))
    }

    fn lock_pid(&self, directory: &str, lock: &str, program: &str) -> Option<u32> {
        let text = fs::read_to_string(self.base.join(directory).join(lock)).ok()?;
        let pid = text.trim().parse().ok()?;
        (shell::is_alive(pid) && shell::command_line(pid).contains(program)).then_some(pid)
    }

    fn servers(&self) -> Vec<u32> {
        let chunkservers = (1..=self.chunkservers)
            .map(|n| self.lock_pid(&format!("chunkserver-{n}"), ".mfschunkserver.lock", "mfschunkserver"));
        chunkservers.chain([self.lock_pid("master", ".mfsmaster.lock", "mfsmaster")]).flatten().collect()
    }

    /// The daemon of our mount point, found by its command line.
    fn clients(&self) -> Vec<u32> {
        let point = self.mount.display().to_string();
        let ours = |pid: &u32| {
            let line = shell::command_line(*pid);
            line.starts_with("mfsmount") && line.contains(&point)
        };
        shell::procfs::pids().filter(ours).collect()
    }

    fn unmount(&mut self) {
        let pids = self.clients();
        self.more_mounts.drain(..).for_each(|point| mounts::unmount(&point));
        mounts::unmount(&self.mount);
        end(&pids);
    }
}

/// Waits for signalled processes to exit, and kills those that do not.
fn end(pids: &[u32]) {
    let gone = || pids.iter().all(|pid| !shell::is_alive(*pid));
    if !wait::quietly(STOP_LIMIT, gone) {
        for pid in pids {
            shell::signal(*pid, Signal::KILL);
        }
        wait::quietly(STOP_LIMIT, gone);
    }
}

/// Parses the undergoal count from the matrix that `mfscli -SIC` prints.
fn undergoal(output: &str) -> Option<u64> {
    let class = |name: &str| {
        let line = output.lines().find(|line| line.contains(&format!("chunkclass {name}:")))?;
        line.rsplit(char::is_whitespace).next()?.parse::<u64>().ok()
    };
    Some(class("missing")? + class("endangered")? + class("undergoal")?)
}

impl Target for MooseFs {
    fn name(&self) -> &str {
        name(self.syncs)
    }

    fn directory(&self) -> &Path {
        &self.mount
    }

    fn durability(&self) -> String {
        let version = shell::finish(Command::new("mfsmaster").arg("-v"), STOP_LIMIT)
            .map(|done| done.stdout + &done.stderr);
        let version = version.unwrap_or_default().lines().next().unwrap_or_default().to_owned();
        let what =
            if self.syncs { "metadata and data are fsynced" } else { "its defaults: nothing is fsynced" };
        format!(
            "{version}: 1 master, {} chunkservers, {COPIES} copies; CHANGELOG_SAVE_MODE={} and \
             HDD_FSYNC_BEFORE_CLOSE={}: {what}",
            self.chunkservers,
            self.changelog(),
            u8::from(self.syncs)
        )
    }

    fn pids(&self) -> Pids {
        Pids { servers: self.servers(), clients: self.clients(), ..Pids::default() }
    }

    fn remount(&mut self) -> Result<()> {
        self.unmount();
        self.mount_at(&self.mount)
    }

    fn more_mounts(&mut self, count: usize) -> Result<Vec<PathBuf>> {
        for number in self.more_mounts.len()..count {
            let point = self.mount.with_extension(number.to_string());
            fs::create_dir_all(&point)?;
            self.more_mounts.push(point.clone());
            self.mount_at(&point)?;
        }
        Ok(self.more_mounts.clone())
    }

    fn disks(&self) -> Vec<PathBuf> {
        (1..=self.chunkservers).map(|number| self.disk(number)).collect()
    }
}

impl Drop for MooseFs {
    fn drop(&mut self) {
        self.unmount();
        let pids = self.servers();
        for pid in &pids {
            shell::signal(*pid, Signal::TERM);
        }
        end(&pids);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn undergoal_chunks_are_summed() {
        let output = "all chunks matrix:\tgoal/copies/chunks:\t2\t1\t7\nall chunks matrix:\tchunkclass missing:\t1\n\
                    all chunks matrix:\tchunkclass endangered:\t4\nall chunks matrix:\tchunkclass undergoal:\t2\n";
        assert_eq!(undergoal(output), Some(7));
        assert_eq!(undergoal("can't connect to master"), None);
    }
}
