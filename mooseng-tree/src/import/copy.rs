//! Creates and updates copies.
//!
//! An *item* is an object of the source, and `item.copy` is whatever has its name at the destination. Its *record*
//! tells which inode an earlier copy went to. If that is the inode at the name, the item has its *own* copy.

use std::fs;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context as _, Result, ensure};
use mooseng_client::filesystem::{Allocation, File, FileKind, Metadata, OpenOptions};
use mooseng_types::CellId;

use super::attributes::{self, Selection};
use super::content::{self, Difference};
use super::destination::if_found;
use super::item::{Item, stamp};
use super::job::Job;
use super::state::{Table, as_path};
use super::visit::Visitor;
use super::{prune, quotas, sharing};

pub(super) struct Copy;

impl Visitor for Copy {
    const LABEL: &'static str = "importing";

    fn leaf(&self, job: &Job<'_>, item: &mut Item<'_>) -> Result<()> {
        // The caller has claimed the inodes of the source and of the copy, which keeps other threads off them. Before
        // that, another thread may have linked or taken over the copy, so the record and the copy are read again.
        item.record = job.state.record(item.stat.ino())?;
        if item.copy.is_some() {
            item.copy = Some(item.fs()?.metadata(&item.name)?);
        }
        if job.checks_all_classes && item.is_unchanged() {
            return set_class(job, item);
        }
        // A file with several names may only need a link to the copy of another name.
        if item.stat.nlink() > 1 && link(job, item)? {
            return Ok(());
        }
        // The source is opened before the old copy is touched, so that an unreadable source leaves that copy intact.
        let attributes = Selection::of(job, item)?;
        let source = item.stat.is_file().then(|| item.open()).transpose()?;
        let existed = item.copy.is_some();
        let mut has_changed = !item.looks_unchanged();
        // A change in place reaches all names of a copy. One with several names is therefore replaced instead, if it
        // may belong to an unrelated file or if one of its names may be excluded.
        let owns_all_names = item.has_own_copy() && job.excluded.is_empty();
        if let Some(copy) = item.copy {
            let can_change_in_place = item.is_like(&copy)? && (copy.nlink == 1 || owns_all_names);
            if !can_change_in_place {
                clear(job, item)?;
            }
        }
        // A file that is not the item's own copy is taken over, which voids the record of any other source that has it.
        if let Some(copy) = item.copy
            && !item.has_own_copy()
        {
            job.state.put(Table::Owners, &copy.inode.raw().to_be_bytes(), &item.stat.ino())?;
        }
        let copy = match source {
            Some(source) => {
                let file = open(item)?;
                let filled = fill(job, item, &source, &file);
                // A new file that could not be filled is removed, unless the whole pass is stopping.
                if filled.is_err() && item.copy.is_none() && job.check().is_ok() {
                    item.fs()?.remove_file(&item.name)?;
                }
                has_changed |= filled?;
                // While the file is open, its attributes travel with its content.
                let copy = file.metadata()?;
                attributes.apply(job, item, &copy)?;
                file.close()?;
                sharing::register(job, item)?;
                copy
            }
            None => {
                let copy = item.copy.map_or_else(|| create(item), Ok)?;
                attributes.apply(job, item, &copy).map(|()| copy)?
            }
        };
        count(job, existed, has_changed);
        item.copy = Some(copy);
        job.copied(item, copy.inode.raw())
    }

    fn directory(
        &self,
        job: &Job<'_>,
        item: &mut Item<'_>,
        descend: &dyn Fn(&Item<'_>) -> Result<()>,
    ) -> Result<()> {
        count(job, item.copy.is_some(), !item.looks_unchanged());
        if item.copy.is_some_and(|copy| !copy.is_dir()) {
            clear(job, item)?;
        }
        let copy = item.copy.map_or_else(|| create(item), Ok)?;
        attributes::make_writable(item.fs()?, &item.name, &copy)?;
        if job.checks_all_classes || !item.is_unchanged() {
            set_class(job, item)?;
        }
        quotas::note(job, item)?;
        item.copy = Some(copy);
        descend(item)?;
        let copy = item.fs()?.metadata(&item.name)?;
        item.copy = Some(copy);
        if item.is_unchanged() {
            return Ok(());
        }
        Selection::of(job, item)?.apply(job, item, &copy)?;
        job.copied(item, copy.inode.raw())
    }
}

pub(super) fn count(job: &Job<'_>, existed: bool, has_changed: bool) {
    job.report
        .count(|totals| if existed { totals.updated += u64::from(has_changed) } else { totals.created += 1 });
}

/// Fails if replacing what has the item's name would delete other files.
pub(super) fn check_replaceable(job: &Job<'_>, item: &Item<'_>) -> Result<()> {
    ensure!(
        job.options.delete || !item.copy.is_some_and(|copy| copy.is_dir() && copy.size > 0),
        "the destination has a directory of this name; --delete replaces it"
    );
    if item.copy.is_some_and(|copy| copy.is_dir()) {
        super::pairing::release_mount_points(job, &item.level.path.join(&item.name))?;
    }
    Ok(())
}

/// Removes what has the item's name at the destination.
fn clear(job: &Job<'_>, item: &mut Item<'_>) -> Result<()> {
    check_replaceable(job, item)?;
    let Some(copy) = item.copy.take() else { return Ok(()) };
    let is_gone = prune::remove(job, item.fs()?, &item.path(), &copy)?;
    ensure!(is_gone, "the destination has a directory of this name, which --exclude protects: remove it");
    Ok(())
}

/// Makes the item's name a hard link to the recorded copy of the same source inode, if that is under another name.
/// Returns whether the item has an up-to-date copy afterwards.
fn link(job: &Job<'_>, item: &mut Item<'_>) -> Result<bool> {
    let Some(record) = item.record.clone() else { return Ok(false) };
    let first_name = as_path(&record.path);
    let has_stamp = record.stamp == stamp(&item.stat);
    // The source may have reused the inode number.
    let is_same = || {
        has_stamp
            || job
                .source_of(&record)
                .is_some_and(|source| (source.dev(), source.ino()) == (item.stat.dev(), item.stat.ino()))
    };
    if !item.has_own_copy()
        && is_same()
        && let Some(copy) = job.destination.find(first_name).filter(|copy| copy.inode.raw() == record.inode)
    {
        if copy.inode.cell() != item.fs()?.metadata(".")?.inode.cell() {
            job.report.omit("hard links between cells", Some(&item.shown()));
            return Ok(false);
        }
        let existed = item.copy.is_some();
        clear(job, item)?;
        let linked = job.destination.tree()?.hard_link(first_name, item.path());
        item.copy = if_found(item.fs()?.metadata(&item.name))?;
        // The claim on the inode does not keep another thread from replacing a directory above the first name. The link
        // may then have failed or lead to another file, so the item is copied instead.
        if !item.has_own_copy() && job.destination.find(first_name).is_none_or(|now| now.inode != copy.inode)
        {
            return clear(job, item).map(|()| false);
        }
        linked.context("cannot link it to its other name")?;
        count(job, existed, true);
        job.prefer_name(item)?;
    }
    Ok(item.is_unchanged() || (item.has_own_copy() && has_stamp && record.pass == job.pass))
}

/// Creates anything but a regular file. Like that, it is private until it has its attributes.
fn create(item: &Item<'_>) -> Result<Metadata> {
    let fs = item.fs()?;
    match item.kind() {
        FileKind::Symlink => fs.symlink(fs::read_link(item.source())?, &item.name)?,
        kind => fs.create_node(&item.name, kind, 0o700, item.stat.rdev().try_into()?)?,
    }
    Ok(fs.metadata(&item.name)?)
}

fn open(item: &Item<'_>) -> Result<File> {
    let fs = item.fs()?;
    if let Some(copy) = &item.copy {
        attributes::make_writable(fs, &item.name, copy)?;
    }
    Ok(fs.open_with(
        &item.name,
        OpenOptions::new().read(true).write(true).create_new(item.copy.is_none()).mode(0o600),
    )?)
}

/// Gives the copy its class. If `item.copy` is `None`, the copy has just been created, and has its directory's class.
fn set_class(job: &Job<'_>, item: &Item<'_>) -> Result<()> {
    let Some(class) = job.classes.name(&item.moosefs) else { return Ok(()) };
    let present =
        if item.copy.is_some() { Some(item.fs()?.class(&item.name)?) } else { item.level.class.clone() };
    if present.as_ref() == Some(&class) {
        return Ok(());
    }
    let create = |cells: &mooseng_admin::Cluster| {
        let masters = cells.masters(CellId::ROOT);
        // The masters judge the creation. This only reports a placement that they cannot fulfil.
        job.classes.try_out(&masters, &class, &job.report).ok();
        Ok(masters.derive_class(&class, |message| job.observer.notice(message))?)
    };
    job.classes.prepare(&class, || job.administer(create))?;
    Ok(item.fs()?.set_class(&item.name, &class)?)
}

/// Gives a file its class and its content. Returns whether any block differed.
fn fill(job: &Job<'_>, item: &Item<'_>, source: &fs::File, file: &File) -> Result<bool> {
    let size = item.stat.len();
    let has_changed = AtomicBool::new(false);
    set_class(job, item)?;
    if file.metadata()?.len() > size {
        file.set_len(size)?;
    }
    let equal = sharing::share(job, item, file)?;
    content::compare(job, item, (source, file), &equal, |offset, difference| {
        has_changed.store(true, Ordering::Relaxed);
        match difference {
            Difference::Data(data) => {
                file.write_all_at(data, offset)?;
                job.report.count(|totals| totals.written_bytes += data.len() as u64);
            }
            Difference::Zeros(length) => file.allocate(offset, length, Allocation::PunchHole)?,
        }
        Ok(())
    })?;
    if file.metadata()?.len() < size {
        file.set_len(size)?;
    }
    Ok(has_changed.into_inner())
}
