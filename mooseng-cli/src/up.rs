//! `mooseng up`: runs a whole cluster on this machine, created on the first start and reused afterwards.
//!
//! Each daemon is a child process with its own configuration, log and pid file, so that it can be killed and observed
//! individually.

mod daemons;
mod relocate;
mod system;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use mooseng_env::daemon::DirLock;
use mooseng_env::{Clock as _, SystemClock};
use mooseng_protocol::principal::Role;
use signal_hook::consts::{SIGCHLD, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use self::daemons::Daemons;
use crate::Target;
use crate::admin::{self, Masters};
use crate::layout::{Layout, LayoutOptions};
use crate::output;

/// How long the cluster may take to start.
const START_MAX: Duration = Duration::from_secs(60);
/// The polling interval during startup.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Arguments of `up`. The counts apply only when the cluster is created.
#[derive(Debug, Args)]
pub(crate) struct UpArgs {
    /// Number of masters: 1, 3, 5 or 7 [default: 3]
    #[arg(long)]
    masters: Option<u64>,
    /// Number of chunkservers [default: 6]
    #[arg(long)]
    chunkservers: Option<u64>,
    /// Number of copies of each chunk [default: 2]
    #[arg(long)]
    copies: Option<u8>,
    /// Mount the file system here
    #[arg(long, default_value = "./mnt")]
    mount: PathBuf,
    /// First port to use on 127.0.0.1 [default: 9421]
    #[arg(long)]
    port_base: Option<u16>,
    /// Restart daemons that die
    #[arg(long)]
    respawn: bool,
}

/// The default data directory.
const DATA_DEFAULT: &str = "./mooseng-data";

pub(crate) fn run(target: &Target, args: &UpArgs) -> anyhow::Result<ExitCode> {
    // Register first, so that a stop signal is never lost.
    let mut signals = Signals::new([SIGINT, SIGTERM, SIGCHLD])?;
    let data = absolute(target.data.as_deref().unwrap_or(Path::new(DATA_DEFAULT)))?;
    let mount = absolute(&args.mount)?;
    system::check()?;
    std::fs::create_dir_all(&data).with_context(|| format!("create {}", data.display()))?;
    let _lock = lock(&data)?;
    let options = LayoutOptions {
        masters: args.masters,
        chunkservers: args.chunkservers,
        copies: args.copies,
        port_base: args.port_base,
    };
    let layout = Layout::load_or_create(&data, &options)?;
    relocate::relocate(&data, &layout)?;
    layout.write_keys(&data)?;
    layout.write_configs(&data, &mount)?;
    let mut daemons = Daemons::new(&data, &layout)?;
    system::clear_dead_mount(&mount)?;
    ensure!(
        !system::is_mounted(&mount)?,
        "{} is in use: another `mooseng up` or mount has it; stop that one first, or choose another --mount",
        mount.display()
    );
    check_ports_are_free(&layout)?;
    let started = start(&mut daemons, &layout, &mount, &mut signals);
    let done = match started {
        Ok(true) => {
            announce(&data, &mount, &layout);
            watch(&mut daemons, &mount, args.respawn, &mut signals)
        }
        Ok(false) => Ok(()),
        Err(error) => Err(error),
    };
    let stopped = daemons.stop(&mount);
    // A mount that died or was killed leaves a dead mount point.
    let cleared = system::clear_dead_mount(&mount);
    done.and(stopped).and(cleared).map(|()| ExitCode::SUCCESS)
}

fn absolute(path: &Path) -> anyhow::Result<PathBuf> {
    std::path::absolute(path).with_context(|| format!("resolve {}", path.display()))
}

fn lock(data: &Path) -> anyhow::Result<DirLock> {
    match DirLock::take(data) {
        Ok(lock) => Ok(lock),
        Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {
            bail!("{} is in use by another `mooseng up`: stop that one first", data.display())
        }
        Err(error) => Err(error).with_context(|| format!("lock {}", data.display())),
    }
}

/// A copy of a cluster has the original's addresses, id and keys. While the original runs, the copy's mount would use it.
fn check_ports_are_free(layout: &Layout) -> anyhow::Result<()> {
    for master in &layout.masters {
        let address = &master.address;
        ensure!(
            !std::net::TcpListener::bind(address)
                .is_err_and(|error| error.kind() == std::io::ErrorKind::AddrInUse),
            "{} cannot listen on {address}: the port is in use. Stop the program that has it, such as the original of a copied cluster",
            master.name
        );
    }
    Ok(())
}

/// Starts all daemons and waits until they serve. Returns `false` on a stop signal.
fn start(
    daemons: &mut Daemons,
    layout: &Layout,
    mount: &Path,
    signals: &mut Signals,
) -> anyhow::Result<bool> {
    let clock = SystemClock::default();
    let masters = layout.masters.iter().map(|master| master.address.clone()).collect();
    let masters = Masters::new(masters, layout.keys(daemons.data())?.of(Role::Admin).clone());
    daemons.start_servers()?;
    let mut state = String::new();
    while !serves(&masters, layout.chunkservers.len(), &mut state) {
        ensure!(
            clock.monotonic() < START_MAX,
            "the cluster did not start within a minute: {state}; see {}",
            daemons.logs()
        );
        daemons.ensure_all_alive()?;
        if stop_requested(signals) {
            return Ok(false);
        }
        clock.sleep(POLL_INTERVAL);
    }
    std::fs::create_dir_all(mount).with_context(|| format!("create {}", mount.display()))?;
    daemons.start_mount()?;
    while !system::is_mounted(mount)? {
        ensure!(
            clock.monotonic() < START_MAX,
            "the mount did not start within a minute; see {}",
            daemons.logs()
        );
        daemons.ensure_all_alive()?;
        if stop_requested(signals) {
            return Ok(false);
        }
        clock.sleep(POLL_INTERVAL);
    }
    Ok(true)
}

/// Whether there is a leader and all chunkservers are up.
fn serves(masters: &Masters, chunkservers: usize, state: &mut String) -> bool {
    match admin::cluster_status(masters) {
        Ok(status) => {
            let up = status.servers.iter().filter(|server| server.state == "up").count();
            let leads = status.masters.iter().any(|master| master.role == "leader");
            *state = format!(
                "{up} of {chunkservers} chunkservers are up, {} leader",
                if leads { "a" } else { "no" }
            );
            leads && up >= chunkservers
        }
        Err(error) => {
            *state = format!("{error:#}");
            false
        }
    }
}

fn stop_requested(signals: &mut Signals) -> bool {
    signals.pending().any(|signal| signal != SIGCHLD)
}

fn announce(data: &Path, mount: &Path, layout: &Layout) {
    let (data, mount) = (data.display(), mount.display());
    output::line(&format!("cluster {} is up", layout.cluster_id));
    for node in layout.masters.iter().chain(&layout.chunkservers) {
        output::line(&format!("  {:<16} {}", node.name, node.address));
    }
    output::line(&format!("  data {data}"));
    output::line(&format!("  logs {data}/log"));
    output::line(&format!("  mounted at {mount}"));
    output::line("try:");
    output::line(&format!("  cp -a /etc {mount}/ && ls -l {mount}/etc"));
    // Use this executable's path, since it may not be in `PATH`.
    let program =
        std::env::current_exe().map_or_else(|_| "mooseng".into(), |path| path.display().to_string());
    output::line(&format!("  {program} --data {data} cluster status"));
    output::line(&format!("  kill -9 $(cat {data}/run/master-1.pid)   # the file system stays available"));
    output::line("ready: stop with Ctrl-C");
}

/// Waits for a stop signal and reports daemons that die meanwhile.
fn watch(daemons: &mut Daemons, mount: &Path, respawn: bool, signals: &mut Signals) -> anyhow::Result<()> {
    loop {
        for signal in signals.wait() {
            if signal != SIGCHLD {
                output::line("stopping");
                return Ok(());
            }
            for name in daemons.reap()? {
                if respawn {
                    output::note(&format!("{name} died and is being restarted; see {}", daemons.logs()));
                    system::clear_dead_mount(mount)?;
                    daemons.start(&name)?;
                } else {
                    output::note(&format!("{name} died; see {}", daemons.logs()));
                }
            }
        }
    }
}
