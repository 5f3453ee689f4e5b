//! `mooseng limit`: limits the bandwidth and the request rate of clients and exports.

mod change;
mod list;

use std::process::ExitCode;

use clap::Subcommand;

use crate::Target;

/// Limit subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum LimitCommand {
    /// Set rates, which all the selected clients share; those that are not given stay as they are
    Set(change::SetArgs),
    /// Show the limits, and the clients that they slow down
    List(list::ListArgs),
    /// Remove all rates of a client or an export
    Remove(change::SubjectArgs),
}

pub(crate) fn run(target: &Target, command: &LimitCommand) -> anyhow::Result<ExitCode> {
    match command {
        LimitCommand::Set(args) => change::set(target, args)?,
        LimitCommand::List(args) => list::run(target, args)?,
        LimitCommand::Remove(args) => change::remove(target, args)?,
    }
    Ok(ExitCode::SUCCESS)
}
