//! Copies a tree with `copy_file_range`, and moves it into place when it is complete.

use std::ffi::OsStr;
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, symlink};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::thread;

use anyhow::{Context as _, Result, ensure};
use parking_lot::Mutex;
use rustix::fs::{CWD, FileType, Mode, RenameFlags};

use super::attributes::{Original, Style};
use super::directory::{Directory, Stage};

/// The threads beside the caller. Their requests share log entries.
const HELPERS: usize = 15;
/// The bytes per call: whole chunks, and below the kernel's limit.
const CALL_BYTES: usize = 31 << 26;

/// Copies objects, and keeps the hard links among them.
pub(crate) struct Copier<'a> {
    /// Has a further name of each copy with several, by the original's inode number.
    links: &'a Directory,
    linking: [Mutex<()>; HELPERS],
    idle_helpers: AtomicUsize,
    is_interrupted: Arc<AtomicBool>,
    pub(crate) objects: AtomicU64,
    pub(crate) style: Style,
}

impl<'a> Copier<'a> {
    /// From here on, a first signal ends the copy in order, and a second one the process.
    pub(crate) fn new(stage: &'a Stage<'_>) -> Result<Self> {
        let is_interrupted = crate::interrupt::flag()?;
        Ok(Self {
            links: &stage.directory,
            linking: [const { Mutex::new(()) }; HELPERS],
            idle_helpers: HELPERS.into(),
            is_interrupted,
            objects: 0.into(),
            style: Style::default(),
        })
    }

    pub(super) fn check_interrupt(&self) -> Result<()> {
        ensure!(!self.is_interrupted.load(Relaxed), "interrupted");
        Ok(())
    }

    /// Copies an entry of `from` into a stage, and then gives it a name beside the stage.
    pub(crate) fn place(
        &self,
        (from, name): (&Directory, &OsStr),
        stage: &Stage<'_>,
        new_name: &OsStr,
        flags: RenameFlags,
    ) -> Result<()> {
        let (copy, stat) = (stage.directory.entry("copy"), from.stat(name)?);
        self.copy((from, name), &stat, (&stage.directory, "copy".as_ref()), "")?;
        if stat.is_dir() || stat.is_file() {
            // This reports any failed write-back.
            mooseng_client::sync_mount(&stage.directory.entry("."))?;
        }
        let state = |it: &Metadata| (it.ino(), it.len(), it.ctime(), it.ctime_nsec());
        ensure!(state(&from.stat(name)?) == state(&stat), "{} has changed during the copy", from.show(name));
        // A directory that changes its parent must be writable.
        let read_only = (stat.is_dir() && stat.mode() & 0o200 == 0).then(|| File::open(&copy)).transpose()?;
        read_only
            .iter()
            .try_for_each(|it| rustix::fs::fchmod(it, Mode::from_raw_mode(stat.mode() | 0o200)))?;
        rustix::fs::renameat_with(CWD, &copy, CWD, stage.parent.entry(new_name), flags)
            .map_err(io::Error::from)
            .with_context(|| stage.parent.show(new_name))?;
        Ok(read_only.iter().try_for_each(|it| it.set_permissions(stat.permissions()))?)
    }

    /// `class` is what new objects in the target directory get, if that is known.
    fn copy(
        &self,
        (from, name): (&Directory, &OsStr),
        stat: &Metadata,
        (to, new_name): (&Directory, &OsStr),
        class: &str,
    ) -> Result<()> {
        self.check_interrupt()?;
        self.objects.fetch_add(1, Relaxed);
        let (path, copy, context) =
            (from.entry(name), to.entry(new_name), || format!("copy {}", from.show(name)));
        let original = Original { style: self.style, ..Original::read(&path, stat).with_context(context)? };
        if !stat.is_dir() {
            return if stat.nlink() > 1 && !self.style.splits_links {
                self.link(&original, &copy)
            } else {
                copy_leaf(&original, &copy, class)
            }
            .with_context(context);
        }
        fs::DirBuilder::new().mode(0o700).create(&copy).with_context(context)?;
        original.set_class(&copy, class).with_context(context)?;
        self.copy_entries(&from.enter(name)?, &to.enter(new_name)?, &original.hidden.class)?;
        original.apply_to(&copy).with_context(context)
    }

    fn copy_entries(&self, from: &Directory, to: &Directory, class: &str) -> Result<()> {
        let (entries, failure) = (Mutex::new(from.list()?), Mutex::new(None));
        let copy_next = || {
            let Some((name, stat)) = entries.lock().pop_first() else { return false };
            if let Err(error) = self.copy((from, &name), &stat, (to, &name), class) {
                entries.lock().clear();
                failure.lock().get_or_insert(error);
            }
            true
        };
        thread::scope(|scope| {
            loop {
                if entries.lock().len() > 1
                    && self.idle_helpers.fetch_update(Relaxed, Relaxed, |idle| idle.checked_sub(1)).is_ok()
                {
                    scope.spawn(|| {
                        while copy_next() {}
                        self.idle_helpers.fetch_add(1, Relaxed);
                    });
                } else if !copy_next() {
                    break;
                }
            }
        });
        failure.into_inner().map_or(Ok(()), Err)
    }

    fn link(&self, original: &Original<'_>, copy: &Path) -> Result<()> {
        let (inode, first) = (original.stat.ino(), self.links.entry(original.stat.ino().to_string()));
        let _linking = self.linking[inode as usize % HELPERS].lock();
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
            // Under another quota, each name gets a file of its own.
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
        // The stage is private. After the file shares chunks, `stat` and `chmod` each take a request.
        let mode = stat.mode() & 0o777 | 0o600;
        let target = File::options().write(true).create_new(true).mode(mode).open(copy)?;
        let made = target.metadata()?;
        original.set_class(copy, class)?;
        if stat.len() > 0 {
            let (source, mut left) = (File::open(original.path)?, stat.len());
            while left > 0 {
                let copied =
                    rustix::fs::copy_file_range(&source, None, &target, None, CALL_BYTES.min(left as usize))
                        .map_err(io::Error::from)?;
                ensure!(copied > 0, "the file has shrunk");
                left -= copied as u64;
            }
        }
        // While the file is open, its attributes travel with its content.
        return original.complete(copy, &made);
    }
    original.apply_to(copy)
}
