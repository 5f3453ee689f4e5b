//! Returns a tree to the state of a snapshot. It replaces and removes only what a second, fresh snapshot keeps.

use std::ffi::OsStr;
use std::fs::{self, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;

use anyhow::{Context as _, Result};
use mooseng_client::FileRequest;
use mooseng_protocol::pb;
use rustix::fs::RenameFlags;

use crate::changes::Changes;
use crate::copy::Copier;
use crate::directory::{Directory, Stage, remove_entry};
use crate::observer::Observer;
use crate::original::{Original, Style};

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
            live: self.live.enter(name)?,
        })
    }

    /// Removes what is in the way, everywhere first, so that quotas have room.
    fn remove_added(&self, changes: &Changes, observer: &dyn Observer) -> Result<()> {
        for (name, wanted, kept) in changes.between(&self.wanted, &self.kept)? {
            match (wanted.map(|stat| stat.is_dir()), kept) {
                (Some(true), Some(kept)) if kept.is_dir() => {
                    self.enter(&name)?.remove_added(changes, observer)?
                }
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
            let exists = kept.as_ref().is_some_and(|kept| kept.is_dir() == wanted.is_dir());
            if exists && wanted.is_dir() {
                self.enter(&name)?.bring_back(changes, copier)?;
                continue;
            }
            let place = |stage: Option<_>, flags| {
                let stage = stage.map_or_else(|| Stage::new(&self.live, copier.observer), Ok)?;
                copier.place((&self.wanted, &name), &stage, &name, flags).map(|()| stage)
            };
            let is_full = |error: &anyhow::Error| {
                error
                    .downcast_ref::<io::Error>()
                    .is_some_and(|cause| cause.kind() == ErrorKind::QuotaExceeded)
            };
            let flags = if exists { RenameFlags::empty() } else { RenameFlags::NOREPLACE };
            stage = Some(match place(stage, flags) {
                // The quota has no room for both versions.
                Err(error) if exists && is_full(&error) && self.fits_instead(&name, &wanted)? => {
                    fs::remove_file(self.live.entry(&name))?;
                    place(None, RenameFlags::NOREPLACE)?
                }
                placed => placed?,
            });
        }
        drop(stage);
        self.restore_attributes()
    }

    /// Whether the quotas have room for the old version of a file once the present one is gone.
    fn fits_instead(&self, name: &OsStr, wanted: &Metadata) -> Result<bool> {
        let present = self.live.stat(name)?;
        let reply: pb::QuotasReply = FileRequest::Quotas.ask(&self.live.entry(name))?;
        let fits = |quota: &pb::QuotaStatus| {
            let (used, limit) = (quota.used.unwrap_or_default(), quota.limit.unwrap_or_default());
            // The stage takes an inode.
            used.inodes < limit.inodes
                && used.bytes.saturating_sub(present.len()) + wanted.len() <= limit.bytes
        };
        Ok((present.nlink(), present.uid(), present.gid()) == (1, wanted.uid(), wanted.gid())
            && reply.quotas.iter().all(fits))
    }

    fn restore_attributes(&self) -> Result<()> {
        let (path, stat, live) =
            (self.wanted.entry("."), self.wanted.stat(".".as_ref())?, self.live.entry("."));
        let original = Original::read(&path, &stat)?;
        original
            .remove_other_xattrs(&live)
            .and_then(|()| original.set_class(&live, &Original::read(&live, &stat)?.hidden.class))
            .and_then(|()| original.apply_to(&live))
            .with_context(|| self.live.show(".".as_ref()))
    }
}

/// Removes an entry as far as `kept` has it. Another cell, or a file that was created since, is left alone.
fn remove(
    kept: &Directory,
    live: &Directory,
    name: &OsStr,
    stat: &Metadata,
    observer: &dyn Observer,
) -> Result<()> {
    if stat.is_dir() {
        let (kept, live) = (kept.enter(name)?, live.enter(name)?);
        kept.list()?.iter().try_for_each(|(name, stat)| remove(&kept, &live, name, stat, observer))?;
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

/// Returns the number of objects that were brought back.
pub(crate) fn restore(
    wanted: Directory,
    kept: Directory,
    live: Directory,
    observer: &dyn Observer,
) -> Result<u64> {
    let (changes, sides) = (Changes::fetch(&wanted, &kept)?, Sides { wanted, kept, live });
    sides.remove_added(&changes, observer)?;
    let stage = Stage::new(&sides.live, observer)?;
    let copier = Copier::new(&stage, Style::default())?;
    sides.bring_back(&changes, &copier)?;
    let objects = copier.objects.into_inner();
    drop(stage);
    sides.restore_attributes()?;
    mooseng_client::sync_mount(&sides.live.entry("."))?;
    Ok(objects)
}
