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
    // A directory's length is the number of its entries.
    if fs.metadata(".")?.len() == present && !verifies {
        return Ok(());
    }
    for entry in fs.read_dir(".")? {
        let name = entry?.file_name().to_owned();
        let shown = level.source.shown.join(&name);
        if if_found(level.source.entry(&name).symlink_metadata())?.is_some() {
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
            job.state.put(Table::Extra, as_bytes(&level.path.join(name)), &job.pass)?;
        }
    }
    Ok(())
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
    let before = fs.metadata(".")?;
    attributes::make_writable(&fs, ".".as_ref(), &before)?;
    let removed = remove(&fs, name.as_ref(), &copy).map(|()| job.report.count(|totals| totals.deleted += 1));
    fs.set_mode(".", before.mode)?;
    fs.set_times(".", None, Some(before.modified()))?;
    removed
}

/// Removes an object or a tree, also one with read-only directories.
pub(super) fn remove(fs: &FileSystem, name: &Path, copy: &Metadata) -> Result<()> {
    if !copy.is_dir() {
        return Ok(fs.remove_file(name)?);
    }
    ensure!(copy.inode.cell() == fs.metadata(".")?.inode.cell(), "it has another cell");
    attributes::make_writable(fs, name.as_os_str(), copy)?;
    let inner = fs.with_root(name)?;
    for entry in inner.read_dir(".")? {
        let entry = entry?;
        remove(&inner, entry.path(), &entry.metadata()?)?;
    }
    Ok(fs.remove_dir(name)?)
}
