//! `--verify`: compares each object with its copy. The next pass copies one that differs.

use std::os::unix::fs::MetadataExt as _;

use anyhow::{Context as _, Result, bail, ensure};
use mooseng_types::InodeId;

use super::attributes::Selection;
use super::content;
use super::item::Item;
use super::job::Job;
use super::state::Record;
use super::visit::Visitor;

pub(super) struct Verify;

fn compare(job: &Job<'_>, item: &Item<'_>) -> Result<()> {
    let copy = item.copy.context("it is missing at the destination")?;
    let fs = item.fs()?;
    ensure!(item.is_like(&copy)?, "the types, devices or link targets differ");
    if copy.is_file() {
        ensure!(copy.len() == item.stat.len(), "the lengths differ");
        content::compare(job, item, (&item.open()?, &fs.open(&item.name)?), &[], |offset, _| {
            bail!("the contents differ in the block at {offset}")
        })?;
    }
    let can_be_linked = |record: &Record| InodeId::from_raw(record.inode).cell() == copy.inode.cell();
    // A file with several names must lead to the recorded copy, unless there is none, or that is in another cell.
    ensure!(
        copy.is_dir()
            || item.stat.nlink() == 1
            || item.has_own_copy()
            || !item.record.as_ref().is_some_and(can_be_linked),
        "the copy is not linked to its other names"
    );
    if let Some(class) = job.classes.name(&item.moosefs) {
        ensure!(fs.class(&item.name)? == class, "the copy does not have the class {class}");
    }
    super::quotas::compare(job, item, copy.inode.raw())?;
    Selection::of(job, item)?.compare(item, &copy)
}

impl Visitor for Verify {
    const LABEL: &'static str = "verifying";
    const VERIFIES: bool = true;

    fn leaf(&self, job: &Job<'_>, item: &mut Item<'_>) -> Result<()> {
        let compared = compare(job, item).map(|()| job.report.count(|totals| totals.verified += 1));
        if compared.is_err()
            && let Some(record) = item.record.take()
        {
            // Without a fingerprint the copy counts as changed, so the next pass does not skip it.
            job.state.put_record(item.stat.ino(), &Record { fingerprint: None, ..record })?;
        }
        compared
    }

    fn directory(
        &self,
        job: &Job<'_>,
        item: &mut Item<'_>,
        descend: &dyn Fn(&Item<'_>) -> Result<()>,
    ) -> Result<()> {
        if item.copy.is_some_and(|copy| copy.is_dir()) {
            descend(item)?;
        }
        self.leaf(job, item)
    }
}
