//! The master daemon: reads the configuration, opens the log and the store, and serves until it is stopped.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context as _, bail};
use clap::Parser;
use mooseng_env::config::FurtherAddresses;
use mooseng_env::daemon::{DirLock, disable_huge_pages, notify, raise_open_files, start_logging};
use mooseng_env::metrics::{Daemon, Endpoint};
use mooseng_env::owner::AsOwner;
use mooseng_env::{Clock, SystemClock, Threads};
use mooseng_env::{excerpt, late_address, restart};
use signal_hook::iterator::Signals;
use tokio::sync::oneshot;

use crate::config::Config;
use crate::server::grpc;
use crate::server::{Ended, Server};
use crate::store::damage::{self, DamagedStore};

/// Run a MooseNG master.
#[derive(Debug, Parser)]
#[command(name = "mooseng-master", version = mooseng_env::version::text())]
struct Args {
    /// Read the configuration from this file.
    #[arg(long)]
    config: PathBuf,
    /// Check the configuration, print its effective values and exit.
    #[arg(long)]
    check_config: bool,
}

/// Describes the daemon's command line, for its manual page.
#[doc(hidden)]
#[must_use]
pub fn command() -> clap::Command {
    <Args as clap::CommandFactory>::command()
}

/// Runs a master as the main function of the process. Exit code 2 means an error that a restart does not fix: in the
/// configuration, or a damaged store that no other master can replace.
pub fn run(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    let args = match Args::try_parse_from(args) {
        Ok(args) => args,
        Err(error) => error.exit(),
    };
    if args.check_config {
        return match Config::check(&args.config) {
            Ok((effective, further)) => {
                mooseng_env::config::print(&further);
                mooseng_env::config::print(&effective);
                ExitCode::SUCCESS
            }
            Err(error) => fail(&error.into(), 2),
        };
    }
    let config = match Config::load(&args.config) {
        Ok(config) => config,
        Err(error) => return fail(&error.into(), 2),
    };
    start_logging(config.json_logs);
    let config = late_address::wait(config, |config| &config.listen, || Config::load(&args.config));
    config.warn_of_addresses();
    let further = match FurtherAddresses::read(&args.config, &config.listen) {
        Ok(further) => further,
        Err(error) => return fail(&error.into(), 2),
    };
    match serve(&config, &further).and_then(|()| restart::finish().context("restart")) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) if error.is::<DamagedStore>() => fail(&error, 2),
        Err(error) => fail(&error, 1),
    }
}

#[expect(clippy::print_stderr, reason = "the final error of an exiting process")]
fn fail(error: &anyhow::Error, code: u8) -> ExitCode {
    eprintln!("mooseng-master: {}", excerpt::lines(&format!("{error:#}")));
    ExitCode::from(code)
}

fn serve(config: &Config, further: &FurtherAddresses) -> anyhow::Result<()> {
    let _lock = claim(&config.data)?;
    restart::enable().context("prepare for restarts")?;
    mooseng_meta::damage::set_handler(damage::on_undecodable_row);
    raise_open_files();
    disable_huge_pages();
    let endpoint = Endpoint::start(Daemon::Master, &config.name, &config.metrics_listen);
    while serve_once(config, further, &endpoint)? == Ended::LostLog {
        tracing::warn!("restarting as a new incarnation of this master");
    }
    Ok(())
}

fn serve_once(config: &Config, further: &FurtherAddresses, endpoint: &Endpoint) -> anyhow::Result<Ended> {
    let signals = Signals::new(restart::SIGNALS)?;
    let clock: Arc<dyn Clock> = Arc::new(SystemClock::default());
    let threads = Arc::new(Threads::default());
    let server = Server::open(config, clock, &threads)?;
    server.announce(further.clone());
    endpoint.attach(server.monitor());
    let inbox = server.inbox();
    let stop_grpc = start_grpc(config, &threads, &server)?;
    let on_signal = Arc::clone(&inbox);
    let handle = signals.handle();
    threads.spawn("signals", move || {
        let mut signals = signals;
        if restart::wait_for_shutdown(signals.forever()) {
            tracing::info!("stopping");
            on_signal.stop();
        }
    })?;
    tracing::info!(name = config.name, listen = config.listen, cluster = %config.cluster, "serving");
    notify("READY=1");
    let served = server.run();
    endpoint.detach();
    handle.close();
    drop(stop_grpc);
    threads.join();
    served.context("serve")
}

/// Locks the data directory for this process. While it is locked, the files that root creates belong to its owner.
pub(crate) fn claim(dir: &Path) -> anyhow::Result<(DirLock, AsOwner)> {
    let owner = AsOwner::of(dir).with_context(|| format!("act for the owner of {}", dir.display()))?;
    std::fs::create_dir_all(dir).with_context(|| format!("create the data directory {}", dir.display()))?;
    match DirLock::take(dir) {
        Ok(lock) => Ok((lock, owner)),
        Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {
            bail!("{} is in use by another process: stop that one first", dir.display())
        }
        Err(error) => Err(error).with_context(|| format!("lock {}", dir.display())),
    }
}

fn start_grpc(
    config: &Config,
    threads: &Threads,
    server: &Server,
) -> anyhow::Result<Option<oneshot::Sender<()>>> {
    let Some(address) = &config.grpc_listen else { return Ok(None) };
    let listener =
        grpc::bind(address).with_context(|| format!("listen on {address} for gRPC: is the port in use?"))?;
    let (stop, stopped) = oneshot::channel();
    let inbox = server.inbox();
    let relay = server.relay();
    threads.spawn("grpc-facade", move || {
        if let Err(error) = grpc::serve(listener, inbox, relay, stopped) {
            tracing::error!(%error, "gRPC has stopped");
        }
    })?;
    Ok(Some(stop))
}
