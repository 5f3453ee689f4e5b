//! `mfsmakesnapshot`, which makes a marked clone, and `mfsrmsnapshot`, which removes only what is marked.

use std::ffi::OsStr;
use std::fs::{self, Metadata};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, Result, anyhow, ensure};
use rustix::fs::{Mode, RenameFlags};
use rustix::io::Errno;

use super::call::{self, Call, describe, describe_lookup, require};
use crate::command::clone::{split, with_frozen};
use crate::command::file::objects::Object;
use crate::tree::attributes::Style;
use crate::tree::copy::Copier;
use crate::tree::directory::{Directory, Stage};
use crate::tree::mark;
use crate::{admin, output};

const FAILED: u8 = 255;

type Entry<'a> = (&'a Directory, &'a OsStr);

fn has_slash(path: &Path) -> bool {
    path.as_os_str().as_bytes().ends_with(b"/")
}

pub(super) fn make(call: &Call<'_>) -> Result<ExitCode> {
    let (destination, sources) =
        call.operands.split_last().filter(|it| !it.1.is_empty()).context("a path is missing")?;
    if sources.len() > 1 && !destination.is_dir() {
        output::line("can snapshot multiple elements only into existing directory");
        return Ok(FAILED.into());
    }
    let umask = call.has('c').then(|| rustix::process::umask(Mode::empty()).as_raw_mode());
    let (style, mut code) = (Style { splits_links: !call.has('p'), marks: true, umask }, 0);
    let is_interrupted = crate::interrupt::flag()?;
    for source in sources {
        ensure!(!is_interrupted.load(std::sync::atomic::Ordering::Relaxed), "interrupted");
        let made = place(source, destination).and_then(|to| {
            clone(source, &to, style, call.has('o'))
                .map_err(|error| anyhow!("{}->{}: {}", source.display(), to.display(), describe(&error)))
        });
        if let Err(error) = made {
            output::line(&output::printable(&error.to_string()));
            code = FAILED;
        }
    }
    Ok(code.into())
}

/// Returns the canonical path of the clone.
fn place(source: &Path, destination: &Path) -> Result<PathBuf> {
    let stat = source
        .symlink_metadata()
        .map_err(|error| anyhow!("{}: lstat error: {}", source.display(), describe_lookup(&error)))?;
    let path = match destination.canonicalize() {
        Ok(real) if real.is_dir() && !has_slash(source) => real.join(
            if stat.is_dir() { source.canonicalize()? } else { source.into() }
                .file_name()
                .unwrap_or_default(),
        ),
        Ok(real) => real,
        Err(_) => {
            ensure!(
                stat.is_dir() || !has_slash(destination),
                "directory {} does not exist",
                destination.display()
            );
            let parent =
                destination.parent().filter(|it| !it.as_os_str().is_empty()).unwrap_or(Path::new("."));
            let real = parent
                .canonicalize()
                .map_err(|error| anyhow!("{}: stat error: {}", parent.display(), describe_lookup(&error)))?;
            real.join(destination.file_name().context("the destination has no name")?)
        }
    };
    let device = path.ancestors().find_map(|it| it.symlink_metadata().ok()).map(|it| it.dev());
    ensure!(
        device == Some(stat.dev()),
        "({},{}): both elements must be on the same device",
        destination.display(),
        source.display()
    );
    ensure!(admin::is_on_mount(&path), "{}: not MFS object", source.display());
    Ok(path)
}

fn clone(source: &Path, to: &Path, style: Style, overwrites: bool) -> Result<()> {
    let source = Object::exactly_at(source)?;
    require(!to.symlink_metadata().is_ok_and(|it| it.ino() == source.stat.ino()), Errno::INVAL)?;
    require(!source.stat.is_dir() || !to.starts_with(source.path.canonicalize()?), Errno::INVAL)?;
    let before = to.symlink_metadata().ok().filter(Metadata::is_dir);
    let (parent, name) = if before.is_some() { (Directory::open(to)?, ".".as_ref()) } else { split(to)? };
    with_frozen(&source, &parent, |from, old_name| {
        let (from, to) = ((from, old_name), (&parent, name));
        check_merge(from, to, overwrites)?;
        keeping_mark(&parent, before.is_some(), || {
            let links = Stage::new(&parent)?;
            let mut copier = Copier::new(&links)?;
            copier.style = style;
            merge(
                &copier,
                from,
                (&links, name),
                if overwrites { RenameFlags::empty() } else { RenameFlags::NOREPLACE },
            )
        })
    })
}

/// Fails if an existing object is in the way, before anything has changed.
fn check_merge(from: Entry<'_>, to: Entry<'_>, overwrites: bool) -> Result<()> {
    let Ok(present) = to.0.stat(to.1) else { return Ok(()) };
    require(from.0.stat(from.1)?.file_type() == present.file_type(), Errno::PERM)?;
    if !present.is_dir() {
        return require(overwrites, Errno::EXIST);
    }
    let (from, to) = (from.0.enter(from.1)?, to.0.enter(to.1)?);
    from.list()?.keys().try_for_each(|name| check_merge((&from, name), (&to, name), overwrites))
}

fn merge(
    copier: &Copier<'_>,
    from: Entry<'_>,
    (stage, name): (&Stage<'_>, &OsStr),
    flags: RenameFlags,
) -> Result<()> {
    if !stage.parent.stat(name).is_ok_and(|it| it.is_dir()) {
        return copier.place(from, stage, name, flags);
    }
    let (from, to) = (from.0.enter(from.1)?, stage.parent.enter(name)?);
    keeping_mark(&to, true, || {
        let stage = Stage::new(&to)?;
        from.list()?.keys().try_for_each(|name| merge(copier, (&from, name), (&stage, name), flags))
    })
}

/// Changes a directory. If `applies`, it stays marked.
fn keeping_mark(directory: &Directory, applies: bool, change: impl FnOnce() -> Result<()>) -> Result<()> {
    let (path, before) = (directory.entry("."), directory.stat(".".as_ref())?);
    let is_marked = applies && mark::is_set(&path, &before);
    let changed = change();
    if is_marked {
        fs::File::open(path)?.set_modified(before.modified()?)?;
    }
    changed
}

pub(super) fn remove(call: &Call<'_>) -> Result<ExitCode> {
    ensure!(!call.operands.is_empty(), "a path is missing");
    let remove = |path: &Path| {
        // MooseFS would remove the target of a symbolic link.
        require(!path.symlink_metadata()?.is_symlink(), Errno::PERM)?;
        let object = call::find(path)?;
        let (parent, name) = split(&object.path)?;
        let sweep = |removes| sweep((&parent, name), &object.stat, false, removes);
        require(call.has('f') || sweep(false)?, Errno::PERM)?;
        require(sweep(true)? || call.has('f'), Errno::PERM)
    };
    let report = |path: &Path, error: &anyhow::Error| {
        call::print(
            "",
            &std::path::absolute(path).unwrap_or_default().components().collect::<PathBuf>(),
            &format!(": {}", describe(error)),
        )
    };
    Ok(u8::from(
        call.operands
            .iter()
            .filter(|path| remove(path).inspect_err(|error| report(path, error)).is_err())
            .count()
            > 0,
    )
    .into())
}

/// Returns whether a whole tree is marked, and if `removes`, removes the marked part. Symbolic links and special files
/// cannot have a mark, and count as marked in a directory that is.
fn sweep((parent, name): Entry<'_>, stat: &Metadata, is_in_marked: bool, removes: bool) -> Result<bool> {
    let path = parent.entry(name);
    let is_marked = if stat.is_file() || stat.is_dir() { mark::is_set(&path, stat) } else { is_in_marked };
    let mut is_whole = is_marked;
    if stat.is_dir() && (is_marked || removes) {
        let directory = parent.enter(name)?;
        let entries = directory.list()?;
        is_whole &= entries.is_empty()
            || rustix::fs::access(directory.entry("."), rustix::fs::Access::WRITE_OK).is_ok();
        keeping_mark(&directory, removes && is_whole, || {
            entries.iter().try_for_each(|(name, stat)| {
                sweep((&directory, name), stat, is_marked, removes).map(|it| is_whole &= it)
            })
        })?;
    }
    if !is_whole || !removes {
        return Ok(is_whole);
    }
    match if stat.is_dir() { fs::remove_dir(path) } else { fs::remove_file(path) } {
        Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => Ok(false),
        removed => Ok(removed.map(|()| true)?),
    }
}
