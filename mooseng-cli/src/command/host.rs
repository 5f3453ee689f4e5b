//! `mooseng host`: changes that concern all roles of one machine.

mod checks;
mod readdress;
mod retire;
mod selection;

use std::process::ExitCode;
use std::time::Duration;

use clap::Subcommand;
use mooseng_env::{Clock as _, SystemClock};

use crate::Target;
use crate::output::Progress;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Host subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum HostCommand {
    /// Move this host's master, chunkserver and S3 gateway to its new address, or change its further addresses; --master names the masters if they have moved too
    SetAddress(readdress::AddressArgs),
    /// Point this host at masters that it does not know
    SetMasters(readdress::MastersArgs),
    /// Drain a host, remove its roles and revoke its certificates
    Retire(retire::RetireArgs),
}

pub(crate) fn run(target: &Target, command: &HostCommand) -> anyhow::Result<ExitCode> {
    match command {
        HostCommand::SetAddress(args) => readdress::set_address(target, args),
        HostCommand::SetMasters(args) => readdress::set_masters(target, args),
        HostCommand::Retire(args) => retire::run(target, args),
    }?;
    Ok(ExitCode::SUCCESS)
}

/// Repeats `attempt` until it succeeds, and returns its last error after `limit`.
fn poll<T>(limit: Duration, mut attempt: impl FnMut() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let clock = SystemClock::default();
    let progress = Progress::new("waiting", "");
    loop {
        match attempt() {
            Err(why) if clock.monotonic() < limit => progress.set_label(&format!("waiting: {why:#}")),
            done => return done,
        }
        clock.sleep(POLL_INTERVAL);
    }
}
