//! A worker that continues a mount: after a crash, or after it has shown that it can replace a running one.

use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use mooseng_env::metrics::{Daemon, Endpoint};
use mooseng_env::{Clock as _, SystemClock, daemon, version};
use rustix::process::{Pid, test_kill_process};

use super::channel::{Channel, Kind, Message};
use super::cluster::connect;
use super::server::Server;
use super::setup::Setup;
use super::supervisor::worker::Program;
use super::{RECONNECT_PAUSE, instance, memory, stop};
use crate::common::config::ClientOptions;
use crate::common::ledger::{Ledger, Memory, Topic};
use crate::fuse::control::UPGRADED;
use crate::fuse::succession::{InterimServer, invalidate_inherited};
use crate::{ClientError, Namespace};

/// The masters that a successor starts with: the leader, and then the most recently learnt.
const MASTERS_MAX: usize = 16;
/// How long the predecessor's last threads may keep the port of the metrics.
const EXIT_MAX: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Follows the supervisor's first message, and returns when the mount has ended.
pub(super) fn run(
    supervisor: &Arc<Channel>,
    mut message: Message,
    files: Vec<OwnedFd>,
    stop_limits: stop::Limits,
) -> Result<()> {
    let setup = Setup::read(&message.setup)?;
    let [device, records, pages] = files.try_into().map_err(|_| anyhow!("the supervisor sent no ledger"))?;
    let shared = Memory::open([records, pages])?;
    let mut options = setup.options()?;
    daemon::start_logging(options.config.json_logs);
    daemon::raise_open_files();
    memory::protect_process();
    let mut masters: Vec<String> = Vec::new();
    let learnt =
        shared.entries(Topic::Masters).into_iter().filter_map(|(_, address)| String::from_utf8(address).ok());
    for master in learnt.chain(options.config.masters) {
        if masters.len() < MASTERS_MAX && !masters.contains(&master) {
            masters.push(master);
        }
    }
    options.config.masters = masters;
    if message.kind() == Kind::Prepare {
        shared.check()?;
        check_before_takeover(&setup, &options)?;
        // The supervisor keeps this executable open, so that it can restart it even if the file is replaced.
        supervisor.send(&Message::new(Kind::Prepared, ""), &[Program::own()?.0.as_fd()]);
    }
    while message.kind() != Kind::TakeOver {
        message = supervisor.receive().context("the supervisor has ended")?.0;
    }
    options.config.instance = instance(&options.config.mount_point);
    let generation =
        message.generation.try_into().context("the mount has restarted too often; mount it again")?;
    let cached = shared.entries(Topic::KernelCache);
    let ledger = Ledger::adopt(shared, setup.client_id[..].try_into()?, generation)?;
    setup.protocol.requeue(device.as_fd()).context("have the kernel resend its requests")?;
    invalidate_inherited(device.as_fd(), setup.mounted().root, &ledger, cached)?;
    let namespace = reconnect(&setup, &options, device.as_fd(), &ledger)?;
    let server = Server::new(&namespace, setup.mounted(), Some(supervisor))?;
    let session = server.resume(setup.protocol, device.as_fd())?;
    let version = version::text();
    server.start(
        session,
        device.as_fd(),
        // The supervisor sends a text only after a crash or a failed upgrade.
        if message.text.is_empty() { format!("{UPGRADED}{version}") } else { message.text },
    )?;
    tracing::info!(version, "took over the mount");
    await_exit(message.predecessor);
    let endpoint = Endpoint::start(Daemon::Mount, &options.config.name, &options.metrics_listen);
    server.wait(setup.place(), &endpoint, stop_limits)
}

/// Continues the mount's session. Like a running mount, it outlasts an outage, a refusal and a missing certificate.
fn reconnect(
    setup: &Setup,
    options: &ClientOptions,
    device: BorrowedFd<'_>,
    ledger: &Ledger,
) -> Result<Arc<Namespace>> {
    let clock = SystemClock::default();
    let stand_in = InterimServer::new(device, setup.mounted().root, ledger)?;
    let attempt = || Namespace::connect_with_ledger(options.clone(), setup.key(), ledger.clone());
    let retry = || {
        clock.sleep(RECONNECT_PAUSE);
        attempt()
    };
    let mut outcome = attempt();
    let mut logged = String::new();
    let mut has_refused = false;
    while let Err(error) = &outcome {
        // Programs wait through an outage for as long as any call would. After that, or when the masters refuse the
        // mount, the stand-in fails their requests between the attempts.
        let programs_wait = match error {
            ClientError::GaveUp { .. } => clock.monotonic() < Duration::from_millis(options.config.retry_ms),
            ClientError::Denied { .. } | ClientError::Rejected { .. } => false,
            _ => break,
        };
        let text = error.to_string();
        if text != logged {
            logged = text;
            tracing::warn!(%error, "failed to continue the session; trying again");
        }
        let refuses = !programs_wait && setup.protocol.can_resend;
        has_refused |= refuses;
        outcome = if refuses { stand_in.refuse_during(error, retry)? } else { retry() };
    }
    // The stand-in has read some requests without answering them, so the kernel must send those again.
    if has_refused {
        setup.protocol.requeue(device)?;
    }
    Ok(outcome?)
}

/// Tries everything that leaves the running worker undisturbed.
fn check_before_takeover(setup: &Setup, options: &ClientOptions) -> Result<()> {
    ensure!(setup.protocol.can_resend, "upgrading a live mount needs Linux 6.9; unmount and mount it again");
    let accepted = setup.protocol.accepted(options, setup.mounted().kernel_checks)?;
    ensure!(accepted == setup.protocol, "the installed program lacks a FUSE feature in use; mount it again");
    Ok(connect(options, setup.key().as_ref(), Duration::ZERO, &Ledger::default())?.close()?)
}

fn await_exit(process: u32) {
    let clock = SystemClock::default();
    let pid = Pid::from_raw(process.cast_signed());
    while pid.is_some_and(|pid| test_kill_process(pid).is_ok()) && clock.monotonic() < EXIT_MAX {
        clock.sleep(POLL_INTERVAL);
    }
}
