//! The mount daemon: parses arguments, mounts, and waits for a stop signal.

mod args;
mod background;
mod channel;
mod cluster;
mod control;
mod early;
mod hazards;
mod kernel;
mod memory;
mod metrics;
mod options;
mod place;
mod point;
mod server;
mod setup;
mod source;
mod startup;
mod stop;
mod successor;
mod supervisor;
mod tracer;

use std::ffi::{CString, OsString};
use std::io::{self, Write as _};
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use clap::{CommandFactory as _, Parser as _};
use mooseng_env::{config, daemon};
use mooseng_protocol::principal::PrincipalKey;

use self::args::{Args, Settings};
pub use self::background::MOUNTED;
use self::channel::{Channel, Kind};
use self::cluster::{NoLeader, Target};
pub use self::control::{
    ControlError, UnmountMode, is_on_backup_mount, mount_points, mount_source, sync_mount, sync_mount_at,
    unmount, unmount_unsynced, upgrade_mount,
};
use self::early::{EarlyMount, Search};
use self::options::LeaderWait;
pub use self::point::is_dead_mount;
use self::startup::Startup;
pub use self::tracer::Tracer;

/// The pause between two attempts to reach the leader.
const RECONNECT_PAUSE: Duration = Duration::from_millis(500);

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
    // `SIGUSR2` asks the supervisor for an upgrade. `pkill` sends it to the worker too, which must survive it.
    signal_hook::flag::register(signal_hook::consts::SIGUSR2, Arc::default())?;
    let (message, files) = supervisor.receive().context("the supervisor has ended")?;
    if message.kind() == Kind::Mount {
        return Ok(mount_and_serve(args, Some(&supervisor)));
    }
    successor::run(&supervisor, message, files, args.stop_limits()?)
        .inspect_err(|error| supervisor.send_text(Kind::Refused, &format!("{error:#}")))?;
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
    memory::protect_process();
    let detach = settings.detach;
    match serve(settings, key, supervisor) {
        Ok(()) => ExitCode::SUCCESS,
        // `mooseng mount`, which passes `--detach`, has an exit code of its own for a missing leader.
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
    key: Option<PrincipalKey>,
    supervisor: Option<&Arc<Channel>>,
) -> anyhow::Result<()> {
    let Settings { client: mut options, source, log_file, patience, expects_all_squash, stop_limits, detach } =
        settings;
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
    let target = Target { options, key, source, is_supervised: supervisor.is_some(), expects_all_squash };
    let startup = Startup::new(&target, supervisor, log, detach, stop_limits);
    if let LeaderWait::Limited(timeout) = patience {
        return startup.mount(&target.reach(timeout)?);
    }
    let search = Search::start(target.clone())?;
    match search.prompt_outcome()? {
        Some(reached) => {
            if !reached.mounted.kernel_checks && !expects_all_squash {
                tracing::warn!(
                    "the export squashes all users: add the option x-all-squash, which a mount needs when it starts before the masters"
                );
            }
            startup.mount(&reached)
        }
        None => {
            let early = EarlyMount::new(&target)?;
            let outcome = startup.wait_for_cluster(&early, &search);
            outcome.inspect_err(|_| stop::detach(&early.place))
        }
    }
}

fn warn_of_no_successor(error: &anyhow::Error) {
    tracing::warn!("{error:#}; this mount cannot be upgraded or survive a crash");
}

/// Identifies this mount point on this machine. Host names are not unique, but machine ids are.
fn instance(mount_point: &Path) -> String {
    let uname = rustix::system::uname();
    let machine = std::fs::read_to_string("/etc/machine-id").unwrap_or_default();
    format!("{}:{} {}", uname.nodename().to_string_lossy(), mount_point.display(), machine.trim())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn code(args: &[&str]) -> ExitCode {
        run(args.iter().map(OsString::from))
    }

    #[test]
    fn check_config_does_not_mount() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("mount.toml");
        let key = dir.path().join("client.key");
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
