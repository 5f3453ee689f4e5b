//! `mooseng backup create`: has the leader store a backup, or writes one to a file or a pipe.

use std::fs::File;
use std::io::IsTerminal as _;
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use age::Encryptor;
use anyhow::Context as _;
use clap::Args;
use mooseng_env::{Clock as _, Disk as _, Entropy as _, FsDisk, SystemClock, SystemEntropy};
use mooseng_master::backup::collect::{Sink, collect};
use mooseng_protocol::backup::read_header;
use mooseng_protocol::pb;
use mooseng_types::CellId;
use prost::bytes::Bytes;

use super::Backup;
use super::encryption::{EncryptArgs, Output};
use crate::Target;
use crate::admin::{self, Masters};
use crate::command::node::usage;
use crate::output::{self, Progress};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, Args)]
pub(crate) struct CreateArgs {
    /// Write the backup to this file, or with `-` to standard output [default: store it on chunkservers]
    file: Option<PathBuf>,
    /// Replace the file if it exists, once the new backup is complete
    #[arg(long, requires = "file")]
    force: bool,
    #[command(flatten)]
    encryption: EncryptArgs,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(super) fn run(target: &Target, args: &CreateArgs) -> anyhow::Result<ExitCode> {
    let encryptor = args.encryption.encryptor()?;
    let masters = admin::masters(target)?;
    let is_stdout = args.file.as_deref().is_some_and(is_stdout);
    if is_stdout && (args.json || std::io::stdout().is_terminal()) {
        return Err(usage("the backup takes standard output: redirect that, and omit --json"));
    }
    let (stored, copies) = match &args.file {
        None => store(&masters)?,
        Some(_) if is_stdout => {
            let stdout = File::from(std::io::stdout().as_fd().try_clone_to_owned()?);
            (stream(&masters, &stdout, encryptor)?, vec!["standard output".into()])
        }
        Some(path) => {
            let written = write_file(&masters, path, args.force, encryptor);
            (
                written.with_context(|| format!("back up to {}", output::path(path)))?,
                vec![output::json_path(path)],
            )
        }
    };
    let backup = Backup::new(&read_header(&mut &stored.header[..], None)?, stored.length_bytes, copies);
    if args.json {
        output::json(&backup)?;
    } else {
        let print = if is_stdout { output::note } else { output::line };
        print(&format!("wrote {} to {}", backup.describe(), output::printable(&backup.copies.join(", "))));
    }
    Ok(ExitCode::SUCCESS)
}

fn is_stdout(path: &Path) -> bool {
    ["-", "/dev/stdout", "/dev/fd/1", "/proc/self/fd/1"].iter().any(|name| path == Path::new(name))
}

/// Has the leader store a backup on chunkservers, and returns it with their addresses. The repeated request polls one
/// run, which its random number identifies. A new leader begins the run again.
fn store(masters: &Masters) -> anyhow::Result<(pb::StoredBackup, Vec<String>)> {
    let request = pb::RunBackupRequest { run: SystemEntropy.next_u64() };
    let mut progress = Progress::new("backing up", "objects");
    loop {
        let reply = admin::call_leader(masters, &request)?;
        if let Some(backup) = reply.backup {
            if !reply.warning.is_empty() {
                let lack = if reply.warning.contains("has no snapshot") {
                    "does not keep its files"
                } else {
                    "has too few copies"
                };
                output::note(&format!("the backup {lack} ({})", reply.warning));
            }
            return Ok((backup, reply.servers));
        }
        progress.update(reply.objects, Some(reply.objects_expected));
        SystemClock::default().sleep(POLL_INTERVAL);
    }
}

/// Writes the backup to `path`. A pipe or a device is written directly. A regular file gets its name only once it is
/// complete and durable.
fn write_file(
    masters: &Masters,
    path: &Path,
    replaces: bool,
    encryptor: Option<Encryptor>,
) -> anyhow::Result<pb::StoredBackup> {
    let path = match path.metadata() {
        Ok(found) if !found.is_file() => {
            return stream(masters, &File::options().write(true).open(path)?, encryptor);
        }
        Ok(_) if !replaces => return Err(usage("the file exists: choose another name, or use --force")),
        Ok(_) => path.canonicalize()?,
        Err(_) => std::path::absolute(path)?,
    };
    let dir = path.parent().context("it names no file")?;
    let file = tempfile::Builder::new().prefix("mooseng-backup-").suffix(".partial").tempfile_in(dir)?;
    let stored = stream(masters, file.as_file(), encryptor)?;
    let persisted = if replaces { file.persist(&path) } else { file.persist_noclobber(&path) };
    persisted.map_err(|error| error.error)?;
    FsDisk.sync_dir(dir)?;
    Ok(stored)
}

fn stream(masters: &Masters, file: &File, encryptor: Option<Encryptor>) -> anyhow::Result<pb::StoredBackup> {
    // The reply is not needed. The call only makes a cluster without a leader fail with the usual error and exit code.
    admin::call_leader(masters, &pb::GetTopologyRequest {})?;
    let output = Output::new(file, encryptor).context("write the backup")?;
    let mut sink = Writer { output, progress: Progress::new("backing up", "objects") };
    let stored =
        collect(&admin::BackupNodes(masters), &masters.addresses, SystemClock::default().wall(), &mut sink)?;
    match sink.output.finish().context("write the backup")?.sync_all() {
        // A pipe cannot be synced and fails with `InvalidInput`, which is therefore no error.
        Err(error) if error.kind() != std::io::ErrorKind::InvalidInput => {
            Err(error).context("sync the backup")
        }
        _ => Ok(stored),
    }
}

struct Writer<'a> {
    output: Output<&'a File>,
    progress: Progress,
}

impl Sink for Writer<'_> {
    fn write(&mut self, bytes: Bytes) -> anyhow::Result<()> {
        self.output.write_all(&bytes).context("write the backup")
    }

    fn progress(&mut self, cell: CellId, objects: u64, expected: u64) {
        self.progress.set_label(&format!("backing up {cell}"));
        self.progress.update(objects, Some(expected));
    }
}
