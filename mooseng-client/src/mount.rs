//! The mount daemon: parses arguments, mounts, and waits for a stop signal.

mod args;
mod background;
mod channel;
mod control;
mod hazards;
mod memory;
mod metrics;
mod options;
mod place;
mod point;
mod server;
mod setup;
mod source;
mod stop;
mod successor;
mod supervisor;
mod tracer;

use std::ffi::{CString, OsString};
use std::io::{self, Write as _};
use std::os::fd::{AsFd as _, BorrowedFd};
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use clap::{CommandFactory as _, Parser as _};
use fuser::{MountOption, Session};
use mooseng_env::metrics::{Daemon, Endpoint};
use mooseng_env::{Clock as _, Entropy as _, SystemClock, SystemEntropy, config, daemon};
use mooseng_protocol::principal::PrincipalKey;
use prost::Message as _;

use self::args::{Args, Settings};
pub use self::background::MOUNTED;
use self::channel::{Channel, Kind, Message};
pub use self::control::{
    ControlError, UnmountMode, is_on_backup_mount, mount_points, mount_source, sync_mount, sync_mount_at,
    unmount, unmount_unsynced, upgrade_mount,
};
use self::place::Place;
pub use self::point::is_dead_mount;
use self::server::Server;
use self::setup::Setup;
use self::source::Source;
pub use self::tracer::Tracer;
use crate::config::{ClientConfig, ClientOptions, MountFlag};
use crate::error::ClientError;
use crate::fuse::{Adapter, Mounted};
use crate::ledger::{Ledger, Memory};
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
    match Args::try_parse_from(args) {
        Ok(args) => mount_and_serve(&args, None),
        Err(error) => {
            drop(error.print());
            ExitCode::from(u8::try_from(error.exit_code()).unwrap_or(2))
        }
    }
}

/// Like [`run`], but serves from a child process, so that the mount survives its upgrade and its crash. The executable
/// must call this function when it is started under the name `mooseng-mount`.
#[doc(hidden)]
pub fn run_supervised(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    let words: Vec<OsString> = args.into_iter().collect();
    let outcome = match Args::try_parse_from(&words) {
        Ok(args @ Args { worker: Some(channel), .. }) => work(&args, channel),
        // Without `/proc` a process cannot start its own program.
        Ok(args) if !args.check_config && std::env::current_exe().is_ok() => {
            supervisor::run(words.into_iter().skip(1).collect(), args.detach)
        }
        _ => return run(words),
    };
    outcome.unwrap_or_else(|error| report_error(&error, 1))
}

/// Runs a worker, which ends with its supervisor and has its name.
fn work(args: &Args, channel: i32) -> anyhow::Result<ExitCode> {
    let supervisor = Arc::new(Channel::inherit(channel).context("reach the supervisor")?);
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))?;
    if supervisor::worker::has_own_proc()
        && let Ok(name) = std::fs::read(format!("/proc/{}/comm", std::os::unix::process::parent_id()))
    {
        rustix::thread::set_name(&CString::new(name.trim_ascii_end())?)?;
    }
    // `pkill` sends the supervisor's signal for an upgrade to both.
    signal_hook::flag::register(signal_hook::consts::SIGUSR2, Arc::default())?;
    let (message, files) = supervisor.receive().context("the supervisor has ended")?;
    if message.kind() == Kind::Mount {
        return Ok(mount_and_serve(args, Some(&supervisor)));
    }
    successor::run(&supervisor, message, files, args.stop_limits()?)
        .inspect_err(|error| supervisor.tell(Kind::Refused, &format!("{error:#}")))?;
    Ok(ExitCode::SUCCESS)
}

fn mount_and_serve(args: &Args, supervisor: Option<&Arc<Channel>>) -> ExitCode {
    let (settings, key) = match configure(args) {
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
    memory::shield();
    let detach = settings.detach;
    match serve(settings, key.as_ref(), supervisor) {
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

fn serve(
    settings: Settings,
    key: Option<&PrincipalKey>,
    supervisor: Option<&Arc<Channel>>,
) -> anyhow::Result<()> {
    let Settings { client: mut options, source, log_file, mount_timeout, stop_limits, detach } = settings;
    let config = &mut options.config;
    config.mount_point = point::check(&config.mount_point)?;
    config.instance = instance(&config.mount_point);
    let log = match &log_file {
        Some(path) => Some(background::open_log(path)?),
        None => detach.then(|| background::open_default_log(&config.mount_point)).transpose()?,
    };
    memory::fit_buffers(config);
    if options.reexport {
        hazards::disable_file_leases()?;
    }
    let start_endpoint = || Endpoint::start(Daemon::Mount, &options.config.name, &options.metrics_listen);
    // The endpoint logs its address, so it waits until a log file is in use.
    let endpoint = log.is_none().then(start_endpoint);
    let ledger =
        supervisor.and_then(|_| new_ledger().inspect_err(warn_of_no_successor).ok()).unwrap_or_default();
    let namespace = connect(&options, key, mount_timeout, &ledger)?;
    let started = source.resolve(&namespace).and_then(|root| {
        let mounted = Mounted::new(&namespace, Root(root));
        let server = Server::new(&namespace, mounted, supervisor)?;
        let session = mount(&server, &source)?;
        Ok((session.as_fd().try_clone_to_owned()?, session, server, mounted))
    });
    let (device, mut session, server, mounted) = started.inspect_err(|_| namespace.abort_start())?;
    let config = namespace.config();
    let place = Place {
        point: config.mount_point.clone(),
        device: mooseng_env::mount_table::at(&config.mount_point).map(|it| it.device),
    };
    place.device.iter().for_each(|device| point::raise_read_ahead(device, kernel_version(&kernel_release())));
    let client_id = ledger.client_id().unwrap_or_default();
    let bequest = supervisor.and(server.router.offer.get()).map(|offer| {
        let protocol = offer.accepted(&options, mounted.kernel_checks)?;
        protocol.attach(&mut session, device.as_fd())?;
        Ok((Setup::new(&options, key, client_id, &place, mounted, protocol)?, device.as_fd()))
    });
    let bequest = bequest.and_then(|it| it.inspect_err(warn_of_no_successor).ok());
    let leave = if supervisor.is_some() { background::leave_caller } else { background::detach };
    let detached = if detach { leave() } else { Ok(()) };
    if let Err(error) = log.as_ref().map_or(Ok(()), background::redirect_log).and(detached) {
        tracing::error!(%error, "failed to go to the background; unmounting");
        server.stop();
    }
    let endpoint = endpoint.unwrap_or_else(start_endpoint);
    tracing::info!(source = source.name(&config.masters), mount_point = %config.mount_point.display(), "mounted");
    match supervisor {
        Some(supervisor) => report_mounted(supervisor, bequest, &ledger),
        None => daemon::notify("READY=1"),
    }
    server.start(session, device.as_fd(), String::new()).inspect_err(|_| namespace.abort_start())?;
    drop(device);
    server.wait(place, &endpoint, stop_limits)
}

fn new_ledger() -> anyhow::Result<Ledger> {
    let mut client_id = [0; 16];
    SystemEntropy.fill(&mut client_id);
    Ok(Ledger::adopt(Memory::create().context("create shared memory")?, client_id, 0)?)
}

fn warn_of_no_successor(error: &anyhow::Error) {
    tracing::warn!("{error:#}; this mount cannot be upgraded or survive a crash");
}

/// Gives the supervisor the log, the setup and the device, and the ledger if the mount can have a successor.
fn report_mounted(supervisor: &Channel, bequest: Option<(Setup, BorrowedFd<'_>)>, ledger: &Ledger) {
    let (log, mut message) = (io::stderr(), Message::new(Kind::Mounted, ""));
    let mut files = vec![log.as_fd()];
    if let Some((setup, device)) = &bequest {
        message.setup = setup.encode_to_vec();
        files.push(*device);
        files.extend(ledger.files().into_iter().flatten());
    }
    supervisor.send(&message, &files);
}

/// Connects, and tries again until `timeout` while there is no leader.
fn connect(
    options: &ClientOptions,
    key: Option<&PrincipalKey>,
    timeout: Duration,
    ledger: &Ledger,
) -> anyhow::Result<Arc<Namespace>> {
    let clock = SystemClock::default();
    let deadline = clock.monotonic().saturating_add(timeout);
    loop {
        let error = match Namespace::connect_with_ledger(options.clone(), key.cloned(), ledger.clone()) {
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

/// Mounts, and returns a session that is not running yet.
fn mount(server: &Server, source: &Source) -> anyhow::Result<Session<Adapter>> {
    let (config, mut options) = (server.namespace.config(), server.session_config());
    let is_read_only = config.read_only || server.namespace.export().is_some_and(|export| export.read_only);
    options.mount_options = mount_options(config, is_read_only, server.router.kernel_checks);
    options.mount_options.extend(name_options(source.name(&config.masters), &kernel_release()));
    let wants_allow_other = config.allow_other && !rustix::process::geteuid().is_root();
    Session::new(Adapter::new(Arc::clone(&server.router)), &config.mount_point, &options)
        .map_err(|error| point::explain(&config.mount_point, &error, wants_allow_other))
}

fn kernel_release() -> String {
    rustix::system::uname().release().to_string_lossy().into_owned()
}

/// Returns the first two numbers of a kernel's release.
fn kernel_version(release: &str) -> (u32, u32) {
    let mut numbers = release.split(['.', '-']).map(|number| number.parse().unwrap_or(0));
    (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0))
}

/// Returns the options that set the source and the type in the mount table.
fn name_options(source: String, kernel_release: &str) -> Vec<MountOption> {
    if kernel_version(kernel_release) < SUBTYPE_SINCE {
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
