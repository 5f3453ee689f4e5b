//! `mooseng clone`: copies a file or a tree out of a snapshot, which is a temporary one unless the source is in one.

use std::ffi::OsStr;
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use mooseng_client::{FileRequest, FileRequestError};
use mooseng_env::{Entropy as _, SystemEntropy};
use mooseng_protocol::pb;
use mooseng_types::{InodeId, snapshot};
use rustix::fs::RenameFlags;
use serde_json::json;

use super::file::objects::Object;
use super::snapshot::create::until_taken;
use crate::output;
use crate::tree::changes::is_in_snapshot;
use crate::tree::copy::Copier;
use crate::tree::directory::{Directory, Stage};

/// Well below the ten minutes after which the masters remove a temporary snapshot.
const RENEW_EVERY: Duration = Duration::from_secs(60);

#[derive(Debug, Args)]
pub(crate) struct CloneArgs {
    /// A file or directory on a mount; it may be in a snapshot
    source: PathBuf,
    /// A new name on the same mount
    destination: PathBuf,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// A directory's temporary snapshot, which is removed when dropped.
struct Hold<'a> {
    directory: &'a Directory,
    token: u64,
}

impl Hold<'_> {
    fn renew(&self) -> Result<pb::CreateSnapshotReply> {
        Ok(FileRequest::HoldSnapshot(self.token).apply(&self.directory.entry("."))?)
    }

    /// Takes the snapshot, and keeps it while `work` reads it.
    fn during<T>(&self, work: impl FnOnce(&Directory) -> Result<T>) -> Result<T> {
        until_taken(|| self.renew())?;
        let frozen = self
            .directory
            .enter(snapshot::DIRECTORY.as_ref())?
            .enter(snapshot::temporary_name(self.token).as_ref())?;
        thread::scope(|scope| {
            let (_working, ended) = mpsc::sync_channel::<()>(0);
            scope.spawn(move || {
                while ended.recv_timeout(RENEW_EVERY) == Err(RecvTimeoutError::Timeout) {
                    // If it expires, the copy fails.
                    self.renew().ok();
                }
            });
            work(&frozen)
        })
    }
}

impl Drop for Hold<'_> {
    fn drop(&mut self) {
        // Otherwise it expires.
        FileRequest::ReleaseSnapshot(self.token)
            .apply::<pb::CreateSnapshotReply>(&self.directory.entry("."))
            .ok();
    }
}

pub(crate) fn split(path: &Path) -> Result<(Directory, &OsStr)> {
    let name =
        path.file_name().with_context(|| format!("{} does not end with a name", output::path(path)))?;
    Ok((
        Directory::open(path.parent().filter(|it| !it.as_os_str().is_empty()).unwrap_or(Path::new(".")))?,
        name,
    ))
}

/// Returns the number of objects in the clone.
fn clone(source: &Object, destination: &Path) -> Result<u64> {
    ensure!(destination.symlink_metadata().is_err(), "{} exists: give a new name", output::path(destination));
    let (parent, new_name) = split(destination)?;
    with_frozen(source, &parent, |from, name| {
        let stage = Stage::new(&parent)?;
        let copier = Copier::new(&stage)?;
        copier.place((from, name), &stage, new_name, RenameFlags::NOREPLACE)?;
        Ok(copier.objects.into_inner())
    })
}

/// Calls `work` with an entry that shows `source` at one instant, and can be cloned into `parent`.
pub(crate) fn with_frozen<T>(
    source: &Object,
    parent: &Directory,
    work: impl FnOnce(&Directory, &OsStr) -> Result<T>,
) -> Result<T> {
    let place = |stat: &Metadata| (stat.dev(), InodeId::from_raw(stat.ino()).cell());
    ensure!(
        place(&source.stat) == place(&parent.stat(".".as_ref())?),
        "a clone must be on the mount and in the cell of its source: use cp"
    );
    let (from, name) = if source.stat.is_dir() {
        (Directory::open(&source.path)?, ".".as_ref())
    } else {
        split(&source.path)?
    };
    let copy = |from: &Directory| work(from, name);
    if is_in_snapshot(source.stat.ino()) {
        return copy(&from);
    }
    let token = SystemEntropy.next_u64();
    let junctions = match FileRequest::HoldSnapshot(token).ask::<pb::CreateSnapshotReply>(&from.entry(".")) {
        Err(FileRequestError::NotOwner | FileRequestError::Confined) if !source.stat.is_dir() => {
            return copy(&from);
        }
        Err(FileRequestError::NotOwner) => {
            bail!("it belongs to another user: clone one of its snapshots, or use cp")
        }
        reply => reply?.junctions,
    };
    if let Some(junction) = junctions.first().filter(|_| source.stat.is_dir()) {
        bail!("its subdirectory {} is another cell: use cp", output::raw_name(&junction.path));
    }
    Hold { directory: &from, token }.during(copy)
}

pub(crate) fn run(args: &CloneArgs) -> Result<ExitCode> {
    let source = Object::at(&args.source)?;
    let objects = clone(&source, &args.destination)
        .with_context(|| format!("cannot clone {}", output::path(&source.path)))?;
    if args.json {
        output::json(&json!({ "path": output::json_path(&args.destination), "objects": objects }))?;
    } else {
        output::line(&format!("created {}", output::path(&args.destination)));
    }
    Ok(ExitCode::SUCCESS)
}
