//! Copies a file or a tree on a mount. The copy is made from a snapshot: the one that the source is in, or else a
//! temporary one.
//!
//! The masters normally do the work, as a job (see `job`). If they cannot (`NeedsMount`), this process makes the calls
//! itself.

use std::ffi::OsStr;
use std::fs::Metadata;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use mooseng_admin::{escape, until_taken};
use mooseng_client::{FileRequest, FileRequestError};
use mooseng_env::{Entropy as _, SystemEntropy};
use mooseng_protocol::schema::tree_job_request::Task;
use mooseng_protocol::{pb, schema};
use mooseng_types::{InodeId, snapshot};
use rustix::fs::RenameFlags;

use crate::copy::Copier;
use crate::directory::{Directory, Entry, Stage, is_in_snapshot, split};
use crate::error::{Error, NeedsMount};
use crate::job::{Job, Route};
use crate::observer::Observer;
use crate::original::{Fidelity, Style};

/// Well below the ten minutes after which the masters remove a temporary snapshot.
const RENEW_EVERY: Duration = Duration::from_secs(60);

/// Makes a writable copy of a file, directory or snapshot that shares its data, and returns the number of its objects.
///
/// `destination` is a new name on the same mount and in the same cell. It appears when the copy is complete.
pub fn clone_tree(source: &Path, destination: &Path, observer: &dyn Observer) -> Result<u64, Error> {
    clone(source, destination, observer).map_err(Error)
}

fn clone(source: &Path, destination: &Path, observer: &dyn Observer) -> Result<u64> {
    ensure!(destination.symlink_metadata().is_err(), "{} exists: give a new name", escape::path(destination));
    let (parent, new_name) = split(destination)?;
    match by_job(source, (&parent, new_name), schema::CloneTask::default(), observer) {
        Err(error) if error.is::<NeedsMount>() => {}
        result => return result,
    }
    with_frozen(source, &parent, observer, |from, name| {
        let stage = Stage::new(&parent, observer)?;
        let copier = Copier::new(&stage, Style::default(), Fidelity::AsPermitted)?;
        copier.place((from, name), &stage, new_name, RenameFlags::NOREPLACE)?;
        Ok(copier.objects.into_inner())
    })
}

/// Opens a source that can be cloned into `parent`. Returns a directory, the source's name in it, and the source's
/// attributes. A source that is a directory is returned as its own entry `.`.
fn open_source<'a>(source: &'a Path, parent: &Directory) -> Result<(Directory, &'a OsStr, Metadata)> {
    let stat = source.symlink_metadata().with_context(|| escape::path(source))?;
    let place = |stat: &Metadata| (stat.dev(), InodeId::from_raw(stat.ino()).cell());
    ensure!(
        place(&stat) == place(&parent.stat(".".as_ref())?),
        "a clone must be on the mount and in the cell of its source: use cp"
    );
    let (from, name) = if stat.is_dir() { (Directory::open(source)?, ".".as_ref()) } else { split(source)? };
    Ok((from, name, stat))
}

/// Has the masters make a clone with these options.
pub(crate) fn by_job(
    source: &Path,
    (parent, name): Entry<'_>,
    options: schema::CloneTask,
    observer: &dyn Observer,
) -> Result<u64> {
    let (from, old_name, stat) = open_source(source, parent)?;
    from.flush_mount()?;
    let source_path = if stat.is_dir() { Vec::new() } else { old_name.as_bytes().to_vec() }.into();
    let task =
        Task::Clone(schema::CloneTask { source_path, name: name.as_bytes().to_vec().into(), ..options });
    Ok(Job::new(Route::Mount { source: &from, directory: parent }, task).run(observer)?.objects)
}

/// Calls `work` with an entry that shows `source` at one instant, and can be cloned into `parent`.
pub(crate) fn with_frozen<T>(
    source: &Path,
    parent: &Directory,
    observer: &dyn Observer,
    work: impl FnOnce(&Directory, &OsStr) -> Result<T>,
) -> Result<T> {
    let (from, name, stat) = open_source(source, parent)?;
    let copy = |from: &Directory| work(from, name);
    if is_in_snapshot(stat.ino()) {
        return copy(&from);
    }
    from.flush_mount()?;
    let token = SystemEntropy.next_u64();
    // This is the first request for the temporary snapshot. Its reply lists the cells that are attached below the
    // directory, whose content the snapshot lacks.
    let junctions = match FileRequest::HoldSnapshot(token).ask::<pb::CreateSnapshotReply>(&from.entry(".")) {
        // Only a directory's owner may take its snapshot. A single file is copied without one, because the copier
        // detects a change of it.
        Err(FileRequestError::NotOwner | FileRequestError::Confined) if !stat.is_dir() => {
            return copy(&from);
        }
        Err(FileRequestError::NotOwner) => {
            bail!("it belongs to another user: clone one of its snapshots, or use cp")
        }
        reply => reply?.junctions,
    };
    if let Some(junction) = junctions.first()
        && stat.is_dir()
    {
        bail!("its subdirectory {} is another cell: use cp", escape::raw_name(&junction.path));
    }
    TemporarySnapshot { directory: &from, token }.during(observer, copy)
}

/// A directory's temporary snapshot, which is removed when dropped.
struct TemporarySnapshot<'a> {
    directory: &'a Directory,
    token: u64,
}

impl TemporarySnapshot<'_> {
    fn renew(&self) -> Result<pb::CreateSnapshotReply> {
        Ok(FileRequest::HoldSnapshot(self.token).apply(&self.directory.entry("."))?)
    }

    /// Takes the snapshot, and keeps it while `work` reads it.
    fn during<T>(&self, observer: &dyn Observer, work: impl FnOnce(&Directory) -> Result<T>) -> Result<T> {
        until_taken(|| self.renew(), |message| observer.notice(message))?;
        let frozen = self
            .directory
            .enter(snapshot::DIRECTORY.as_ref())?
            .enter(snapshot::temporary_name(self.token).as_ref())?;
        thread::scope(|scope| {
            // The sender is dropped when `work` returns, which ends the renewing thread.
            let (_working, ended) = mpsc::sync_channel::<()>(0);
            scope.spawn(move || {
                while ended.recv_timeout(RENEW_EVERY) == Err(RecvTimeoutError::Timeout) {
                    // A failed renewal is ignored: if the snapshot expires, the copy fails.
                    self.renew().ok();
                }
            });
            work(&frozen)
        })
    }
}

impl Drop for TemporarySnapshot<'_> {
    fn drop(&mut self) {
        // A failure is ignored, because the snapshot then expires.
        FileRequest::ReleaseSnapshot(self.token)
            .apply::<pb::CreateSnapshotReply>(&self.directory.entry("."))
            .ok();
    }
}
