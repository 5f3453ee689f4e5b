//! `mooseng up`: runs a whole cluster on this machine, created on the first start and reused afterwards.
//!
//! Each daemon is a child process with its own configuration, log and pid file, so that it can be killed and observed
//! individually. With `--regions`, this process also runs the proxy between the regions.

mod daemons;
mod examples;
mod hints;
mod links;
mod metrics;
mod proxy;
mod regions;
mod relocate;
mod s3;
mod system;
mod web;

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
use self::links::Links;
use crate::admin::provision::{self, SecurityArgs};
use crate::admin::{self, Masters, Server};
use crate::layout::{self, Layout, LayoutOptions, Mount, Node, RegionOptions};
use crate::local_cluster::DATA_DEFAULT;
use crate::machine::AUTHORITIES;
use crate::{Target, output, rtt, units};

/// How long each stage of the start may take.
const START_MAX: Duration = Duration::from_secs(60);
/// The polling interval during startup, and for signals while `link` is served.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The options of Docker and Podman that allow FUSE.
const CONTAINER_OPTIONS: &str = "--device /dev/fuse --cap-add SYS_ADMIN --security-opt apparmor=unconfined";

/// Arguments of `up`. The counts apply only when the cluster is created.
#[derive(Debug, Args)]
pub(crate) struct UpArgs {
    /// Number of masters: 1, 3, 5 or 7 [default: 3, or 5 for more than three regions]
    #[arg(long, value_parser = units::count::<u64>)]
    masters: Option<u64>,
    /// Number of chunkservers [default: 6, or 2 for each region with data]
    #[arg(long, value_parser = units::count::<u64>)]
    chunkservers: Option<u64>,
    /// Number of copies of each chunk [default: 2]
    #[arg(long, value_parser = units::count::<u8>)]
    copies: Option<u8>,
    /// Number of regions, 3 to 5, joined by a delaying proxy; see `mooseng link`
    #[arg(long, value_parser = units::count::<u8>)]
    regions: Option<u8>,
    /// Round-trip time between regions, up to 300ms; may change at each start [default: 100ms]
    #[arg(long, value_name = "TIME", value_parser = rtt::parse_ms, allow_hyphen_values = true)]
    rtt: Option<u32>,
    /// Give the last region no chunkservers, so that it only votes
    #[arg(long)]
    tiebreaker: bool,
    /// Mount the file system here; with regions, at MOUNT/REGION for each
    #[arg(long, default_value = "./mnt")]
    mount: PathBuf,
    /// Do not mount; serve only S3, the web view and the client library
    #[arg(long)]
    no_mount: bool,
    /// First port of a new cluster on 127.0.0.1, or with regions on 127.0.N.1 [default: 9421]
    #[arg(long)]
    port_base: Option<u16>,
    /// Restart daemons that die
    #[arg(long)]
    respawn: bool,
    #[command(flatten)]
    security: SecurityArgs,
}

/// Whether the cluster gets its mounts.
#[derive(Debug, PartialEq, Eq)]
enum Mounting {
    Wanted,
    Unwanted,
    /// This machine or user cannot use FUSE, for this reason.
    Unavailable(String),
}

pub(crate) fn run(target: &Target, args: &UpArgs) -> anyhow::Result<ExitCode> {
    // Register first, so that a stop signal is never lost.
    let mut signals = Signals::new([SIGINT, SIGTERM, SIGCHLD])?;
    let data = absolute(target.data.as_deref().unwrap_or(Path::new(DATA_DEFAULT)))?;
    let mount = absolute(&args.mount)?;
    let choices = args.security.read()?;
    let mounting = if args.no_mount {
        Mounting::Unwanted
    } else {
        match system::check() {
            Ok(()) => Mounting::Wanted,
            Err(error) => Mounting::Unavailable(format!("{error:#}")),
        }
    };
    std::fs::create_dir_all(&data).with_context(|| format!("create {}", data.display()))?;
    let _lock = lock(&data)?;
    let options = LayoutOptions {
        masters: args.masters,
        chunkservers: args.chunkservers,
        copies: args.copies,
        port_base: args.port_base,
        regions: RegionOptions { count: args.regions, rtt_ms: args.rtt, tiebreaker: args.tiebreaker },
    };
    let layout = open_layout(&data, &options)?;
    relocate::relocate(&data, &layout)?;
    layout.write_keys(&data)?;
    layout.write_configs(&data, &mount)?;
    let mut daemons = Daemons::new(&data, &layout, &mount)?;
    let mounts = layout.mounts(&mount);
    if mounting == Mounting::Wanted {
        check_mount_points(&mount, &mounts)?;
    }
    // A copy of a cluster has the original's addresses, id and keys. While the original runs, the copy's mount would use it.
    check_ports_are_free(
        &layout.masters,
        "Stop the program that has it, such as the original of a copied cluster",
    )?;
    let links = layout.regions.as_ref().map(|regions| Links::start(&data, regions)).transpose()?;
    let masters = administrator(target, &data, &layout)?;
    let serve = || {
        let mut startup =
            Startup { daemons: &mut daemons, signals: &mut signals, clock: SystemClock::default() };
        if !startup.servers(&masters, &layout, args.rtt.is_some())? {
            return Ok(());
        }
        secure(&choices, &masters, &data, &layout, &mounts)?;
        let Some(mounting) = startup.mounts(&mounts, mounting)? else { return Ok(()) };
        let mounted = if mounting == Mounting::Wanted { &mounts[..] } else { &[] };
        metrics::write_targets(&data, &layout, mounted)?;
        let web = web::start(&data, &layout);
        // The gateway uses a mount's configuration, but not the mount.
        let (_gateway, s3) = s3::start(&data, &layout, &mounts).unzip();
        announce(&data, &masters, mounted, &layout, web.as_ref(), s3.as_deref());
        if let Mounting::Unavailable(reason) = &mounting {
            output::line(&format!("not mounted: {reason}"));
            output::line(&format!("  a container needs  {CONTAINER_OPTIONS}"));
            output::line(&format!(
                "  then start again to get {}; the cluster keeps its data",
                output::path(&mount)
            ));
        }
        output::line("ready: stop with Ctrl-C");
        watch(&mut daemons, links.as_ref(), args.respawn, &mut signals)
    };
    // The cluster is shut down whatever the result, so errors are returned only afterwards.
    let done = serve();
    // The mounts need the links to save their data.
    links.iter().for_each(Links::restore_all);
    let stopped = daemons.stop();
    // A mount that died or was killed leaves a dead mount point.
    let cleared: Vec<_> = mounts.iter().map(|mount| system::clear_dead_mount(&mount.point)).collect();
    done?;
    stopped?;
    for result in cleared {
        result?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Authenticates with the admin key, or with `--cert-file`, which a cluster needs once that key is revoked.
fn administrator(target: &Target, data: &Path, layout: &Layout) -> anyhow::Result<Masters> {
    let master = layout.masters.iter().map(|master| master.address.clone()).collect();
    if target.cert_file.is_some() {
        return admin::masters(&Target { master, key_file: None, cell: None, ..target.clone() });
    }
    Ok(admin::masters_at(master, layout.keys(data)?.of(Role::Admin).clone()))
}

/// Applies the security options, gives the mounts their certificates, and writes the CA's.
fn secure(
    choices: &provision::Choices,
    masters: &Masters,
    data: &Path,
    layout: &Layout,
    mounts: &[Mount],
) -> anyhow::Result<()> {
    let regions = match layout.regions.as_ref() {
        Some(regions) => regions.names.clone(),
        None => vec![String::new()],
    };
    let stored = |mount: &Mount| Some((layout::mount_certificate(data, &mount.name)?, mount.name.clone()));
    if choices.apply(masters, &regions, &mounts.iter().filter_map(stored).collect::<Vec<_>>())? {
        provision::write_authorities(masters, &data.join(AUTHORITIES))?;
    }
    Ok(())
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

fn check_mount_points(mount: &Path, mounts: &[Mount]) -> anyhow::Result<()> {
    // With regions, `mount` is no mount point itself, but another cluster may have it.
    for point in std::iter::once(mount).chain(mounts.iter().map(|mount| mount.point.as_path())) {
        system::clear_dead_mount(point)?;
        ensure!(
            !system::is_mounted(point)?,
            "{} is in use: another `mooseng up` or mount has it; stop that one first, or choose another --mount",
            point.display()
        );
    }
    Ok(())
}

/// Loads the cluster in `data`, or creates one whose ports are free.
fn open_layout(data: &Path, options: &LayoutOptions) -> anyhow::Result<Layout> {
    let is_new = Layout::load(data)?.is_none();
    let layout = Layout::load_or_create(data, options)?;
    if !is_new {
        note_ignored_port_base(&layout, options.port_base);
        return Ok(layout);
    }
    if let Err(error) = check_ports_are_free(&listeners(&layout), "Choose other ports with --port-base") {
        // A cluster keeps its ports, so the next attempt must create it again.
        std::fs::remove_file(data.join(layout::LAYOUT_FILE))?;
        return Err(error);
    }
    Ok(layout)
}

fn note_ignored_port_base(layout: &Layout, port_base: Option<u16>) {
    if let Some(port_base) = port_base
        && let Some(first) = layout.masters.first()
        && !first.address.ends_with(&format!(":{port_base}"))
    {
        output::note(&format!(
            "--port-base applies only to a new cluster, and this one keeps its ports from {}; another --data gets a new one",
            first.address
        ));
    }
}

/// Returns everything without whose port the cluster cannot start.
fn listeners(layout: &Layout) -> Vec<Node> {
    let mut listeners = [&layout.masters[..], &layout.chunkservers].concat();
    for master in &layout.masters {
        if let Some(proxy) = layout.proxy(master.region) {
            listeners.push(Node { name: "the proxy".into(), address: proxy.to_string(), ..master.clone() });
        }
    }
    listeners
}

fn check_ports_are_free(nodes: &[Node], remedy: &str) -> anyhow::Result<()> {
    for node in nodes {
        let address = &node.address;
        let is_in_use = std::net::TcpListener::bind(address)
            .is_err_and(|error| error.kind() == std::io::ErrorKind::AddrInUse);
        ensure!(!is_in_use, "{} cannot listen on {address}: the port is in use. {remedy}", node.name);
    }
    Ok(())
}

/// The start of the daemons. Each stage has its own time limit, so that a slow machine that makes progress gets there.
struct Startup<'a> {
    daemons: &'a mut Daemons,
    signals: &'a mut Signals,
    clock: SystemClock,
}

impl Startup<'_> {
    /// Waits while `missing` describes what the cluster still lacks. Returns `false` on a stop signal.
    fn wait(&mut self, missing: impl Fn() -> anyhow::Result<Option<String>>) -> anyhow::Result<bool> {
        let Self { daemons, signals, clock } = self;
        let deadline = clock.monotonic() + START_MAX;
        while let Some(state) = missing()? {
            ensure!(
                clock.monotonic() < deadline,
                "the cluster did not start within a minute: {state}; see {}",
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

    /// Starts masters and chunkservers, and waits until they serve. Returns `false` on a stop signal.
    fn servers(&mut self, masters: &Masters, layout: &Layout, sets_rtt: bool) -> anyhow::Result<bool> {
        self.daemons.start_servers()?;
        if !self.wait(|| Ok(missing_servers(masters, layout)))? {
            return Ok(false);
        }
        let has_added_regions = std::cell::Cell::new(false);
        // On a busy machine the masters may measure too long a round trip at first, and refuse the regions.
        // An error therefore counts as something that the cluster still lacks, and `wait` tries again.
        let register = |regions| match regions::register(masters, regions, sets_rtt) {
            Ok(added) => {
                has_added_regions.set(added);
                None
            }
            Err(error) => Some(format!("{error:#}")),
        };
        if !self.wait(|| Ok(layout.regions.as_ref().and_then(register)))? {
            return Ok(false);
        }
        if let Some(regions) = &layout.regions
            && has_added_regions.get()
        {
            if !self.wait(|| Ok(regions::missing_protection(masters)))? {
                return Ok(false);
            }
            for step in [examples::create, examples::complete] {
                step(masters, regions);
                if !self.wait(|| Ok(examples::missing_cells(masters)))? {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// Starts the mounts if they are wanted. Returns `mounting`, or `Unavailable` if the system forbids them; `None` on
    /// a stop signal.
    fn mounts(&mut self, mounts: &[Mount], mut mounting: Mounting) -> anyhow::Result<Option<Mounting>> {
        if mounting == Mounting::Wanted {
            let new_points: Vec<&Mount> = mounts.iter().filter(|mount| !mount.point.exists()).collect();
            for mount in mounts {
                self.daemons.start(&mount.name)?;
            }
            // If the system forbids mounting, the cluster runs without mounts. Any other failure ends the start.
            let refusal = match self.wait(|| missing_mount(mounts)) {
                Ok(is_mounted) => return Ok(is_mounted.then_some(mounting)),
                Err(error) => self.daemons.mount_refusal().ok_or(error)?,
            };
            mounting = Mounting::Unavailable(format!("this system forbids mounting ({refusal})"));
            // The mount points that this start has created are removed, because files copied there would land on the
            // local disk.
            for mount in &new_points {
                drop(std::fs::remove_dir(&mount.point));
            }
        }
        self.daemons.omit_mounts()?;
        Ok(Some(mounting))
    }
}

/// `None` once all mounts have appeared.
fn missing_mount(mounts: &[Mount]) -> anyhow::Result<Option<String>> {
    for mount in mounts {
        if !system::is_mounted(&mount.point)? {
            return Ok(Some(format!("{} is not mounted", mount.point.display())));
        }
    }
    Ok(None)
}

/// `None` once there is a leader and all chunkservers are up.
fn missing_servers(masters: &Masters, layout: &Layout) -> Option<String> {
    let chunkservers = layout.chunkservers.len();
    // A new cluster stores its servers' regions only after it has raised its format version.
    let is_up =
        |server: &&Server| server.state == "up" && (layout.regions.is_none() || !server.region.is_empty());
    match admin::cluster_status(masters) {
        Ok(status) => {
            let up = status.servers.iter().filter(is_up).count();
            let leader = if status.leader().is_some() { "a" } else { "no" };
            (status.leader().is_none() || up < chunkservers)
                .then(|| format!("{up} of {chunkservers} chunkservers are up, {leader} leader"))
        }
        Err(error) => Some(format!("{error:#}")),
    }
}

fn stop_requested(signals: &mut Signals) -> bool {
    signals.pending().any(|signal| signal != SIGCHLD)
}

fn announce(
    data: &Path,
    masters: &Masters,
    mounts: &[Mount],
    layout: &Layout,
    web: Option<&crate::web::Local>,
    s3: Option<&str>,
) {
    let targets = metrics::targets_path(data);
    output::line(&format!("cluster {} is up", layout.cluster_id));
    for node in layout.masters.iter().chain(&layout.chunkservers) {
        let region = layout.region_name(node.region).unwrap_or_default();
        output::line(format!("  {:<16} {}  {region}", node.name, node.address).trim_end());
    }
    if let Some(regions) = &layout.regions {
        output::line(&format!("  round trip between regions {} ms", regions.rtt_ms));
    }
    output::line(&format!("  data {}", data.display()));
    output::line(&format!("  logs {}/log", data.display()));
    output::line(&format!("  metrics targets {}", output::path(&targets)));
    for mount in mounts {
        output::line(&format!("  mounted at {}", mount.point.display()));
    }
    if let Some(web) = web {
        output::line(&format!("  web view {}", web.url));
        output::line(&format!("  web view with paths {}", web.link));
    }
    if let Some(url) = &s3 {
        output::line(&format!("  S3 gateway {url}"));
    }
    let examples =
        layout.regions.as_ref().map(|regions| examples::describe(masters, regions)).unwrap_or_default();
    if !examples.is_empty() {
        output::line("example directories in every mount (all others are stretched over the regions):");
        for line in &examples {
            output::line(&format!("  {line}"));
        }
    }
    hints::print(data, layout, mounts, s3);
}

/// Waits for a stop signal. Meanwhile it serves `mooseng link` and reports daemons that die.
fn watch(
    daemons: &mut Daemons,
    links: Option<&Links>,
    respawn: bool,
    signals: &mut Signals,
) -> anyhow::Result<()> {
    loop {
        let pending = match links {
            Some(links) => links.serve(daemons, POLL_INTERVAL).map(|()| signals.pending())?,
            None => signals.wait(),
        };
        for signal in pending {
            if signal != SIGCHLD {
                output::line("stopping");
                return Ok(());
            }
            for name in daemons.reap()? {
                if respawn {
                    output::note(&format!("{name} died and is being restarted; see {}", daemons.logs()));
                    daemons.start(&name)?;
                } else {
                    output::note(&format!("{name} died; see {}", daemons.logs()));
                }
            }
        }
    }
}
