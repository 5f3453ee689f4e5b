//! A path in a snapshot on a mount, which can be compared and restored.

use std::ffi::OsStr;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Component, Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use mooseng_admin::escape;
use mooseng_types::{FileName, InodeId, snapshot};

use crate::changes::{self, Change, is_same_object};
use crate::directory::{Directory, is_in_snapshot};
use crate::error::Error;
use crate::object::{Object, find_parent};
use crate::observer::Observer;
use crate::{renames, restore};

/// A snapshot on a mount, or its part at one path.
#[derive(Debug)]
pub struct Snapshot {
    /// The directory that has the snapshot.
    live: Directory,
    /// That directory as the snapshot shows it.
    frozen: Directory,
    /// The path from both of them. It is empty for the whole snapshot.
    below: PathBuf,
}

/// What a restore does with the object at its path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Plan {
    /// The snapshot has the same directory there, so [`crate::Trees::restore`] can do the work.
    SameDirectory,
    /// The path gets a copy of the object in the snapshot.
    Copy,
    /// The snapshot has nothing there, so the object is removed.
    Remove,
}

impl Snapshot {
    /// Opens the snapshot of `directory` that has this name.
    pub fn open(directory: &Path, name: &str) -> Result<Self, Error> {
        let live = Directory::open(directory).map_err(Error)?;
        let frozen = open(&live, name).map_err(Error)?;
        Ok(Self { live, frozen, below: PathBuf::new() })
    }

    /// Opens a path in the snapshot of the nearest directory at or above it that has one of this name.
    ///
    /// The path must be absolute, with its symbolic links resolved; a link at its end is the object itself. It need not
    /// exist, now or in the snapshot.
    pub fn covering(path: &Path, name: &str) -> Result<Self, Error> {
        covering(path, name).with_context(|| cannot_open(name)).map_err(Error)
    }

    /// Returns the path from the directory that has the snapshot. It is empty for that directory.
    pub fn below(&self) -> &Path {
        &self.below
    }

    /// Returns the changes from this snapshot to the one named `other`, or else to the present state. They are sorted by
    /// their paths below the opened path, whose own is empty.
    pub fn changes(&self, other: Option<&str>) -> Result<Vec<(PathBuf, Change)>, Error> {
        let compare = || {
            self.live.flush_mount()?;
            let old = Object::find(&self.frozen, &self.below)?;
            let new = match other {
                Some(name) => {
                    let other = Self::covering(&self.live.shown.join(&self.below), name)?;
                    Object::find(&other.frozen, &other.below)?
                }
                None => Object::find(&self.live, &self.below)?,
            };
            ensure!(old.is_some() || new.is_some(), "{} exists in neither state", self.show());
            changes::compare(old.as_ref(), new.as_ref())
        };
        compare().map_err(Error)
    }

    /// Returns what a restore would do, or why it cannot be done.
    pub fn plan(&self) -> Result<Plan, Error> {
        let decide = || {
            let wanted = Object::find(&self.frozen, &self.below)?;
            let present = Object::find(&self.live, &self.below)?;
            match (wanted, present) {
                (None, None) => bail!("{} exists neither now nor in the snapshot", self.show()),
                (None, Some(_)) => Ok(Plan::Remove),
                (Some(wanted), Some(present))
                    if wanted.stat.is_dir() && is_same_object(&wanted.stat, &present.stat) =>
                {
                    Ok(Plan::SameDirectory)
                }
                // A copy needs the directory above the path, so this fails if that is gone.
                (Some(_), _) => self.live_parent().map(|_| Plan::Copy),
            }
        };
        decide().map_err(Error)
    }

    /// Restores the opened path to its state in this snapshot, and returns the number of objects that were brought
    /// back. It can be repeated. For [`Plan::SameDirectory`], use it only where [`crate::Trees::restore`] [needs a
    /// mount](Error::needs_mount).
    ///
    /// `safety` names a snapshot that the caller has just taken of the directory that has this one; only what that keeps
    /// is replaced or removed. If renamed directories have been moved back, `take_another` must take one more snapshot
    /// and return its name.
    pub fn restore<E: From<Error>>(
        self,
        safety: &str,
        take_another: impl FnOnce() -> Result<String, E>,
        observer: &dyn Observer,
    ) -> Result<u64, E> {
        let wanted = Object::find(&self.frozen, &self.below).map_err(Error)?;
        let mut kept = self.kept_by(safety).map_err(Error)?;
        let (parent, name) = self.live_parent().map_err(Error)?;
        let has_moved_directories = match (&wanted, &kept) {
            (Some(wanted), Some(kept)) => {
                renames::undo(wanted, kept, (&parent, name), observer).map_err(Error)?
            }
            _ => false,
        };
        if has_moved_directories {
            // The safety snapshot no longer matches the live tree.
            kept = self.kept_by(&take_another()?).map_err(Error)?;
        }
        Ok(restore::restore(wanted.as_ref(), kept.as_ref(), (&parent, name), observer).map_err(Error)?)
    }

    /// Returns the object at the path in another snapshot of the same directory.
    fn kept_by(&self, name: &str) -> Result<Option<Object>> {
        Object::find(&open(&self.live, name)?, &self.below)
    }

    /// A restore does not create the directories above its path, because it changes nothing outside the path.
    fn live_parent(&self) -> Result<(Directory, &OsStr)> {
        find_parent(&self.live, &self.below)?.with_context(|| {
            format!("the directory of {} no longer exists: restore or create that first", self.show())
        })
    }

    fn show(&self) -> String {
        self.live.show(self.below.as_os_str())
    }
}

fn cannot_open(name: &str) -> String {
    format!("cannot open snapshot {}", escape::name(name))
}

fn covering(path: &Path, name: &str) -> Result<Snapshot> {
    FileName::parse(name.as_bytes())?;
    let mut first_place = None;
    for above in path.ancestors() {
        // A symbolic link at the end of the path is the object itself, and is not followed.
        let found = if above == path { above.symlink_metadata() } else { above.metadata() };
        let stat = match found {
            Ok(stat) if stat.is_dir() => stat,
            Ok(_) => continue,
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => continue,
            Err(error) => return Err(error).with_context(|| escape::path(above)),
        };
        // Another cell or file system is empty in a snapshot above it, so a restore would remove its files. The search
        // therefore ends where it leaves the device and the cell of the lowest directory.
        let place = (stat.dev(), InodeId::from_raw(stat.ino()).cell());
        if *first_place.get_or_insert(place) != place {
            break;
        }
        ensure!(!is_in_snapshot(stat.ino()), "{} is in a snapshot: give the live path", escape::path(path));
        let live = Directory::open(above)?;
        if let Some(frozen) = find(&live, name)? {
            let below = path.strip_prefix(above)?.to_owned();
            let goes_up = below.components().any(|part| part == Component::ParentDir);
            ensure!(!goes_up, "write {} without `..`", escape::path(path));
            return Ok(Snapshot { live, frozen, below });
        }
    }
    bail!(
        "no directory at or above {} has it in the same cell: see mooseng snapshot list; \
         for a snapshot above the mounted directory, give the path from the file system root",
        escape::path(path)
    )
}

/// Opens a directory's snapshot, if it has one of this name. An ordinary `.snapshots` has none.
fn find(live: &Directory, name: &str) -> Result<Option<Directory>> {
    let Some(all) = live.enter_if_directory(OsStr::new(snapshot::DIRECTORY))? else { return Ok(None) };
    if !is_in_snapshot(all.stat(OsStr::new("."))?.ino()) {
        return Ok(None);
    }
    all.enter_if_directory(OsStr::new(name))
}

fn open(live: &Directory, name: &str) -> Result<Directory> {
    FileName::parse(name.as_bytes()).with_context(|| cannot_open(name))?;
    let found = live
        .enter(snapshot::DIRECTORY.as_ref())
        .and_then(|all| all.enter(name.as_ref()))
        .with_context(|| cannot_open(name))?;
    ensure!(
        is_in_snapshot(found.stat(".".as_ref())?.ino()),
        "{} is an ordinary directory",
        escape::path(&found.shown)
    );
    Ok(found)
}
