//! The mount daemon: parses arguments, mounts, and waits for a stop signal.

mod args;
mod background;
mod control;
mod metrics;
mod options;
mod point;
mod source;
mod stop;
mod table;

use std::ffi::OsString;
use std::io::{self, Write as _};
use std::os::fd::AsFd as _;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use clap::{CommandFactory as _, Parser as _};
use fuser::{MountOption, Session, SessionACL};
use mooseng_env::metrics::{Daemon, Endpoint};
use mooseng_env::{Clock as _, SystemClock, Threads, config, daemon};
use mooseng_protocol::principal::PrincipalKey;
use parking_lot::Mutex;
use signal_hook::consts::{SIGINT, SIGTERM};

use self::args::{Args, Settings};
pub use self::background::MOUNTED;
pub use self::control::{ControlError, UnmountMode, mount_source, sync_mount, unmount, unmount_unsynced};
use self::metrics::Monitor;
pub use self::point::is_dead_mount;
use self::source::Source;
use self::stop::{Event, Mount};
use crate::config::{ClientConfig, ClientOptions, MountFlag};
use crate::error::ClientError;
use crate::fuse::{Adapter, Router};
use crate::namespace::Namespace;
use crate::posix::Root;

/// The pause between two attempts to reach the leader.
const RECONNECT_PAUSE: Duration = Duration::from_millis(500);
/// The first kernel whose `mount(2)` takes the option `subtype`.
const SUBTYPE_SINCE: (u32, u32) = (5, 4);

/// No leader was found while mounting.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct NoLeader(String);

/// Describes the daemon's command line, for its manual page.
#[doc(hidden)]
#[must_use]
pub fn command() -> clap::Command {
    Args::command()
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
    let (settings, key) = match configure(&args) {
        Ok(configured) => configured,
        Err(error) => return report_error(&error, 2),
    };
    if args.check_config {
        // The reader may have closed the pipe.
        drop(write!(io::stdout(), "{}", config::show(&settings.client)));
        return ExitCode::SUCCESS;
    }
    daemon::start_logging(settings.client.config.json_logs);
    daemon::raise_open_files();
    let detach = settings.detach;
    match serve(settings, key.as_ref()) {
        Ok(()) => ExitCode::SUCCESS,
        // `mooseng mount` has an exit code for it.
        Err(error) if detach && error.is::<NoLeader>() => report_error(&error, 3),
        Err(error) => report_error(&error, 1),
    }
}

fn report_error(error: &anyhow::Error, code: u8) -> ExitCode {
    // If stderr is unwritable, only the exit code reports the error.
    drop(writeln!(io::stderr(), "mooseng-mount: {}", mooseng_env::excerpt::lines(&format!("{error:#}"))));
    ExitCode::from(code)
}

fn configure(args: &Args) -> anyhow::Result<(Settings, Option<PrincipalKey>)> {
    let settings = args.settings()?;
    let key = settings.client.read_optional_key()?;
    settings.client.open_certificate(key.is_some())?;
    if args.check_config {
        settings.client.check_files()?;
    }
    Ok((settings, key))
}

fn serve(settings: Settings, key: Option<&PrincipalKey>) -> anyhow::Result<()> {
    let Settings { client: mut options, source, log_file, mount_timeout, stop_timeout, detach } = settings;
    let config = &mut options.config;
    config.mount_point = point::check(&config.mount_point)?;
    config.instance = instance(&config.mount_point);
    let log = match &log_file {
        Some(path) => Some(background::open_log(path)?),
        None => detach.then(|| background::open_default_log(&config.mount_point)).transpose()?,
    };
    let start_endpoint = || Endpoint::start(Daemon::Mount, &options.config.name, &options.metrics_listen);
    // The endpoint logs its address, so it waits until a log file is in use.
    let endpoint = log.is_none().then(start_endpoint);
    let namespace = connect(&options, key, mount_timeout)?;
    namespace.resources().failure.abort_on_panic();
    let (events, received) = sync_channel(stop::EVENTS_MAX);
    let threads = Threads::default();
    let started = source.resolve(&namespace).and_then(|root| {
        let signals = watch_signals(&threads, events.clone())?;
        Ok((signals, start_session(&namespace, &source, Root(root), &threads, events.clone())?))
    });
    let (signals, mount) = started.inspect_err(|_| drop(namespace.close()))?;
    let detached = if detach { background::detach() } else { Ok(()) };
    if let Err(error) = log.as_ref().map_or(Ok(()), background::redirect_log).and(detached) {
        tracing::error!(%error, "failed to go to the background; unmounting");
        drop(events.try_send(Event::Signal));
    }
    let endpoint = endpoint.unwrap_or_else(start_endpoint);
    endpoint.attach(Arc::new(Monitor { namespace: Arc::clone(&namespace), calls: Arc::clone(&mount.calls) }));
    let config = namespace.config();
    tracing::info!(source = source.name(&config.masters), mount_point = %config.mount_point.display(), "mounted");
    daemon::notify("READY=1");
    let outcome = mount.wait_and_stop(&threads, events, &received, stop_timeout);
    signals.close();
    outcome
}

/// Connects, and tries again until `timeout` while there is no leader.
fn connect(
    options: &ClientOptions,
    key: Option<&PrincipalKey>,
    timeout: Duration,
) -> anyhow::Result<Arc<Namespace>> {
    let clock = SystemClock::default();
    let deadline = clock.monotonic().saturating_add(timeout);
    loop {
        let error = match Namespace::connect_as(options.clone(), key.cloned()) {
            Ok(namespace) => return Ok(namespace),
            Err(error @ ClientError::Denied { .. }) => return Err(error.into()),
            Err(error) => error,
        };
        let masters = options.config.masters.join(", ");
        let message = format!("{error}; start the masters, or correct `masters` (now {masters})");
        if !matches!(error, ClientError::GaveUp { .. }) {
            return Err(anyhow!(message));
        }
        if clock.monotonic() >= deadline {
            return Err(NoLeader(message).into());
        }
        tracing::warn!(%error, "found no leader; trying again");
        clock.sleep(RECONNECT_PAUSE);
    }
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
    namespace: &Arc<Namespace>,
    source: &Source,
    mounted: Root,
    threads: &Threads,
    events: SyncSender<Event>,
) -> anyhow::Result<Mount> {
    let config = namespace.config();
    let mount_point = &config.mount_point;
    let root = rustix::process::geteuid().is_root();
    let mut options = fuser::Config::default();
    let router = Router::new(Arc::clone(namespace), mounted);
    let is_read_only = config.read_only || namespace.export().is_some_and(|export| export.read_only);
    options.mount_options = mount_options(config, is_read_only, router.kernel_checks);
    let release = rustix::system::uname().release().to_string_lossy().into_owned();
    options.mount_options.extend(name_options(source.name(&config.masters), &release));
    options.acl = if root || config.allow_other { SessionACL::All } else { SessionACL::Owner };
    // The additional thread keeps reading while all others wait for servers.
    options.n_threads = Some(config.threads + 1);
    options.clone_fd = true;
    let (calls, unreported) = (router.calls(), router.unreported());
    let mut session = Session::new(Adapter::new(Arc::clone(&router)), mount_point, &options)
        .map_err(|error| point::explain(mount_point, &error, config.allow_other && !root))?;
    router.connect(session.as_fd())?;
    let monitored = Arc::clone(&router);
    threads.spawn("fuse-monitor", move || monitored.monitor())?;
    let unmounter = Mutex::new(session.unmount_callable());
    let entry = table::at(mount_point);
    entry.iter().for_each(|entry| point::raise_read_ahead(&entry.device));
    threads.spawn("fuse", move || {
        let outcome = session.run();
        router.stop();
        // The receiver may be gone after a stop signal.
        drop(events.send(Event::Unmounted(outcome)));
    })?;
    Ok(Mount { namespace: Arc::clone(namespace), calls, unreported, unmounter, entry })
}

/// Returns the options that set the source and the type in the mount table.
fn name_options(source: String, kernel_release: &str) -> Vec<MountOption> {
    let mut numbers = kernel_release.split(['.', '-']).map(|number| number.parse().unwrap_or(0));
    if (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0)) < SUBTYPE_SINCE {
        // The type may be just `fuse`, so the source has to identify the file system.
        return vec![MountOption::FSName("mooseng".into()), MountOption::Subtype("mooseng".into())];
    }
    // fuser passes `MountOption::Subtype` only to fusermount3, which root does not use.
    vec![MountOption::FSName(source), MountOption::CUSTOM("subtype=mooseng".into())]
}

fn mount_options(config: &ClientConfig, is_read_only: bool, kernel_checks: bool) -> Vec<MountOption> {
    let mut options = Vec::from_iter(kernel_checks.then_some(MountOption::DefaultPermissions));
    if is_read_only {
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
        let options = |text: &str| {
            let config = ClientConfig::parse(text).unwrap();
            mount_options(&config, config.read_only, true)
        };
        let usual = options("");
        assert!(usual.contains(&MountOption::NoAtime) && !usual.contains(&MountOption::RO));
        assert!(!usual.contains(&MountOption::Dev) && !usual.contains(&MountOption::Suid));
        let all = options("options = [\"dev\", \"suid\", \"ro\", \"noexec\"]");
        for option in [MountOption::Dev, MountOption::Suid, MountOption::RO, MountOption::NoExec] {
            assert!(all.contains(&option), "{option:?}");
        }
        assert!(!all.contains(&MountOption::NoAtime));
    }

    #[test]
    fn source_is_shown_where_the_kernel_has_subtypes() {
        let source = |release| name_options("m1:/a".into(), release).remove(0);
        assert_eq!(source("6.1.0-18-amd64"), MountOption::FSName("m1:/a".into()));
        assert_eq!(source("5.10-rc1"), MountOption::FSName("m1:/a".into()));
        assert_eq!(source("4.19.0"), MountOption::FSName("mooseng".into()));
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
        assert_eq!(code(&["mooseng-mount", "--masters", "no where:x", "--check-config"]), ExitCode::from(2));
        assert_eq!(code(&["mooseng-mount", "--config", "/does/not/exist"]), ExitCode::from(2));
        assert_eq!(code(&["mooseng-mount", "--unknown"]), ExitCode::from(2));
    }
}
