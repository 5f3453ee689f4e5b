//! `mooseng cluster`: creating a cluster, its status, and changes of its masters and daemons.

mod confirm_restore;
mod init;
pub(super) mod members;
mod recover;
mod refresh;
mod restart;
mod restore_policy;
pub(crate) mod restore_report;
mod status;
mod token;
mod topology;
mod upgrade;

use std::process::ExitCode;

use clap::Subcommand;

use crate::Target;

/// Cluster subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    /// Create a cluster on this machine, start it, and print a token for the next machine
    Init(init::InitArgs),
    /// Create a token with which a machine can join, or list and revoke tokens
    Token(token::TokenArgs),
    /// Write the current masters into this machine's configuration files
    Refresh(refresh::RefreshArgs),
    /// Restart all chunkservers and masters with their installed program and configuration
    Restart(restart::RestartArgs),
    /// Show masters, chunkservers and totals; exit with 3 if there is no leader
    Status(status::StatusArgs),
    /// Admit a master that has requested to join the group
    AddMaster(members::AddArgs),
    /// Remove a master from the group
    RemoveMaster(members::RemoveArgs),
    /// Transfer leadership to another master
    TransferLeader(members::TransferArgs),
    /// Raise the format version after upgrading all nodes, or list the nodes that do not support it yet
    Upgrade(upgrade::UpgradeArgs),
    /// Map addresses to regions and racks, for rack-aware placement and nearest-copy reads
    #[command(subcommand)]
    Topology(topology::TopologyCommand),
    /// Force-recover the group from one stopped master's data directory after a lost majority or a restore
    Recover(recover::RecoverArgs),
    /// List the files that are missing or have changed since the restored backup; exit with 1 if any may be missing
    RestoreReport(restore_report::ReportArgs),
    /// Give restored masters the security policy of a chunkserver that no longer trusts them
    RestorePolicy(restore_policy::PolicyArgs),
    /// Accept restored or force-recovered metadata, so that the masters resume deleting
    ConfirmRestore(confirm_restore::ConfirmArgs),
}

pub(crate) fn run(target: &Target, command: &ClusterCommand) -> anyhow::Result<ExitCode> {
    match command {
        ClusterCommand::Init(args) => init::run(args),
        ClusterCommand::Token(args) => token::run(target, args),
        ClusterCommand::Refresh(args) => refresh::run(target, args),
        ClusterCommand::Restart(args) => restart::run(target, args),
        ClusterCommand::Status(args) => status::run(target, args),
        ClusterCommand::AddMaster(args) => members::add(target, args),
        ClusterCommand::RemoveMaster(args) => members::remove(target, args),
        ClusterCommand::TransferLeader(args) => members::transfer(target, args),
        ClusterCommand::Upgrade(args) => upgrade::run(target, args),
        ClusterCommand::Topology(command) => topology::run(target, command),
        ClusterCommand::Recover(args) => recover::run(target, args),
        ClusterCommand::RestoreReport(args) => restore_report::run(target, args),
        ClusterCommand::RestorePolicy(args) => restore_policy::run(args),
        ClusterCommand::ConfirmRestore(args) => confirm_restore::run(target, args),
    }
}
