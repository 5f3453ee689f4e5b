//! The chunkserver program: reads the configuration, starts its servers and stops them on a signal.

use std::ffi::OsString;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Parser;
use mooseng_env::metrics::{Daemon, Endpoint};
use mooseng_env::owner::AsOwner;
use mooseng_env::{FsDisk, excerpt, late_address, restart};
use signal_hook::iterator::Signals;

use crate::config::Config;
use crate::error::StartError;
use crate::identity::{first_start, siblings};
use crate::local::HostConfig;
use crate::runtime::credentials::Credentials;
use crate::runtime::host::Host;

/// Run a MooseNG chunkserver, which stores file data on local disks
#[derive(Debug, Parser)]
#[command(name = "mooseng-chunkserver", version = mooseng_env::version::text())]
struct Arguments {
    /// Read the configuration from this TOML file
    #[arg(long, value_name = "FILE", default_value = default_config())]
    config: PathBuf,
    /// Check the configuration file, print its effective values and exit
    #[arg(long)]
    check_config: bool,
}

/// Returns the file that `mooseng join` writes, unless there is one with the default name of earlier releases.
fn default_config() -> &'static str {
    const EARLIER: &str = "/etc/mooseng/mooseng-chunkserver.toml";
    if Path::new(EARLIER).exists() { EARLIER } else { "/etc/mooseng/chunkserver.toml" }
}

/// Describes the daemon's command line, for its manual page.
#[doc(hidden)]
#[must_use]
pub fn command() -> clap::Command {
    <Arguments as clap::CommandFactory>::command()
}

/// Runs a chunkserver with command-line arguments (program name first) until `SIGTERM` or `SIGINT`. Exits with 0 after
/// a clean shutdown, 2 for a configuration error and 1 for any other error; errors are one line on standard error.
pub fn run(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    let arguments = match Arguments::try_parse_from(args) {
        Ok(arguments) => arguments,
        Err(error) => {
            // Help and version also arrive here, with exit code 0. A failure to print cannot be reported.
            drop(error.print());
            return ExitCode::from(u8::try_from(error.exit_code()).unwrap_or(2));
        }
    };
    match serve_until_signal(&arguments) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            drop(writeln!(
                std::io::stderr(),
                "mooseng-chunkserver: {}",
                excerpt::message(&error.to_string())
            ));
            ExitCode::from(if matches!(error, StartError::Config(_) | StartError::Named { .. }) {
                2
            } else {
                1
            })
        }
    }
}

/// Checks what a start would check, and prints the effective values.
fn check_config(path: &Path, host: &HostConfig) -> Result<(), StartError> {
    let configs = || host.servers().iter().map(|server| &server.config);
    let credentials =
        Credentials::open(host.first(), None).and_then(|credentials| credentials.check_expiry());
    credentials
        .and_then(|()| configs().try_for_each(Config::check_machine))
        .map_err(|error| error.in_file(path))?;
    let mut previews = Vec::new();
    for config in configs() {
        siblings::check_distinct(&FsDisk, config, configs())?;
        let mut preview = siblings::with_cluster(&FsDisk, config, host.first());
        first_start::preview(&FsDisk, &mut preview)?;
        previews.push(preview);
    }
    mooseng_env::config::print(&previews[0]);
    host.print_other_keys();
    Ok(())
}

fn serve_until_signal(arguments: &Arguments) -> Result<(), StartError> {
    let read = || HostConfig::read(&arguments.config);
    let config = read()?;
    if arguments.check_config {
        return check_config(&arguments.config, &config);
    }
    mooseng_env::daemon::start_logging(config.first().json_logs);
    let config = late_address::wait(config, |config| &config.first().listen, read);
    let first = config.first();
    let _owner = AsOwner::of(&first.data).map_err(StartError::io("act for the owner of `data`"))?;
    let signals = restart::enable().and_then(|()| Signals::new(restart::SIGNALS));
    let mut signals = signals.map_err(StartError::io("listen for signals"))?;
    let endpoint = Endpoint::start(Daemon::Chunkserver, &first.name, &first.metrics_listen);
    let host = Host::start(&config)?;
    let monitor = host.monitor(config.servers().len());
    endpoint.rename(&monitor.servers[0].service.greeting.name);
    endpoint.attach(monitor);
    mooseng_env::daemon::notify("READY=1");
    std::thread::scope(|scope| {
        let mut ends = Vec::new();
        for server in &host.servers {
            // A server that stops by itself closes the signals, which ends the wait below and so stops the others.
            let handle = signals.handle();
            ends.push(scope.spawn(move || server.wait().inspect_err(|_| handle.close())));
        }
        restart::wait_for_shutdown(signals.forever());
        host.stop();
        ends.into_iter().try_for_each(|end| end.join().unwrap_or(Ok(())))
    })?;
    restart::finish().map_err(StartError::io("restart"))
}
