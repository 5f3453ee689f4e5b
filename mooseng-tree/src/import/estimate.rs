//! `--dry-run`: adds up the space for the changes, and finds what a copy would omit or fail at.

use std::os::unix::fs::MetadataExt as _;

use anyhow::{Result, ensure};
use mooseng_client::filesystem::FileKind;
use mooseng_types::{CHUNK_SIZE, CellId, FILE_SIZE_MAX, INLINE_MAX};

use super::attributes::Selection;
use super::item::Item;
use super::job::Job;
use super::state::Table;
use super::visit::Visitor;
use super::{copy, quotas, sharing};

/// What an object takes in a master's store, or a further chunk of a file (docs/sizing.md).
const STORE_BYTES: u64 = 210;
/// What a chunk takes in the leader's memory.
const MEMORY_BYTES: u64 = 45;

pub(super) struct Estimate;

/// Marks an inode or chunk as counted by this pass, and returns whether it was not yet. Shared data thus counts once.
fn count_once(job: &Job<'_>, key: &[u8]) -> Result<bool> {
    let counted = job.state.get(Table::Counted, key)?;
    job.state.put(Table::Counted, key, &job.pass)?;
    Ok(counted != Some(job.pass))
}

/// Counts an object and its metadata, and reports the attributes and the class that its copy could not get.
fn examine(job: &Job<'_>, item: &Item<'_>) -> Result<()> {
    let attributes = Selection::of(job, item)?;
    attributes.report_omissions(job, item);
    if item.copy.is_none() {
        let target_bytes = if item.stat.is_symlink() { item.stat.len() } else { 0 };
        let bytes = STORE_BYTES + target_bytes + attributes.extended_bytes();
        job.report.count(|totals| totals.needed_store_bytes += bytes);
    }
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
        if !item.stat.is_file() || item.looks_unchanged() {
            return Ok(());
        }
        // A file with several names needs its space only once.
        if item.stat.nlink() > 1 {
            let is_first_name = count_once(job, &item.stat.ino().to_be_bytes())?;
            if !is_first_name {
                return Ok(());
            }
        }
        let source = item.open()?;
        let bytes = match &item.moosefs.chunks {
            Some(chunks) => chunks
                .iter()
                .map(|chunk| Ok(if count_once(job, &sharing::key(chunk))? { chunk.length } else { 0 }))
                .sum::<Result<u64>>()?,
            None => super::content::allocated(&source, item.stat.len()),
        };
        let is_inline = item.stat.len() <= INLINE_MAX;
        let chunks = if is_inline { 0 } else { bytes.div_ceil(CHUNK_SIZE) };
        job.report.count(|totals| {
            if item.copy.is_none() {
                totals.needed_store_bytes +=
                    if is_inline { item.stat.len() } else { chunks.saturating_sub(1) * STORE_BYTES };
                totals.needed_memory_bytes += chunks * MEMORY_BYTES;
            }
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
