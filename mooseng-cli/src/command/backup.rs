//! `mooseng backup`: creates, lists, verifies and restores backups of the metadata.

mod create;
mod discovery;
mod encryption;
mod list;
mod master;
mod restore;
mod source;
mod verify;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Subcommand};
use mooseng_env::secret::Secret;
use mooseng_protocol::pb;
use mooseng_protocol::principal::Role;
use mooseng_types::{ClusterId, TimeNs};
use serde::Serialize;

use crate::layout::CLUSTER_KEY;
use crate::machine::Machine;
use crate::{Target, output};

#[derive(Debug, Subcommand)]
pub(crate) enum BackupCommand {
    /// Back up the metadata of all cells, to the chunkservers or to a file, while the cluster serves
    Create(create::CreateArgs),
    /// List the backups on the chunkservers, the newest first, and say whether the schedule works
    List(list::ListArgs),
    /// Read a backup, and check that it is whole and of this cluster
    Verify(verify::VerifyArgs),
    /// Make this machine the only master of a cluster that has lost all masters
    Restore(restore::RestoreArgs),
}

impl BackupCommand {
    /// Whether it acts on a running cluster, and not on a backup that may be of any cluster.
    pub(crate) fn needs_cluster(&self) -> bool {
        match self {
            Self::Create(_) | Self::List(_) => true,
            Self::Verify(args) => args.file.is_none(),
            Self::Restore(_) => false,
        }
    }
}

pub(crate) fn run(target: &Target, command: &BackupCommand) -> anyhow::Result<ExitCode> {
    match command {
        BackupCommand::Create(args) => create::run(target, args),
        BackupCommand::List(args) => list::run(target, args),
        BackupCommand::Verify(args) => verify::run(target, args),
        BackupCommand::Restore(args) => restore::run(target, args),
    }
}

#[derive(Debug, Args)]
struct KeyArgs {
    /// Read the cluster key from this file [default: that of this machine's master]
    #[arg(long, value_name = "FILE")]
    cluster_key: Option<PathBuf>,
}

impl KeyArgs {
    fn load(&self, target: &Target) -> anyhow::Result<Secret> {
        let in_data = target.data.as_ref().map(|data| data.join(CLUSTER_KEY));
        let path = self.cluster_key.clone().or(in_data).unwrap_or_else(|| Machine::this().key(Role::Master));
        Ok(Secret::load(&path, "name your copy of cluster.key with --cluster-key")?)
    }

    /// Returns `None` if no key is named and the default one cannot be read.
    fn load_if_there(&self, target: &Target) -> anyhow::Result<Option<Secret>> {
        let key = self.load(target);
        if self.cluster_key.is_some() { key.map(Some) } else { Ok(key.ok()) }
    }
}

/// A backup, for display.
#[derive(Debug, Serialize)]
pub(crate) struct Backup {
    id: String,
    cluster_id: String,
    created_ns: i64,
    format_version: u32,
    cells: Vec<u32>,
    length_bytes: u64,
    /// The chunkservers or files that hold it.
    copies: Vec<String>,
}

impl Backup {
    pub(crate) fn new(header: &pb::BackupHeader, length_bytes: u64, copies: Vec<String>) -> Self {
        Self {
            id: header.id.clone(),
            cluster_id: ClusterId::from_bytes(header.cluster_id[..].try_into().unwrap_or_default())
                .to_string(),
            created_ns: header.created_ns,
            format_version: header.format_version,
            cells: header.cells.clone(),
            length_bytes,
            copies,
        }
    }

    fn created(&self) -> String {
        output::time(TimeNs::from_raw(self.created_ns))
    }

    fn describe(&self) -> String {
        format!("backup {} of {} ({})", self.id, self.created(), output::bytes(self.length_bytes))
    }
}
