//! Carries over the quotas of MooseFS. They are lifted during a pass, because a source may exceed its own, and may have
//! hard links across their borders.

use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use mooseng_protocol::pb::{GetQuotasRequest, SetQuotaRequest};
use mooseng_types::quota::UNLIMITED;

use super::item::Item;
use super::job::Job;
use super::moosefs::Quota;
use super::state::{Table, as_bytes, as_path};

/// Converts a quota. `copies` is the goal of its directory.
fn convert(quota: &Quota, copies: u64) -> SetQuotaRequest {
    let limits = |[inodes, length, size, real_size]: [Option<u64>; 4]| {
        let bytes = [length, size, real_size.map(|bytes| bytes / copies)].into_iter().flatten().min();
        [inodes, bytes].map(|limit| limit.or(Some(UNLIMITED)))
    };
    let ([soft_inodes, soft_bytes], [hard_inodes, hard_bytes]) = (limits(quota.soft), limits(quota.hard));
    // A soft limit above the hard one has no effect.
    let below = |soft: Option<u64>, hard: Option<u64>| if soft > hard { Some(UNLIMITED) } else { soft };
    SetQuotaRequest {
        soft_inodes: below(soft_inodes, hard_inodes),
        hard_inodes,
        soft_bytes: below(soft_bytes, hard_bytes),
        hard_bytes,
        grace_s: quota.grace_s,
        ..Default::default()
    }
}

fn unlimited() -> SetQuotaRequest {
    convert(&Quota::default(), 1)
}

fn set(job: &Job<'_>, directory: &Path, limits: &SetQuotaRequest) -> Result<()> {
    job.administer(|cells| {
        let path: PathBuf = job.destination.full_path(cells)?.join(directory).components().collect();
        Ok(cells.set_quota(as_bytes(&path), limits.clone())?)
    })
}

/// Remembers a directory's quota for the end of the pass.
pub(super) fn note(job: &Job<'_>, item: &Item<'_>) -> Result<()> {
    let (Some(quota), path) = (&item.moosefs.quota, item.path()) else { return Ok(()) };
    if quota.soft[2..].iter().chain(&quota.hard[2..]).any(Option::is_some) {
        job.report
            .omit("quotas on size and realsize, which become limits on the length", Some(&item.shown()));
    }
    let is_known = job.state.get::<SetQuotaRequest>(Table::Quotas, as_bytes(&path))?.is_some();
    if job.options.dry_run {
        return Ok(());
    }
    if quota.soft.iter().chain(&quota.hard).all(Option::is_none) {
        return if is_known { job.state.remove(Table::Quotas, as_bytes(&path)) } else { Ok(()) };
    }
    job.state.put(
        Table::Quotas,
        as_bytes(&path),
        &convert(quota, job.classes.copies(&item.moosefs).unwrap_or(1)),
    )?;
    if is_known || item.copy.is_none() { Ok(()) } else { set(job, &path, &unlimited()) }
}

/// Fails if a directory's copy lacks its limits.
pub(super) fn compare(job: &Job<'_>, item: &Item<'_>, inode: u64) -> Result<()> {
    let quota =
        item.moosefs.quota.as_ref().filter(|quota| quota.soft.iter().chain(&quota.hard).any(Option::is_some));
    let Some(quota) = quota else { return Ok(()) };
    let wanted = convert(quota, job.classes.copies(&item.moosefs).unwrap_or(1));
    let reply = job.administer(|cells| {
        Ok(cells.owner(inode).call_leader(&GetQuotasRequest { inode, owners: false })?)
    })?;
    let own = reply.quotas.iter().find(|quota| quota.account.is_some_and(|account| account.id == inode));
    let found =
        own.map(|quota| [quota.soft, quota.hard].map(|limit| limit.map(|limit| (limit.inodes, limit.bytes))));
    ensure!(
        found == Some([wanted.soft_inodes.zip(wanted.soft_bytes), wanted.hard_inodes.zip(wanted.hard_bytes)]),
        "the quotas differ"
    );
    Ok(())
}

/// Sets the limits that `choose` derives from each remembered quota, and forgets those of removed directories.
fn set_all(job: &Job<'_>, choose: fn(SetQuotaRequest) -> SetQuotaRequest) -> Result<()> {
    for row in job.state.scan(Table::Quotas, &[]) {
        let (key, limits) = row?;
        if !job.destination.find(as_path(&key)).is_some_and(|copy| copy.is_dir()) {
            job.state.remove(Table::Quotas, &key)?;
        } else if let Err(error) = set(job, as_path(&key), &choose(limits)) {
            job.report.fail(&job.source.join(as_path(&key)), &error.context("cannot set its quota"));
            job.check()?;
        }
    }
    Ok(())
}

pub(super) fn lift(job: &Job<'_>) -> Result<()> {
    set_all(job, |_| unlimited())
}

pub(super) fn apply(job: &Job<'_>) -> Result<()> {
    set_all(job, |limits| limits)
}
