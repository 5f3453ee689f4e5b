//! `mooseng disk`: lists chunkserver disks and changes their state. Requests go directly to the chunkservers.

mod drain;
mod list;
mod set;

use std::process::ExitCode;

use anyhow::bail;
use clap::{Args, Subcommand};
use mooseng_protocol::pb;
use serde::Serialize;

use crate::Target;
use crate::admin::{self, Masters, Server};

/// Disk subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum DiskCommand {
    /// List all disks and whether each is safe to pull
    List(list::ListArgs),
    /// Show the details of one disk
    Show(list::ShowArgs),
    /// Stop placing new copies on a disk; existing copies stay readable and writable
    Readonly(set::SetArgs),
    /// Move all copies off a disk so that it can be pulled
    Drain(drain::DrainArgs),
    /// Release a disk from its server so that it can be pulled
    Remove(set::RemoveArgs),
    /// Return a read-only, drained or removed disk to full service, or add its replacement
    Enable(set::SetArgs),
}

pub(crate) fn run(target: &Target, command: &DiskCommand) -> anyhow::Result<ExitCode> {
    match command {
        DiskCommand::List(args) => list::run(target, args),
        DiskCommand::Show(args) => list::show(target, args),
        DiskCommand::Readonly(args) => set::run(target, args, pb::DiskState::ReadOnly),
        DiskCommand::Drain(args) => drain::run(target, args),
        DiskCommand::Remove(args) => set::remove(target, args),
        DiskCommand::Enable(args) => set::run(target, args, pb::DiskState::ReadWrite),
    }
}

/// Selects a disk.
#[derive(Debug, Args)]
pub(crate) struct Which {
    /// Name or number of the chunkserver
    server: String,
    /// Directory of the disk, as shown by `mooseng disk list`
    disk: String,
}

/// A disk as reported by its server.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Disk {
    server: u32,
    name: String,
    disk: String,
    /// read-write, read-only, draining, removed, failed.
    state: &'static str,
    /// Why it has failed.
    reason: String,
    /// Whether it is drained or removed, and so holds no needed data.
    safe_to_pull: bool,
    copies: u64,
    free_bytes: u64,
    total_bytes: u64,
    quarantine_copies: u64,
    quarantine_bytes: u64,
    /// Damaged copies found by scrubbing.
    damaged_found: u64,
    last_scrub_unix_s: u64,
}

impl Disk {
    fn new(server: &Server, told: pb::DiskStatus) -> Self {
        let state = match told.state() {
            pb::DiskState::Removed => "removed",
            _ if told.failed => "failed",
            pb::DiskState::Draining => "draining",
            pb::DiskState::ReadOnly => "read-only",
            pb::DiskState::ReadWrite => "read-write",
        };
        Self {
            server: server.id,
            name: server.name.clone(),
            state,
            safe_to_pull: state == "removed" || state == "draining" && told.chunks == 0,
            disk: told.path,
            reason: told.reason,
            copies: told.chunks,
            free_bytes: told.free_bytes,
            total_bytes: told.total_bytes,
            quarantine_copies: told.quarantine_copies,
            quarantine_bytes: told.quarantine_bytes,
            damaged_found: told.damaged_found,
            last_scrub_unix_s: told.last_complete_unix_s,
        }
    }

    /// Describes its state for display.
    fn words(&self) -> String {
        match self.state {
            "draining" if self.safe_to_pull => "draining: safe to pull now".into(),
            "draining" => format!("draining: {} copies left", self.copies),
            "failed" => format!("failed: {}", self.reason),
            state => state.into(),
        }
    }
}

/// The disks of a server.
fn disks(masters: &Masters, server: &Server) -> anyhow::Result<Vec<Disk>> {
    let told = masters.ask_server(server, &pb::ListDisksRequest {})?;
    Ok(told.disks.into_iter().map(|told| Disk::new(server, told)).collect())
}

/// Finds one disk of a server.
fn find(masters: &Masters, server: &Server, which: &Which) -> anyhow::Result<Disk> {
    let all = disks(masters, server)?;
    let named = |disk: &&Disk| disk.disk.trim_end_matches('/') == which.disk.trim_end_matches('/');
    let Some(disk) = all.iter().find(named) else {
        let known: Vec<&str> = all.iter().map(|disk| disk.disk.as_str()).collect();
        bail!("{} has no disk {}: there are {}", server.name, which.disk, known.join(", "));
    };
    Ok(disk.clone())
}

/// Returns the masters, the cluster status and the selected disk.
fn look_up(target: &Target, which: &Which) -> anyhow::Result<(Masters, admin::ClusterStatus, Disk)> {
    let masters = admin::masters(target)?;
    let status = admin::cluster_status(&masters)?;
    let disk = find(&masters, status.find_server(&which.server)?, which)?;
    Ok((masters, status, disk))
}

fn say(
    masters: &Masters,
    server: &Server,
    disk: &Disk,
    state: pb::DiskState,
    force: bool,
) -> anyhow::Result<()> {
    let request = pb::SetDiskStateRequest { disk: disk.disk.clone(), state: state.into(), force };
    masters.ask_server(server, &request).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_state_says_what_can_be_done_with_the_disk_now() {
        let words = |told: pb::DiskStatus| {
            let disk = Disk::new(&Server::default(), told);
            (disk.words(), disk.safe_to_pull)
        };
        let draining = pb::DiskStatus { state: pb::DiskState::Draining.into(), ..Default::default() };
        assert_eq!(words(draining.clone()), ("draining: safe to pull now".into(), true));
        assert_eq!(
            words(pb::DiskStatus { chunks: 3, ..draining.clone() }),
            ("draining: 3 copies left".into(), false)
        );
        let failed = pb::DiskStatus { failed: true, reason: "input/output error".into(), ..draining };
        assert_eq!(words(failed), ("failed: input/output error".into(), false));
        let removed = pb::DiskStatus { state: pb::DiskState::Removed.into(), ..Default::default() };
        assert_eq!(words(removed), ("removed".into(), true));
    }
}
