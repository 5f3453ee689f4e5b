//! `mooseng disk`: lists chunkserver disks and changes their state. Requests go directly to the chunkservers.

mod drain;
mod list;
mod local;
mod set;

use std::path::Path;
use std::process::ExitCode;

use anyhow::bail;
use clap::{Args, Subcommand};
use mooseng_protocol::{pb, schema};
use serde::Serialize;

use super::file::objects;
use crate::Target;
use crate::admin::{self, DiskHealth, Masters, Server};

/// Disk subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum DiskCommand {
    /// List all disks with their state, rates, latency and errors
    List(list::ListArgs),
    /// Show the details of one disk
    Show(list::ShowArgs),
    /// Add a disk to the running chunkserver of this machine
    Add(local::AddArgs),
    /// Replace a working or failed disk of this machine with a new one
    Replace(local::ReplaceArgs),
    /// Drain a disk of this machine, and remove it from the chunkserver and its configuration
    Retire(local::RetireArgs),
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
        DiskCommand::Add(args) => local::add(args),
        DiskCommand::Replace(args) => local::replace(args),
        DiskCommand::Retire(args) => local::retire(args),
        DiskCommand::Readonly(args) => set::run(target, args, pb::DiskState::ReadOnly),
        DiskCommand::Drain(args) => drain::run(target, args),
        DiskCommand::Remove(args) => set::remove(target, args),
        DiskCommand::Enable(args) => set::run(target, args, pb::DiskState::ReadWrite),
    }
}

/// Selects a disk.
#[derive(Debug, Args)]
pub(crate) struct DiskSelector {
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
    /// Why it has failed, or takes no new copies although it has free bytes.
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
    #[serde(flatten)]
    health: DiskHealth,
}

impl Disk {
    fn new(server: &Server, status: pb::DiskStatus, health: &[schema::DiskHealth]) -> Self {
        let state = admin::disk_state(&status);
        Self {
            server: server.id,
            name: server.name.clone(),
            state,
            health: DiskHealth::new(&status, health),
            safe_to_pull: state == "removed"
                || (state == "draining" && status.chunks == 0 && status.skipped_containers == 0),
            disk: status.path,
            reason: status.reason,
            copies: status.chunks,
            free_bytes: status.free_bytes,
            total_bytes: status.total_bytes,
            quarantine_copies: status.quarantine_copies,
            quarantine_bytes: status.quarantine_bytes,
            damaged_found: status.damaged_found,
            last_scrub_unix_s: status.last_complete_unix_s,
        }
    }

    fn is_in_service(&self) -> bool {
        !matches!(self.state, "failed" | "removed")
    }

    /// Describes its state for display.
    fn describe_state(&self) -> String {
        match self.state {
            "draining" if self.safe_to_pull => "draining: safe to pull now".into(),
            "draining" if self.copies == 0 => "draining: containers that are not loaded remain".into(),
            "draining" => format!("draining: {} copies left", self.copies),
            "failed" => format!("failed: {}", self.reason),
            state => state.into(),
        }
    }

    /// Describes its state and its problems for display.
    fn describe_condition(&self) -> String {
        let problems = self.health.problems.join(", ");
        match self.state {
            _ if problems.is_empty() => self.describe_state(),
            "read-write" => problems,
            _ => format!("{}; {problems}", self.describe_state()),
        }
    }
}

/// The disks of a server.
fn disks(masters: &Masters, server: &Server) -> anyhow::Result<Vec<Disk>> {
    let reply = admin::call_server(masters, server, &schema::ListDisksRequest {})?;
    Ok(reply.disks.into_iter().map(|status| Disk::new(server, status, &reply.health)).collect())
}

/// Finds one disk of a server.
fn find(masters: &Masters, server: &Server, selector: &DiskSelector) -> anyhow::Result<Disk> {
    let all = disks(masters, server)?;
    let at = |path: &Path| all.iter().find(|disk| Path::new(&disk.disk) == path);
    let Some(disk) = at(&objects::choose(Path::new(&selector.disk), |path| at(path).is_some())?) else {
        let known: Vec<&str> = all.iter().map(|disk| disk.disk.as_str()).collect();
        bail!("{} has no disk {}; its disks: {}", server.name, selector.disk, known.join(", "));
    };
    Ok(disk.clone())
}

/// Returns the masters, the cluster status and the selected disk.
fn look_up(
    target: &Target,
    selector: &DiskSelector,
) -> anyhow::Result<(Masters, admin::ClusterStatus, Disk)> {
    let masters = admin::masters(target)?;
    let status = admin::cluster_status(&masters)?;
    let disk = find(&masters, status.find_server(&selector.server)?, selector)?;
    Ok((masters, status, disk))
}

fn set_state(
    masters: &Masters,
    server: &Server,
    disk: &Disk,
    state: pb::DiskState,
    force: bool,
) -> anyhow::Result<()> {
    let request = pb::SetDiskStateRequest { disk: disk.disk.clone(), state: state.into(), force };
    admin::call_server(masters, server, &request).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn problems_are_shown_beside_the_mode() {
        let describe = |status: &pb::DiskStatus, health: &[schema::DiskHealth]| {
            Disk::new(&Server::default(), status.clone(), health).describe_condition()
        };
        let full = pb::DiskStatus { total_bytes: 1 << 40, ..Default::default() };
        let good = pb::DiskStatus { free_bytes: 1 << 30, ..full.clone() };
        let shortage = schema::DiskShortage::Inodes.into();
        let bad = [schema::DiskHealth { slow: true, shortage, ..Default::default() }];
        assert_eq!(describe(&good, &[]), "read-write");
        assert_eq!(describe(&full, &[]), "full");
        assert_eq!(describe(&full, &bad), "slow, out-of-inodes");
        let read_only = pb::DiskStatus { state: pb::DiskState::ReadOnly.into(), stalled: true, ..good };
        assert_eq!(describe(&read_only, &[]), "read-only; hung");
        let failed = pb::DiskStatus { failed: true, reason: "gone".into(), ..full };
        assert_eq!(describe(&failed, &bad), "failed: gone");
    }

    #[test]
    fn disk_state_shows_when_safe_to_pull() {
        let describe_state = |status: pb::DiskStatus| {
            let disk = Disk::new(&Server::default(), status, &[]);
            (disk.describe_state(), disk.safe_to_pull)
        };
        let draining = pb::DiskStatus { state: pb::DiskState::Draining.into(), ..Default::default() };
        assert_eq!(describe_state(draining.clone()), ("draining: safe to pull now".into(), true));
        assert_eq!(
            describe_state(pb::DiskStatus { chunks: 3, ..draining.clone() }),
            ("draining: 3 copies left".into(), false)
        );
        assert!(!describe_state(pb::DiskStatus { skipped_containers: 1, ..draining.clone() }).1);
        let failed = pb::DiskStatus { failed: true, reason: "input/output error".into(), ..draining };
        assert_eq!(describe_state(failed), ("failed: input/output error".into(), false));
        let removed = pb::DiskStatus { state: pb::DiskState::Removed.into(), ..Default::default() };
        assert_eq!(describe_state(removed), ("removed".into(), true));
    }
}
