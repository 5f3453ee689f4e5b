//! Returns a file or a tree to the state of a snapshot. It replaces and removes only what a second, fresh snapshot keeps.
//!
//! Three states take part: `wanted` is the snapshot to restore, `kept` is the fresh snapshot, and `live` is the present
//! tree. A *stage* is a private directory in which a copy is built before it is renamed into place.

use std::ffi::OsStr;
use std::fs::{self, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;

use anyhow::{Context as _, Result, ensure};
use mooseng_client::FileRequest;
use mooseng_protocol::{pb, schema};
use rustix::fs::RenameFlags;

use crate::changes::{self, Changes, is_same_object};
use crate::clone::by_job;
use crate::copy::Copier;
use crate::directory::{Directory, Entry, Stage, remove_entry};
use crate::error::{Interrupted, NeedsMount};
use crate::object::Object;
use crate::observer::Observer;
use crate::original::{Fidelity, Original, Style};

/// One directory in the snapshot to restore, in the fresh one, and now.
struct Sides {
    wanted: Directory,
    kept: Directory,
    live: Directory,
}

impl Sides {
    fn enter(&self, name: &OsStr) -> Result<Self> {
        Ok(Self {
            wanted: self.wanted.enter(name)?,
            kept: self.kept.enter(name)?,
            live: enter_kept((&self.live, name), &self.kept.stat(name)?)?,
        })
    }

    /// Removes the objects that `wanted` lacks, and those where only one side has a directory. This runs on the whole
    /// tree before anything is copied, so that quotas have room.
    fn remove_added(&self, changes: &Changes, observer: &dyn Observer) -> Result<()> {
        for (name, wanted, kept) in changes.between(&self.wanted, &self.kept)? {
            let wanted_is_dir = wanted.map(|stat| stat.is_dir());
            match (wanted_is_dir, kept) {
                (Some(true), Some(kept)) if kept.is_dir() => {
                    self.enter(&name)?.remove_added(changes, observer)?
                }
                // Neither is a directory, so `bring_back` replaces the one with the other.
                (Some(false), Some(kept)) if !kept.is_dir() => {}
                (_, Some(kept)) => remove(&self.kept, &self.live, &name, &kept, observer)?,
                (_, None) => {}
            }
        }
        Ok(())
    }

    /// Copies what is missing or has changed. Only a directory that gets a copy needs a stage.
    fn bring_back(&self, changes: &Changes, copier: &Copier<'_>) -> Result<()> {
        let mut stage = None;
        for (name, wanted, kept) in changes.between(&self.wanted, &self.kept)? {
            copier.check_interrupt()?;
            let Some(wanted) = wanted else { continue };
            // If only one of the two is a directory, `remove_added` has already removed the present object.
            let replaced = kept.filter(|kept| kept.is_dir() == wanted.is_dir());
            if replaced.is_some() && wanted.is_dir() {
                self.enter(&name)?.bring_back(changes, copier)?;
                continue;
            }
            let beside = match stage {
                Some(stage) => stage,
                None => Stage::new(&self.live, copier.observer)?,
            };
            stage = Some(put(copier, (&self.wanted, &name), beside, replaced.as_ref())?);
        }
        // Removing the stage changes the directory's times, so it comes first.
        drop(stage);
        self.restore_attributes()
    }

    fn restore_attributes(&self) -> Result<()> {
        let path = self.wanted.entry(".");
        let stat = self.wanted.stat(".".as_ref())?;
        let live = self.live.entry(".");
        let original = Original::read(&path, &stat)?;
        original
            .remove_other_xattrs(&live)
            .and_then(|()| original.set_class(&live, &Original::read(&live, &stat)?.hidden.class))
            .and_then(|()| original.apply_to(&live))
            .with_context(|| self.live.show(".".as_ref()))
    }
}

/// Fails if a name has got another object since the fresh snapshot, which therefore does not keep it.
fn require_kept(present: &Metadata, kept: &Metadata, (parent, name): Entry<'_>) -> Result<()> {
    ensure!(
        is_same_object(present, kept),
        "{} was replaced during the restore, or is a mount point: stop the programs that use it",
        parent.show(name)
    );
    Ok(())
}

/// Opens a live directory, which must be the one in the fresh snapshot.
pub(crate) fn enter_kept((parent, name): Entry<'_>, kept: &Metadata) -> Result<Directory> {
    let directory = parent.enter(name)?;
    require_kept(&directory.stat(OsStr::new("."))?, kept, (parent, name))?;
    Ok(directory)
}

/// Copies an entry of a snapshot to the same name beside a stage, which it returns for further copies. `replaced` is the
/// file that has this name in the fresh snapshot.
fn put<'a>(
    copier: &Copier<'_>,
    (from, name): Entry<'_>,
    stage: Stage<'a>,
    replaced: Option<&Metadata>,
) -> Result<Stage<'a>> {
    let live = stage.parent;
    let observer = stage.observer;
    // If there is no file to replace, or it has gone, the copy must not overwrite anything.
    let (Some(kept), Some(present)) = (replaced, live.stat_if_present(name)?) else {
        copier.place((from, name), &stage, name, RenameFlags::NOREPLACE)?;
        return Ok(stage);
    };
    require_kept(&present, kept, (live, name))?;
    let Err(error) = copier.place((from, name), &stage, name, RenameFlags::empty()) else { return Ok(stage) };
    // The incomplete copy counts against the quotas, so it is removed before they are examined.
    drop(stage);
    let is_full =
        error.downcast_ref::<io::Error>().is_some_and(|cause| cause.kind() == ErrorKind::QuotaExceeded);
    if !is_full || !fits_instead((live, name), &from.stat(name)?)? {
        return Err(error);
    }
    // The quota has no room for both versions, so the present one goes first. The fresh snapshot keeps it.
    fs::remove_file(live.entry(name))?;
    put(copier, (from, name), Stage::new(live, observer)?, None)
}

/// Whether the quotas have room for the old version of a file once the present one is gone.
fn fits_instead((live, name): Entry<'_>, wanted: &Metadata) -> Result<bool> {
    let present = live.stat(name)?;
    let reply: pb::QuotasReply = FileRequest::Quotas.ask(&live.entry(name))?;
    let fits = |quota: &pb::QuotaStatus| {
        let used = quota.used.unwrap_or_default();
        let limit = quota.limit.unwrap_or_default();
        // The stage takes an inode.
        used.inodes < limit.inodes && used.bytes.saturating_sub(present.len()) + wanted.len() <= limit.bytes
    };
    // Removing the name frees space only if it is the file's last, and in the same quotas only if the owners match.
    let has_same_owner = present.uid() == wanted.uid() && present.gid() == wanted.gid();
    Ok(present.nlink() == 1 && has_same_owner && reply.quotas.iter().all(fits))
}

/// Removes an entry as far as `kept` has it. Another cell, or an object that was created since, is left alone.
fn remove(
    kept: &Directory,
    live: &Directory,
    name: &OsStr,
    stat: &Metadata,
    observer: &dyn Observer,
) -> Result<()> {
    ensure!(!observer.should_stop(), Interrupted);
    let Some(present) = live.stat_if_present(name)? else { return Ok(()) };
    if !is_same_object(&present, stat) {
        observer.notice(&format!("{} stays: it is newer, a cell or a mount point", live.show(name)));
        return Ok(());
    }
    if stat.is_dir() {
        let kept = kept.enter(name)?;
        let live = enter_kept((live, name), stat)?;
        for (name, stat) in &kept.list()? {
            remove(&kept, &live, name, stat, observer)?;
        }
    }
    match remove_entry(&live.entry(name), stat) {
        Err(error) if matches!(error.kind(), ErrorKind::ResourceBusy | ErrorKind::DirectoryNotEmpty) => {
            observer.notice(&format!("{} stays: it has snapshots, a cell or newer files", live.show(name)));
            Ok(())
        }
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.with_context(|| live.show(name)),
    }
}

/// Makes the entry `live` equal to `wanted`, and returns the number of objects that were brought back. `kept` is that
/// entry in the fresh snapshot.
pub(crate) fn restore(
    wanted: Option<&Object>,
    kept: Option<&Object>,
    live: Entry<'_>,
    observer: &dyn Observer,
) -> Result<u64> {
    let objects = match (wanted, kept) {
        (Some(wanted), Some(kept)) if wanted.stat.is_dir() && kept.stat.is_dir() => {
            restore_directory(wanted, kept, live, observer)?
        }
        (Some(wanted), Some(kept)) if !wanted.stat.is_dir() && !kept.stat.is_dir() => {
            if changes::compare(Some(wanted), Some(kept))?.is_empty() {
                return Ok(0);
            }
            copy(wanted, Some(&kept.stat), live, observer)?
        }
        _ => {
            clear(kept, live, observer)?;
            match wanted {
                Some(wanted) => copy(wanted, None, live, observer)?,
                None => 0,
            }
        }
    };
    let (parent, _) = live;
    mooseng_client::sync_mount_at(&parent.entry("."))?;
    Ok(objects)
}

fn restore_directory(
    wanted: &Object,
    kept: &Object,
    live: Entry<'_>,
    observer: &dyn Observer,
) -> Result<u64> {
    let sides = Sides {
        wanted: wanted.nearest_directory()?,
        kept: kept.nearest_directory()?,
        live: enter_kept(live, &kept.stat)?,
    };
    let changes = Changes::fetch(&sides.wanted, &sides.kept)?;
    sides.remove_added(&changes, observer)?;
    let stage = Stage::new(&sides.live, observer)?;
    let copier = Copier::new(&stage, Style::default(), Fidelity::Exact)?;
    sides.bring_back(&changes, &copier)?;
    let objects = copier.objects.into_inner();
    // Removing the stage changes the directory's times, so its attributes are restored once more.
    drop(stage);
    sides.restore_attributes()?;
    Ok(objects)
}

/// Frees the name that is being restored, or fails.
fn clear(kept: Option<&Object>, (parent, name): Entry<'_>, observer: &dyn Observer) -> Result<()> {
    if let Some(kept) = kept {
        remove(&kept.parent, parent, name, &kept.stat, observer)?;
    }
    ensure!(
        parent.stat_if_present(name)?.is_none(),
        "{} is in the way, because it has snapshots, a cell or newer files: move it away",
        parent.show(name)
    );
    Ok(())
}

/// Copies an object of a snapshot to a free name, or over the file `replaced`.
fn copy(
    wanted: &Object,
    replaced: Option<&Metadata>,
    live: Entry<'_>,
    observer: &dyn Observer,
) -> Result<u64> {
    let (parent, name) = live;
    // A job is faster, but it would give all copies to a caller who is not root.
    if wanted.stat.is_dir() && acts_as_root(parent, observer)? {
        match by_job(&wanted.parent.entry(name), live, schema::CloneTask::default(), observer) {
            Err(error) if error.is::<NeedsMount>() => {}
            result => return result,
        }
    }
    let links = Stage::new(parent, observer)?;
    let copier = Copier::new(&links, Style::default(), Fidelity::Exact)?;
    put(&copier, (&wanted.parent, name), Stage::new(parent, observer)?, replaced)?;
    Ok(copier.objects.into_inner())
}

/// Whether the caller acts as root in this directory. An export may map root to another user, which only the owner of a
/// new object shows.
fn acts_as_root(directory: &Directory, observer: &dyn Observer) -> Result<bool> {
    let stage = Stage::new(directory, observer)?;
    Ok(stage.directory.stat(OsStr::new("."))?.uid() == 0)
}
