//! The peer SeaweedFS: a master, a filer and three volume servers with two copies, mounted through FUSE.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::netns;
use super::target::{Pids, Target};
use super::{PEER_CHUNKSERVERS, Peer};
use crate::network::Namespace;
use crate::{mounts, shell, wait};

const PROGRAM: &str = "weed";
const START_LIMIT: Duration = Duration::from_secs(90);
/// The filer's gRPC port, which it opens last.
const FILER_PORT: &str = "sport = :18888";

pub(super) struct SeaweedFs {
    base: PathBuf,
    mount: PathBuf,
    servers: Vec<Child>,
    client: Option<Child>,
    netns: Namespace,
}

/// Starts and mounts a new, empty cluster below `base`.
pub(super) fn start(base: &Path) -> Result<SeaweedFs> {
    ensure!(
        shell::has_program(PROGRAM),
        "{PROGRAM} is not in PATH: install SeaweedFS, for example from conda-forge"
    );
    let netns = netns::create(Peer::Seaweedfs.name(), &[])?;
    let mut peer = SeaweedFs {
        base: base.to_owned(),
        mount: base.join("mnt"),
        servers: Vec::new(),
        client: None,
        netns,
    };
    peer.launch().with_context(|| format!("start SeaweedFS; its logs are in {}", base.display()))?;
    Ok(peer)
}

impl SeaweedFs {
    fn launch(&mut self) -> Result<()> {
        fs::create_dir_all(&self.mount)?;
        let (ip, master) = ("-ip=127.0.0.1", "-master=127.0.0.1:9333");
        let settings =
            ["-peers=none", "-defaultReplication=001", "-volumeSizeLimitMB=1024", "-telemetry=false"];
        let mut started = self.spawn("master", &[&["master", ip, "-mdir=."][..], &settings].concat())?;
        for number in 1..=PEER_CHUNKSERVERS {
            self.servers.push(started);
            let port = format!("-port={}", 8080 + number);
            started =
                self.spawn(&format!("volume-{number}"), &["volume", ip, master, &port, "-dir=.", "-max=16"])?;
        }
        self.servers.push(started);
        let filer = self.spawn("filer", &["filer", ip, master, "-defaultStoreDir=."])?;
        self.servers.push(filer);
        wait::until(START_LIMIT, "the filer to listen", || {
            Ok(!shell::stdout(self.netns.command("ss").args(["-Htln", FILER_PORT]))?.is_empty())
        })?;
        self.mount_it()?;
        let probe = self.mount.join("probe");
        let write = || fs::write(&probe, [0; 8192]).and_then(|()| File::open(&probe)?.sync_all());
        wait::until(START_LIMIT, "a first write on SeaweedFS", || Ok(write().is_ok()))?;
        Ok(fs::remove_file(&probe)?)
    }

    /// Starts a daemon in a directory of its own.
    fn spawn(&self, name: &str, args: &[&str]) -> Result<Child> {
        netns::spawn(self.netns.command(PROGRAM).args(args), &self.base.join(name))
    }

    fn mount_it(&mut self) -> Result<()> {
        let point = format!("-dir={}", self.mount.display());
        self.client = Some(self.spawn("mount", &["mount", "-filer=127.0.0.1:8888", &point, "-cacheDir=."])?);
        wait::until(START_LIMIT, "the mount of SeaweedFS", || Ok(mounts::is_mounted(&self.mount)))
    }

    fn unmount(&mut self) {
        mounts::unmount(&self.mount);
        self.client.take().iter_mut().for_each(shell::kill_group);
    }
}

impl Target for SeaweedFs {
    fn name(&self) -> &str {
        Peer::Seaweedfs.name()
    }

    fn directory(&self) -> &Path {
        &self.mount
    }

    fn durability(&self) -> String {
        let version = shell::stdout(Command::new(PROGRAM).arg("version")).unwrap_or_default();
        format!(
            "{}: 1 master, 1 filer, {PEER_CHUNKSERVERS} volume servers, 2 copies; its defaults: nothing is fsynced",
            version.lines().next().unwrap_or_default()
        )
    }

    fn pids(&self) -> Pids {
        Pids {
            servers: self.servers.iter().map(Child::id).collect(),
            clients: self.client.iter().map(Child::id).collect(),
            ..Pids::default()
        }
    }

    fn remount(&mut self) -> Result<()> {
        self.unmount();
        self.mount_it()
    }

    fn disks(&self) -> Vec<PathBuf> {
        (1..=PEER_CHUNKSERVERS).map(|number| self.base.join(format!("volume-{number}"))).collect()
    }
}

impl Drop for SeaweedFs {
    fn drop(&mut self) {
        self.unmount();
        self.servers.iter_mut().for_each(shell::kill_group);
    }
}
