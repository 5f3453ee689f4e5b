//! Finds the entries that only the destination has, and deletes them last: a renamed file first shares their data.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use anyhow::{Context as _, Result, anyhow, ensure};
use mooseng_admin::escape;
use mooseng_client::FileSystem;
use mooseng_client::filesystem::Metadata;

use super::destination::if_found;
use super::item::Level;
use super::job::Job;
use super::state::{Table, as_bytes, as_path};
use super::{attributes, pairing};

/// Examines a directory in which `present` entries are known to be copies.
pub(super) fn find(job: &Job<'_>, level: &Level, present: u64, verifies: bool) -> Result<()> {
    let Some(fs) = &level.copy else { return Ok(()) };
    // A directory's length is the number of its entries, so it has no extra ones if that equals `present`.
    if fs.metadata(".")?.len() == present && !verifies {
        return Ok(());
    }
    for entry in fs.read_dir(".")? {
        let entry = entry?;
        let name = entry.file_name().to_owned();
        let shown = level.source.shown.join(&name);
        let path = level.path.join(&name);
        // An entry is not extra if its name alone excludes it, if the source has it, or if an exclusion protects it.
        if job.excluded.has(&path, false)
            || if_found(level.source.entry(&name).symlink_metadata())?.is_some()
            || is_spared(job, fs, &path, &entry.metadata()?)?
        {
            continue;
        }
        if !job.options.delete {
            job.report.count(|totals| totals.extra += 1);
        } else if verifies {
            job.fail(&shown, &anyhow!("only the destination has it"));
        } else if job.options.dry_run {
            job.observer.notice(&format!("would delete the copy of {}", escape::path(&shown)));
            job.report.count(|totals| totals.deleted += 1);
        } else {
            job.state.put(Table::Extra, as_bytes(&path), &job.pass)?;
        }
    }
    Ok(())
}

/// Whether an entry of `fs` is excluded, or is a directory that has entries, all of which are spared.
fn is_spared(job: &Job<'_>, fs: &FileSystem, path: &Path, copy: &Metadata) -> Result<bool> {
    if job.excluded.has(path, copy.is_dir()) {
        return Ok(true);
    }
    if job.excluded.is_empty() || !copy.is_dir() || copy.size == 0 {
        return Ok(false);
    }
    let inner = fs.with_root(path.file_name().context("it has no name")?)?;
    for entry in inner.read_dir(".")? {
        let entry = entry?;
        if !is_spared(job, &inner, &path.join(entry.file_name()), &entry.metadata()?)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Deletes what this pass has found.
pub(super) fn run(job: &Job<'_>) -> Result<()> {
    for row in job.state.scan::<u64>(Table::Extra, &[]) {
        let (key, pass) = row?;
        job.check()?;
        ensure!(job.source.metadata()?.dev() == job.device, "the source is no longer mounted");
        if pass == job.pass
            && let Err(error) = delete(job, as_path(&key))
        {
            job.fail(&job.source.join(as_path(&key)), &error.context("cannot delete its copy"));
        }
        job.state.remove(Table::Extra, &key)?;
    }
    Ok(())
}

fn delete(job: &Job<'_>, path: &Path) -> Result<()> {
    let (parent, name) = path.parent().zip(path.file_name()).context("it has no name")?;
    // Step by step, so that no symbolic link is followed.
    let fs = parent.iter().try_fold(job.destination.tree()?.clone(), |fs, name| fs.with_root(name))?;
    let Some(copy) = if_found(fs.metadata(name))? else { return Ok(()) };
    pairing::release_mount_points(job, path)?;
    // The parent has its final attributes by now, so its mode and mtime are restored after the removal.
    let before = fs.metadata(".")?;
    attributes::make_writable(&fs, ".".as_ref(), &before)?;
    let removed = remove(job, &fs, path, &copy).map(|_| job.report.count(|totals| totals.deleted += 1));
    fs.set_mode(".", before.mode)?;
    fs.set_times(".", None, Some(before.modified()))?;
    removed
}

/// Removes an entry of `fs` with its tree, also one with read-only directories. Returns `false` if it has to remain for
/// an excluded object.
pub(super) fn remove(job: &Job<'_>, fs: &FileSystem, path: &Path, copy: &Metadata) -> Result<bool> {
    let name = path.file_name().context("it has no name")?;
    if job.excluded.has(path, copy.is_dir()) {
        return Ok(false);
    }
    if !copy.is_dir() {
        return Ok(fs.remove_file(name).map(|()| true)?);
    }
    job.neighbours.check(job.options, path, copy)?;
    ensure!(copy.inode.cell() == fs.metadata(".")?.inode.cell(), "it has another cell");
    attributes::make_writable(fs, name, copy)?;
    let inner = fs.with_root(name)?;
    let mut is_empty = true;
    for entry in inner.read_dir(".")? {
        let entry = entry?;
        is_empty &= remove(job, &inner, &path.join(entry.file_name()), &entry.metadata()?)?;
    }
    if is_empty {
        fs.remove_dir(name)?;
    } else {
        // This undoes `make_writable`.
        fs.set_mode(name, copy.mode)?;
    }
    Ok(is_empty)
}
