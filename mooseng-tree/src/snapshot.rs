//! A snapshot on a mount, which can be compared and restored.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use mooseng_admin::escape;
use mooseng_types::{FileName, snapshot};

use crate::changes::{Change, Changes};
use crate::directory::{Directory, is_in_snapshot};
use crate::error::Error;
use crate::observer::Observer;
use crate::{renames, restore};

/// A snapshot of a directory on a mount.
#[derive(Debug)]
pub struct Snapshot {
    live: Directory,
    frozen: Directory,
}

impl Snapshot {
    /// Opens the snapshot of `directory` that has this name.
    pub fn open(directory: &Path, name: &str) -> Result<Self, Error> {
        let live = Directory::open(directory).map_err(Error)?;
        Ok(Self { frozen: open(&live, name).map_err(Error)?, live })
    }

    /// Returns the changes from this snapshot to the one named `other`, or else to the present state. They are sorted by
    /// their paths below the directory, whose own path is empty.
    pub fn changes(&self, other: Option<&str>) -> Result<Vec<(PathBuf, Change)>, Error> {
        let compare = || {
            self.live.flush_mount()?;
            let other = other.map(|name| open(&self.live, name)).transpose()?;
            let new = other.as_ref().unwrap_or(&self.live);
            Changes::fetch(&self.frozen, new)?.list(&self.frozen, new)
        };
        compare().map_err(Error)
    }

    /// Returns the directory to this state where [`crate::Trees::restore`] [needs a mount](Error::needs_mount), and counts
    /// the objects that were brought back. It can be repeated.
    ///
    /// `safety` names a snapshot that the caller has just taken; only what that keeps is replaced or removed. If renamed
    /// directories have been moved back, `take_another` must take one more snapshot and return its name.
    pub fn restore<E: From<Error>>(
        self,
        safety: &str,
        take_another: impl FnOnce() -> Result<String, E>,
        observer: &dyn Observer,
    ) -> Result<u64, E> {
        let mut kept = open(&self.live, safety).map_err(Error)?;
        if renames::undo(&self.frozen, &kept, &self.live, observer).map_err(Error)? {
            kept = open(&self.live, &take_another()?).map_err(Error)?;
        }
        Ok(restore::restore(self.frozen, kept, self.live, observer).map_err(Error)?)
    }
}

fn open(live: &Directory, name: &str) -> Result<Directory> {
    let context = || format!("cannot open snapshot {}", escape::name(name));
    FileName::parse(name.as_bytes()).with_context(context)?;
    let found = live
        .enter(snapshot::DIRECTORY.as_ref())
        .and_then(|all| all.enter(name.as_ref()))
        .with_context(context)?;
    ensure!(
        is_in_snapshot(found.stat(".".as_ref())?.ino()),
        "{} is an ordinary directory",
        escape::path(&found.shown)
    );
    Ok(found)
}
