//! `mooseng region`: stretches a cluster over regions, shows their state, and declares a region lost.

mod change;
mod show;

use std::process::ExitCode;

use clap::Subcommand;

use crate::Target;

/// Region subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum RegionCommand {
    /// List the regions and their settings
    List(show::ShowArgs),
    /// Show the protection state, the nodes of each region, and the links; exit with 3 if there is no leader
    Status(show::ShowArgs),
    /// Add regions, which masters and chunkservers name with the configuration key `region`
    Add(change::AddArgs),
    /// Remove regions
    Remove(change::RemoveArgs),
    /// Keep the leader in a region while that region is healthy
    Prefer(change::PreferArgs),
    /// Change the longest round-trip time, or who declares a region lost
    Set(change::SetArgs),
    /// Declare a region lost, so that writes go on without it
    Failover(change::LossArgs),
    /// Withdraw that declaration, so that the region catches up
    Failback(change::LossArgs),
}

pub(crate) fn run(target: &Target, command: &RegionCommand) -> anyhow::Result<ExitCode> {
    match command {
        RegionCommand::List(args) => show::list(target, args),
        RegionCommand::Status(args) => show::status(target, args),
        RegionCommand::Add(args) => change::add(target, args),
        RegionCommand::Remove(args) => change::remove(target, args),
        RegionCommand::Prefer(args) => change::prefer(target, args),
        RegionCommand::Set(args) => change::set(target, args),
        RegionCommand::Failover(args) => change::failover(target, args),
        RegionCommand::Failback(args) => change::failback(target, args),
    }
}
