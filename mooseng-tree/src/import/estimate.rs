//! `--dry-run`: adds up the space for the changes, and finds what a copy would omit or fail at.

use std::os::unix::fs::MetadataExt as _;

use anyhow::{Result, ensure};
use mooseng_client::filesystem::FileKind;
use mooseng_types::{CellId, FILE_SIZE_MAX};

use super::attributes::Selection;
use super::item::Item;
use super::job::Job;
use super::state::Table;
use super::visit::Visitor;
use super::{copy, quotas, sharing};

pub(super) struct Estimate;

/// Whether this pass meets an inode or chunk for the first time. Shared data counts once.
fn is_first(job: &Job<'_>, key: &[u8]) -> Result<bool> {
    let counted = job.state.get(Table::Counted, key)?;
    job.state.put(Table::Counted, key, &job.pass).map(|()| counted != Some(job.pass))
}

fn examine(job: &Job<'_>, item: &Item<'_>) -> Result<()> {
    Selection::of(job, item)?.report_omissions(job, item);
    if let Some(class) = job.classes.name(&item.moosefs) {
        job.classes.prepare(&class, || {
            job.administer(|cells| job.classes.try_out(&cells.masters(CellId::ROOT), &class, &job.report))
        })?;
    }
    copy::count(job, item.copy.is_some(), !item.looks_unchanged());
    Ok(())
}

impl Visitor for Estimate {
    const LABEL: &'static str = "examining";

    fn leaf(&self, job: &Job<'_>, item: &mut Item<'_>) -> Result<()> {
        copy::check_replaceable(job, item)?;
        ensure!(
            rustix::process::geteuid().is_root()
                || !matches!(item.kind(), FileKind::CharDevice | FileKind::BlockDevice),
            "only root can create a device"
        );
        ensure!(item.stat.len() <= FILE_SIZE_MAX, "it is too large");
        examine(job, item)?;
        if !item.stat.is_file()
            || item.looks_unchanged()
            || (item.stat.nlink() > 1 && !is_first(job, &item.stat.ino().to_be_bytes())?)
        {
            return Ok(());
        }
        let source = item.open()?;
        let bytes = match &item.moosefs.chunks {
            Some(chunks) => chunks
                .iter()
                .map(|chunk| Ok(if is_first(job, &sharing::key(chunk))? { chunk.length } else { 0 }))
                .sum::<Result<u64>>()?,
            None => super::content::allocated(&source, item.stat.len()),
        };
        job.report.count(|totals| {
            totals.needed_bytes += bytes;
            totals.needed_disk_bytes = job
                .classes
                .copies(&item.moosefs)
                .map(|copies| totals.needed_disk_bytes.unwrap_or(0) + bytes * copies);
        });
        Ok(())
    }

    fn directory(
        &self,
        job: &Job<'_>,
        item: &mut Item<'_>,
        descend: &dyn Fn(&Item<'_>) -> Result<()>,
    ) -> Result<()> {
        quotas::note(job, item)?;
        descend(item).and_then(|()| examine(job, item))
    }
}
