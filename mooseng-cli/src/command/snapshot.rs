//! `mooseng snapshot`: takes, compares, restores and schedules snapshots of directories.

mod create;
mod diff;
pub(crate) mod list;
mod path;
mod restore;
pub(crate) mod schedule;

use std::process::ExitCode;

use clap::Subcommand;

use crate::Target;

/// Snapshot subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum SnapshotCommand {
    /// Take a snapshot, which appears at PATH/.snapshots/NAME
    Create(create::CreateArgs),
    /// Show snapshots and the space that they hold
    List(list::ListArgs),
    /// Show what has changed since a snapshot, or between two
    Diff(diff::DiffArgs),
    /// Return a file or directory to the state of a snapshot, after taking one of its present state
    Restore(restore::RestoreArgs),
    /// Remove snapshots
    Remove(list::RemoveArgs),
    /// Show the schedules, or set or remove that of a directory
    Schedule(schedule::ScheduleArgs),
}

pub(crate) fn run(target: &Target, command: &SnapshotCommand) -> anyhow::Result<ExitCode> {
    match command {
        SnapshotCommand::Create(args) => create::run(target, args),
        SnapshotCommand::List(args) => list::run(target, args),
        SnapshotCommand::Diff(args) => diff::run(target, args),
        SnapshotCommand::Restore(args) => restore::run(target, args),
        SnapshotCommand::Remove(args) => list::remove(target, args),
        SnapshotCommand::Schedule(args) => schedule::run(target, args),
    }?;
    Ok(ExitCode::SUCCESS)
}
