//! Copies a tree with `copy_file_range`, and moves it into place when it is complete.
//!
//! The copy is built in a *stage*, a private directory inside the destination's parent.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, symlink};
use std::path::Path;
use std::sync::Once;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use anyhow::{Context as _, Result, ensure};
use rayon::ThreadPool;
use rayon::prelude::*;
use rustix::fs::{CWD, FileType, Mode, RenameFlags};

use crate::claims::{Claims, Key};
use crate::directory::{Directory, Entry, Stage};
use crate::error::Interrupted;
use crate::observer::Observer;
use crate::original::{Fidelity, Original, Style};
use crate::walk;

/// The objects that are copied at once. Their requests share log entries.
const THREADS: usize = 16;
/// The bytes per call of `copy_file_range`: 31 whole chunks of 64 MiB, which is below the kernel's limit of 2 GiB.
const CALL_BYTES: usize = 31 << 26;

/// Copies objects, and keeps the hard links among them.
pub(crate) struct Copier<'a> {
    /// For each original with several names, this directory has a hard link to its copy, named after the original's
    /// inode number. The other names are linked from there.
    links: &'a Directory,
    claims: Claims,
    pool: ThreadPool,
    style: Style,
    fidelity: Fidelity,
    pub(crate) observer: &'a dyn Observer,
    pub(crate) objects: AtomicU64,
}

impl<'a> Copier<'a> {
    pub(crate) fn new(stage: &'a Stage<'_>, style: Style, fidelity: Fidelity) -> Result<Self> {
        ensure!(!stage.observer.should_stop(), Interrupted);
        Ok(Self {
            links: &stage.directory,
            claims: Claims::default(),
            pool: walk::pool(THREADS)?,
            style,
            fidelity,
            observer: stage.observer,
            objects: 0.into(),
        })
    }

    pub(crate) fn check_interrupt(&self) -> Result<()> {
        ensure!(!self.observer.should_stop(), Interrupted);
        Ok(())
    }

    /// Copies an entry of `from` into a stage, and then gives it a name beside the stage.
    pub(crate) fn place(
        &self,
        (from, name): Entry<'_>,
        stage: &Stage<'_>,
        new_name: &OsStr,
        flags: RenameFlags,
    ) -> Result<()> {
        let copy = stage.directory.entry("copy");
        let stat = from.stat(name)?;
        self.copy((from, name), &stat, (&stage.directory, "copy".as_ref()), "")?;
        if stat.is_dir() || stat.is_file() {
            // This reports any failed write-back.
            mooseng_client::sync_mount_at(&stage.directory.entry("."))?;
        }
        let state = |stat: &Metadata| (stat.ino(), stat.len(), stat.ctime(), stat.ctime_nsec());
        ensure!(state(&from.stat(name)?) == state(&stat), "{} has changed during the copy", from.show(name));
        // A directory that changes its parent must be writable, so a read-only one is writable during the rename.
        let read_only = (stat.is_dir() && stat.mode() & 0o200 == 0).then(|| File::open(&copy)).transpose()?;
        if let Some(directory) = &read_only {
            rustix::fs::fchmod(directory, Mode::from_raw_mode(stat.mode() | 0o200))?;
        }
        rustix::fs::renameat_with(CWD, &copy, CWD, stage.parent.entry(new_name), flags)
            .map_err(io::Error::from)
            .with_context(|| stage.parent.show(new_name))?;
        if let Some(directory) = &read_only {
            directory.set_permissions(stat.permissions())?;
        }
        Ok(())
    }

    /// Copies an object, and all that is below it. `class` is the storage class that new objects in the target
    /// directory inherit; empty if that is not known.
    fn copy(
        &self,
        (from, name): Entry<'_>,
        stat: &Metadata,
        (to, new_name): Entry<'_>,
        class: &str,
    ) -> Result<()> {
        self.check_interrupt()?;
        let path = from.entry(name);
        let copy = to.entry(new_name);
        let context = || format!("copy {}", from.show(name));
        let original = Original::read(&path, stat).with_context(context)?;
        let original = Original { style: self.style, fidelity: self.fidelity, ..original };
        if !stat.is_dir() {
            let copied = if stat.nlink() > 1 && !self.style.splits_links {
                self.claims.with(&[Key::Inode(stat.ino())], || self.link(&original, &copy))
            } else {
                copy_leaf(&original, &copy, class)
            };
            copied.with_context(context)?;
            self.objects.fetch_add(1, Relaxed);
            return Ok(());
        }
        fs::DirBuilder::new().mode(0o700).create(&copy).with_context(context)?;
        original.set_class(&copy, class).with_context(context)?;
        self.copy_entries(&from.enter(name)?, &to.enter(new_name)?, &original.hidden.class)?;
        original.apply_to(&copy).with_context(context)?;
        self.objects.fetch_add(1, Relaxed);
        Ok(())
    }

    fn copy_entries(&self, from: &Directory, to: &Directory, class: &str) -> Result<()> {
        let copy = |name: &OsString| self.copy((from, name), &from.stat(name)?, (to, name), class);
        walk::batches(from, |names| self.pool.install(|| names.par_iter().with_max_len(1).try_for_each(copy)))
    }

    /// Links a name to the first copy of its file, or makes that copy.
    fn link(&self, original: &Original<'_>, copy: &Path) -> Result<()> {
        let first = self.links.entry(original.stat.ino().to_string());
        // The name needs a copy of its own if there is no first copy yet, or if that is under another quota or has too
        // many links.
        match fs::hard_link(&first, copy) {
            Err(error)
                if matches!(
                    error.kind(),
                    ErrorKind::NotFound | ErrorKind::CrossesDevices | ErrorKind::TooManyLinks
                ) => {}
            linked => return Ok(linked?),
        }
        copy_leaf(original, copy, "")?;
        match fs::hard_link(copy, &first) {
            // The copy need not become the first: one may exist already, and under another quota each name gets a file
            // of its own.
            Err(error) if matches!(error.kind(), ErrorKind::AlreadyExists | ErrorKind::CrossesDevices) => {
                Ok(())
            }
            linked => Ok(linked?),
        }
    }
}

/// Copies anything but a directory.
fn copy_leaf(original: &Original<'_>, copy: &Path, class: &str) -> Result<()> {
    let stat = original.stat;
    if stat.is_symlink() {
        symlink(fs::read_link(original.path)?, copy)?;
    } else if !stat.is_file() {
        rustix::fs::mknodat(CWD, copy, FileType::from_raw_mode(stat.mode()), Mode::empty(), stat.rdev())?;
    } else {
        // The stage is private, so the file can have its permissions from the start. Its mode is set and its attributes
        // are read before it shares chunks, because `chmod` and `stat` then each take a request.
        let mode = stat.mode() & 0o777 | 0o600;
        let target = File::options().write(true).create_new(true).mode(mode).open(copy)?;
        let made = target.metadata()?;
        original.set_class(copy, class)?;
        if stat.len() > 0 {
            let source = File::open(original.path)?;
            let mut left = stat.len();
            while left > 0 {
                let copied = copy_range(&source, &target, CALL_BYTES.min(left as usize))?;
                ensure!(copied > 0, "the file has shrunk");
                left -= copied as u64;
            }
        }
        // The attributes are set while the file is still open, so that the mount sends them together with its content.
        return original.complete(copy, &made);
    }
    original.apply_to(copy)
}

/// Calls `copy_file_range`. The first call runs alone, because Linux 6.18 stops passing the call to a mount whose first
/// two overlap (docs/design/server-side-copy.md).
fn copy_range(source: &File, target: &File, length: usize) -> io::Result<usize> {
    static FIRST_CALL: Once = Once::new();
    let copy = || rustix::fs::copy_file_range(source, None, target, None, length);
    let mut first = None;
    FIRST_CALL.call_once(|| first = Some(copy()));
    Ok(first.unwrap_or_else(copy)?)
}
