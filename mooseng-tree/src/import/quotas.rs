//! Carries over the quotas of MooseFS. They are lifted during a pass, because a source may exceed its own, and may have
//! hard links across their borders.

use std::ops::Range;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use mooseng_protocol::pb::{GetQuotasRequest, QuotaAccount};
use mooseng_protocol::schema::SetQuotaRequest;
use mooseng_types::quota::UNLIMITED;

use super::item::Item;
use super::job::Job;
use super::moosefs::Quota;
use super::state::{Table, as_bytes, as_path};

// Arguments of `Quota::limits`: ranges of the amounts inodes, length, size and real size.
const ALL_AMOUNTS: Range<usize> = 0..4;
const LENGTH: Range<usize> = 1..2;
const SIZES: Range<usize> = 2..4;
const REAL_SIZE: Range<usize> = 3..4;

/// Converts a quota. `copies` is the goal of its directory.
///
/// MooseFS limits length, size and real size, but a quota here has one limit on bytes, so the lowest applies. Sizes
/// omit holes, so with a limit on either size the quota counts allocated bytes. That count exceeds neither the length
/// nor the size in MooseFS.
fn convert(quota: &Quota, copies: u64) -> SetQuotaRequest {
    let [.., size_used, real_size_used] = quota.used;
    // The real size counts all copies. The room that is left under its limit goes to new data, which gets the
    // directory's goal, so the result is `size_used + (limit - real_size_used) / copies`.
    let from_real_size = |limit: u64| {
        limit.saturating_add(size_used.saturating_mul(copies)).saturating_sub(real_size_used) / copies
    };
    let limits = |[inodes, length, size, real_size]: [Option<u64>; 4]| {
        let bytes = [length, size, real_size.map(from_real_size)].into_iter().flatten().min();
        [inodes, bytes].map(|limit| limit.or(Some(UNLIMITED)))
    };
    let [soft_inodes, soft_bytes] = limits(quota.soft);
    let [hard_inodes, hard_bytes] = limits(quota.hard);
    // A soft limit above the hard one would have no effect, so it is dropped.
    let effective = |soft: Option<u64>, hard: Option<u64>| if soft > hard { Some(UNLIMITED) } else { soft };
    SetQuotaRequest {
        soft_inodes: effective(soft_inodes, hard_inodes),
        hard_inodes,
        soft_bytes: effective(soft_bytes, hard_bytes),
        hard_bytes,
        grace_s: quota.grace_s,
        counts_allocated: quota.limits(SIZES).then_some(true),
        ..Default::default()
    }
}

fn unlimited() -> SetQuotaRequest {
    convert(&Quota::default(), 1)
}

fn set(job: &Job<'_>, directory: &Path, limits: &SetQuotaRequest) -> Result<()> {
    job.administer(|cells| {
        let path: PathBuf = job.destination.full_path(cells)?.join(directory).components().collect();
        let (masters, path) = cells.locate(as_bytes(&path));
        let request =
            SetQuotaRequest { account: Some(QuotaAccount::default()), path: path.into(), ..limits.clone() };
        match masters.call_leader(&request) {
            Err(mooseng_admin::Error::Rejected(why))
                if request.counts_allocated.is_some() && why.contains("format version") =>
            {
                let what =
                    "that quotas on size omit holes, so sparse files may exceed them: upgrade the cluster";
                job.report.omit(what, Some(&job.source.join(directory)));
                masters.call_leader(&SetQuotaRequest { counts_allocated: None, ..request })?
            }
            result => result?,
        };
        Ok(())
    })
}

/// Remembers a directory's quota for the end of the pass.
pub(super) fn note(job: &Job<'_>, item: &Item<'_>) -> Result<()> {
    let Some(quota) = &item.moosefs.quota else { return Ok(()) };
    let path = item.path();
    if quota.limits(REAL_SIZE) {
        job.report.omit("quotas on realsize, which become limits on the size", Some(&item.shown()));
    }
    if quota.limits(LENGTH) && quota.limits(SIZES) {
        job.report.omit(
            "quotas on length beside one on size, which become limits on the size",
            Some(&item.shown()),
        );
    }
    if quota.is_grace_rounded && quota.limits(ALL_AMOUNTS) {
        job.report
            .omit("the exact grace period of quotas, which MooseFS prints rounded", Some(&item.shown()));
    }
    let is_known = job.state.get::<SetQuotaRequest>(Table::Quotas, as_bytes(&path))?.is_some();
    if job.options.dry_run {
        return Ok(());
    }
    if !quota.limits(ALL_AMOUNTS) {
        return if is_known { job.state.remove(Table::Quotas, as_bytes(&path)) } else { Ok(()) };
    }
    job.state.put(
        Table::Quotas,
        as_bytes(&path),
        &convert(quota, job.classes.copies(&item.moosefs).unwrap_or(1)),
    )?;
    // `lift` has lifted the remembered quotas, and a new directory has none. Any other is lifted here.
    if is_known || item.copy.is_none() { Ok(()) } else { set(job, &path, &unlimited()) }
}

/// Fails if a directory's copy lacks its limits.
pub(super) fn compare(job: &Job<'_>, item: &Item<'_>, inode: u64) -> Result<()> {
    let Some(quota) = item.moosefs.quota.as_ref().filter(|quota| quota.limits(ALL_AMOUNTS)) else {
        return Ok(());
    };
    let wanted = convert(quota, job.classes.copies(&item.moosefs).unwrap_or(1));
    let reply = job.administer(|cells| {
        Ok(cells.owner(inode).call_leader(&GetQuotasRequest { inode, owners: false })?)
    })?;
    let own = reply.quotas.iter().find(|quota| quota.account.is_some_and(|account| account.id == inode));
    // The soft and the hard limit, each as inodes and bytes.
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
        if job.excluded.covers(as_path(&key)) {
            continue;
        }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tree_within_its_quota_stays_within_it() {
        let convert = |used, hard| {
            let limits = convert(&Quota { used, hard, ..Quota::default() }, 3);
            (limits.hard_bytes.unwrap(), limits.counts_allocated)
        };
        assert_eq!(convert([1, 900, 10, 30], [None, Some(1000), None, None]), (1000, None));
        assert_eq!(convert([1, 900, 10, 30], [None, Some(1000), Some(50), None]), (50, Some(true)));
        assert_eq!(convert([1, 900, 10, 30], [None, None, None, Some(90)]), (30, Some(true)));
        // Its files have one copy, and new ones get three.
        assert_eq!(convert([1, 60, 60, 60], [None, None, None, Some(90)]), (70, Some(true)));
    }
}
