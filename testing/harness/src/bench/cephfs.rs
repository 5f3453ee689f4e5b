//! The peer CephFS, from Debian's packages: a monitor, a metadata server and three OSDs with two copies, mounted through
//! `ceph-fuse`, in a network namespace of its own.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};

use super::target::{Pids, Target};
use super::{PEER_CHUNKSERVERS, Peer, netns};
use crate::network::Namespace;
use crate::{mounts, shell, wait};

/// Each is in the Debian package of the same name, whose dependencies have the tools.
const PROGRAMS: [&str; 4] = ["ceph-mon", "ceph-osd", "ceph-mds", "ceph-fuse"];
const ADDRESS: &str = "127.0.0.1";
const MONITOR: &str = "[v2:127.0.0.1:3300]";
/// The size of each OSD's file, which is allocated at the start.
const OSD_BYTES: u64 = 4 << 30;
const START_LIMIT: Duration = Duration::from_secs(120);
const STOP_LIMIT: Duration = Duration::from_secs(20);

pub(super) struct CephFs {
    base: PathBuf,
    point: PathBuf,
    /// The first is that of `point`.
    mounts: Vec<Mount>,
    servers: Vec<Child>,
    netns: Namespace,
}

/// A `ceph-fuse` process, which is unmounted when it is dropped.
struct Mount {
    point: PathBuf,
    daemon: Child,
}

/// Starts and mounts a new, empty cluster below `base`, perhaps with a round-trip time between its processes.
pub(super) fn start(base: &Path, rtt: Option<Duration>) -> Result<CephFs> {
    let missing: Vec<&str> = PROGRAMS.into_iter().filter(|name| !shell::has_program(name)).collect();
    ensure!(missing.is_empty(), "the peer cephfs needs programs; run: apt-get install {}", missing.join(" "));
    let mut peer = CephFs {
        base: base.to_owned(),
        point: base.join("mnt"),
        mounts: Vec::new(),
        servers: Vec::new(),
        netns: netns::create(Peer::Cephfs.name(), &[])?,
    };
    peer.launch().context("start CephFS")?;
    if let Some(rtt) = rtt {
        netns::delay(&peer.netns, ADDRESS, rtt)?;
    }
    Ok(peer)
}

fn new_uuid() -> Result<String> {
    Ok(fs::read_to_string("/proc/sys/kernel/random/uuid")?.trim().to_owned())
}

/// Returns a configuration that keeps all state below `base`.
fn configuration(base: &Path, cluster_id: &str) -> String {
    let base = base.display();
    format!(
        "[global]
fsid = {cluster_id}
mon host = {MONITOR}
public addr = {ADDRESS}
cluster addr = {ADDRESS}
auth cluster required = none
auth service required = none
auth client required = none
run dir = {base}
admin socket = {base}/$pid.asok
crash dir = {base}/crash
log file = {base}/$name.log
mon cluster log file = {base}/cluster.log
mon data = {base}/mon
mds data = {base}/mds
osd data = {base}/osd-$id
mon data avail crit = 0
osd pool default size = 2
osd pool default pg autoscale mode = off
osd crush chooseleaf type = 0
osd memory target = 2147483648
bluestore block size = {OSD_BYTES}
bluestore block preallocate file = true
"
    )
}

impl CephFs {
    fn launch(&mut self) -> Result<()> {
        let cluster_id = new_uuid()?;
        fs::create_dir_all(&self.base)?;
        fs::write(self.base.join("ceph.conf"), configuration(&self.base, &cluster_id))?;
        self.run("monmaptool", &["--create", "--addv", "a", MONITOR, "--fsid", &cluster_id, "monmap"])?;
        self.run("ceph-mon", &["--mkfs", "-i", "a", "--monmap", "monmap"])?;
        self.serve("ceph-mon", "a", "mon")?;
        for number in 0..PEER_CHUNKSERVERS {
            let id = number.to_string();
            let uuid = new_uuid()?;
            let directory = format!("osd-{id}");
            fs::create_dir(self.base.join(&directory))?;
            self.run("ceph", &["osd", "new", &uuid, &id])?;
            self.run("ceph-osd", &["--mkfs", "-i", &id, "--osd-uuid", &uuid])?;
            self.serve("ceph-osd", &id, &directory)?;
        }
        self.run("ceph", &["osd", "pool", "create", "metadata", "16"])?;
        self.run("ceph", &["osd", "pool", "create", "data", "32"])?;
        self.run("ceph", &["fs", "new", "bench", "metadata", "data"])?;
        self.serve("ceph-mds", "a", "mds")?;
        wait::until(START_LIMIT, "the metadata server to be active", || {
            Ok(self.run("ceph", &["mds", "stat"])?.contains("up:active"))
        })?;
        self.mount_at(self.point.clone())?;
        // The first measurement must not wait for the data pool to become active.
        let probe = self.point.join("probe");
        fs::write(&probe, "x")?;
        File::open(&probe)?.sync_all()?;
        Ok(fs::remove_file(&probe)?)
    }

    fn command(&self, program: &str) -> Command {
        let mut command = self.netns.command(program);
        command.env("CEPH_CONF", self.base.join("ceph.conf")).current_dir(&self.base);
        command
    }

    fn run(&self, program: &str, arguments: &[&str]) -> Result<String> {
        shell::stdout_within(self.command(program).args(arguments), START_LIMIT)
    }

    /// Starts a server in the foreground, so that its pid is known.
    fn serve(&mut self, program: &str, id: &str, directory: &str) -> Result<()> {
        let server = netns::spawn(self.command(program).args(["-f", "-i", id]), &self.base.join(directory))?;
        self.servers.push(server);
        Ok(())
    }

    fn mount_at(&mut self, point: PathBuf) -> Result<()> {
        fs::create_dir_all(&point)?;
        let directory = self.base.join(format!("client-{}", self.mounts.len()));
        let daemon = netns::spawn(self.command("ceph-fuse").arg("-f").arg(&point), &directory)?;
        let mut mount = Mount { point, daemon };
        wait::until(START_LIMIT, "the mount of CephFS", || {
            if mount.daemon.try_wait()?.is_some() {
                let output = fs::read_to_string(directory.with_extension("log"))?;
                bail!("ceph-fuse has ended: {}", shell::tail(&output));
            }
            Ok(mounts::is_mounted(&mount.point))
        })?;
        self.mounts.push(mount);
        Ok(())
    }
}

impl Target for CephFs {
    fn name(&self) -> &str {
        Peer::Cephfs.name()
    }

    fn directory(&self) -> &Path {
        &self.point
    }

    fn durability(&self) -> String {
        let version = shell::stdout(Command::new("ceph-mon").arg("--version")).unwrap_or_default();
        format!(
            "{}: 1 monitor, 1 metadata server, {PEER_CHUNKSERVERS} BlueStore OSDs on files, 2 copies, ceph-fuse, \
             plaintext; fsync returns when metadata and data are on the disks of both copies",
            version.split(" (").next().unwrap_or_default()
        )
    }

    fn pids(&self) -> Pids {
        Pids {
            servers: self.servers.iter().map(Child::id).collect(),
            clients: self.mounts.iter().map(|mount| mount.daemon.id()).collect(),
            ..Pids::default()
        }
    }

    fn remount(&mut self) -> Result<()> {
        self.mounts.clear();
        self.mount_at(self.point.clone())
    }

    fn more_mounts(&mut self, count: usize) -> Result<Vec<PathBuf>> {
        for number in self.mounts.len()..=count {
            self.mount_at(self.point.with_extension(number.to_string()))?;
        }
        Ok(self.mounts.iter().skip(1).map(|mount| mount.point.clone()).collect())
    }
}

impl Drop for CephFs {
    fn drop(&mut self) {
        // A mount needs the servers to end.
        self.mounts.clear();
        self.servers.iter_mut().for_each(shell::kill_group);
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        mounts::unmount(&self.point);
        // A killed client would keep its session, and the next one would wait a minute for its files.
        if !wait::quietly(STOP_LIMIT, || !matches!(self.daemon.try_wait(), Ok(None))) {
            shell::kill_group(&mut self.daemon);
        }
    }
}
