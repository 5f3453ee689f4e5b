//! The mount daemon: parses arguments, mounts, and waits for a stop signal.

mod control;
mod point;
mod stop;
mod table;

use std::ffi::OsString;
use std::io::{self, Write as _};
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use clap::Parser;
use fuser::{MountOption, Session, SessionACL};
use mooseng_env::{Threads, daemon};
use mooseng_protocol::principal::PrincipalKey;
use signal_hook::consts::{SIGINT, SIGTERM};

pub use self::control::{ControlError, sync_mount, unmount};
pub use self::point::is_dead_mount;
use self::stop::{Event, Mount};
use crate::config::{ClientConfig, ClientOptions, MountFlag};
use crate::fs::Client;
use crate::fuse::{Adapter, FuseFs, pages};
use crate::runtime::kernel_leases::KernelLeases;

/// Mount a MooseNG file system and serve it until it is unmounted or stopped by a signal.
#[derive(Debug, Parser)]
#[command(name = "mooseng-mount", version)]
struct Args {
    /// TOML configuration file; see examples/mooseng-mount.toml.
    #[arg(long)]
    config: Option<PathBuf>,
    /// Check the configuration and exit.
    #[arg(long)]
    check_config: bool,
    /// Master addresses, "host:port,host:port"; overrides the configuration file.
    #[arg(long, value_delimiter = ',')]
    masters: Vec<String>,
    /// How long to keep trying to save unwritten data after SIGTERM, in seconds; 0 waits indefinitely.
    #[arg(long, value_name = "SECONDS", default_value_t = 60)]
    stop_timeout: u32,
    /// Directory to mount on; overrides `mount_point` in the configuration file.
    mount_point: Option<PathBuf>,
}

impl Args {
    fn stop_timeout(&self) -> Option<Duration> {
        (self.stop_timeout > 0).then(|| Duration::from_secs(self.stop_timeout.into()))
    }
}

/// Runs the mount daemon with these arguments (the first is the program's name). Exits with 0 after a clean shutdown, 1
/// if it could not mount or save everything, and 2 for invalid arguments or settings.
pub fn run(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    let args = match Args::try_parse_from(args) {
        Ok(args) => args,
        Err(error) => {
            drop(error.print());
            return ExitCode::from(u8::try_from(error.exit_code()).unwrap_or(2));
        }
    };
    let (options, key) = match configure(&args) {
        Ok(configured) => configured,
        Err(error) => return report_error(&error, 2),
    };
    if args.check_config {
        return ExitCode::SUCCESS;
    }
    daemon::start_logging(options.config.json_logs);
    daemon::raise_open_files();
    match serve(options, key, args.stop_timeout()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => report_error(&error, 1),
    }
}

fn report_error(error: &anyhow::Error, code: u8) -> ExitCode {
    // If stderr is unwritable, only the exit code reports the error.
    drop(writeln!(io::stderr(), "mooseng-mount: {error:#}"));
    ExitCode::from(code)
}

fn configure(args: &Args) -> anyhow::Result<(ClientOptions, PrincipalKey)> {
    let mut options = match &args.config {
        Some(path) => ClientOptions::read(path)?,
        None => ClientOptions::default(),
    };
    let config = &mut options.config;
    if !args.masters.is_empty() {
        config.masters.clone_from(&args.masters);
    }
    if let Some(mount_point) = &args.mount_point {
        config.mount_point.clone_from(mount_point);
    }
    config.check()?;
    let key = config.read_key()?;
    Ok((options, key))
}

fn serve(
    mut options: ClientOptions,
    key: PrincipalKey,
    stop_timeout: Option<Duration>,
) -> anyhow::Result<()> {
    let config = &mut options.config;
    point::check(&config.mount_point)?;
    config.instance = instance(&config.mount_point);
    let masters = config.masters.join(", ");
    let client = Client::connect_with_options(options, key)
        .map_err(|error| anyhow!("{error}; start the masters, or correct `masters` (now {masters})"))?;
    let (events, received) = sync_channel(stop::EVENTS_MAX);
    let threads = Threads::default();
    let started = watch_signals(&threads, events.clone())
        .and_then(|signals| Ok((signals, start_session(&client, &threads, events.clone())?)));
    let (signals, mount) = started.inspect_err(|_| drop(client.close()))?;
    tracing::info!(mount_point = %client.config().mount_point.display(), "mounted");
    daemon::notify("READY=1");
    let outcome = mount.wait_and_stop(&threads, (events, &received), stop_timeout);
    signals.close();
    outcome
}

/// Identifies this mount point on this machine. Host names are not unique, but machine ids are.
fn instance(mount_point: &Path) -> String {
    let uname = rustix::system::uname();
    let machine = std::fs::read_to_string("/etc/machine-id").unwrap_or_default();
    format!("{}:{} {}", uname.nodename().to_string_lossy(), mount_point.display(), machine.trim())
}

fn watch_signals(
    threads: &Threads,
    events: SyncSender<Event>,
) -> anyhow::Result<signal_hook::iterator::Handle> {
    let mut signals = signal_hook::iterator::Signals::new([SIGTERM, SIGINT]).context("watch signals")?;
    let handle = signals.handle();
    threads.spawn("signals", move || {
        for _ in signals.forever() {
            // If the queue is full, enough signals are already pending.
            drop(events.try_send(Event::Signal));
        }
    })?;
    Ok(handle)
}

fn start_session(
    client: &Arc<Client>,
    threads: &Threads,
    events: SyncSender<Event>,
) -> anyhow::Result<Mount> {
    let config = client.config();
    let mount_point = &config.mount_point;
    let root = rustix::process::geteuid().is_root();
    let mut options = fuser::Config::default();
    options.mount_options = mount_options(config);
    options.acl = if root || config.allow_other { SessionACL::All } else { SessionACL::Owner };
    // The additional thread keeps reading while all others wait for servers.
    options.n_threads = Some(config.threads + 1);
    options.clone_fd = true;
    let fs = FuseFs::new(Arc::clone(client), crate::fuse::Root(mooseng_types::InodeId::ROOT));
    let (kernel, dispatcher, calls, unreported) = (fs.kernel(), fs.dispatcher(), fs.calls(), fs.unreported());
    // After mounting, resolving the path would send a request to this very process.
    let resolved =
        mount_point.canonicalize().with_context(|| format!("resolve {}", mount_point.display()))?;
    let mut session = Session::new(Adapter::new(fs), mount_point, &options)
        .map_err(|error| point::explain(mount_point, &error, config.allow_other && !root))?;
    kernel.connect(session.as_fd())?;
    client
        .meta_cache
        .attach_kernel(KernelLeases::start(Arc::clone(&kernel) as _, Arc::clone(&client.stale_pages))?);
    let for_names = Arc::clone(client);
    threads.spawn("inval-names", move || for_names.meta_cache.run_kernel_invalidator())?;
    dispatcher.connect(session.as_fd())?;
    client.stale_pages.listen();
    let (for_pages, reads) = (Arc::clone(client), Arc::clone(&calls));
    threads.spawn("inval-pages", move || {
        pages::run_invalidator(&for_pages.stale_pages, &kernel, &reads, &for_pages.clock)
    })?;
    let monitored = Arc::clone(&calls);
    threads.spawn("fuse-monitor", move || monitored.monitor())?;
    let unmounter = Mutex::new(session.unmount_callable());
    let entry = table::at(&resolved);
    entry.iter().for_each(|entry| point::raise_read_ahead(&entry.device));
    let ended = Arc::clone(client);
    threads.spawn("fuse", move || {
        let outcome = session.run();
        ended.stale_pages.stop();
        ended.meta_cache.close();
        // The receiver may be gone after a stop signal.
        drop(events.send(Event::Unmounted(outcome)));
    })?;
    Ok(Mount { client: Arc::clone(client), calls, unreported, unmounter, entry })
}

fn mount_options(config: &ClientConfig) -> Vec<MountOption> {
    let mut options = vec![
        MountOption::FSName("mooseng".into()),
        MountOption::Subtype("mooseng".into()),
        MountOption::DefaultPermissions,
    ];
    if config.read_only {
        options.push(MountOption::RO);
    }
    let flag = |flag: &MountFlag| match flag {
        MountFlag::Dev => Some(MountOption::Dev),
        MountFlag::Suid => Some(MountOption::Suid),
        MountFlag::NoExec => Some(MountOption::NoExec),
        MountFlag::NoAtime => Some(MountOption::NoAtime),
        // Already added above.
        MountFlag::Ro => None,
    };
    options.extend(config.options.iter().filter_map(flag));
    options
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dev_and_suid_are_opt_in() {
        let options = |text: &str| mount_options(&ClientConfig::parse(text).unwrap());
        let usual = options("");
        assert!(usual.contains(&MountOption::NoAtime) && !usual.contains(&MountOption::RO));
        assert!(!usual.contains(&MountOption::Dev) && !usual.contains(&MountOption::Suid));
        let all = options("options = [\"dev\", \"suid\", \"ro\", \"noexec\"]");
        for option in [MountOption::Dev, MountOption::Suid, MountOption::RO, MountOption::NoExec] {
            assert!(all.contains(&option), "{option:?}");
        }
        assert!(!all.contains(&MountOption::NoAtime));
    }

    fn code(args: &[&str]) -> ExitCode {
        run(args.iter().map(OsString::from))
    }

    #[test]
    fn check_config_does_not_mount() {
        let dir = tempfile::tempdir().unwrap();
        let (path, key) = (dir.path().join("mount.toml"), dir.path().join("client.key"));
        std::fs::write(&path, format!("client_key_file = {key:?}")).unwrap();
        let check = ["mooseng-mount", "--config", path.to_str().unwrap(), "--check-config"];
        assert_eq!(code(&check), ExitCode::from(2), "there is no key");
        std::fs::write(&key, "5a".repeat(32)).unwrap();
        assert_eq!(code(&check), ExitCode::SUCCESS);
        assert_eq!(code(&["mooseng-mount", "--masters", "nowhere", "--check-config"]), ExitCode::from(2));
        assert_eq!(code(&["mooseng-mount", "--config", "/does/not/exist"]), ExitCode::from(2));
        assert_eq!(code(&["mooseng-mount", "--unknown"]), ExitCode::from(2));
    }
}
