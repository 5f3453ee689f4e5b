//! Measures a published volume.

use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};

use mooseng_client::FileRequest;
use mooseng_protocol::{pb, quota};
use mooseng_types::InodeId;
use mooseng_types::quota::{Account, UNLIMITED};
use tonic::Status;

use crate::status::During as _;
use crate::wire::{self, Unit};

/// Returns the bytes and the inodes. `statfs` shows the tightest quota around the volume, which may be the export's, so
/// the volume's own quota gives the total and the use where it has a limit.
pub(super) fn of(volume: &OwnedFd) -> Result<[wire::Usage; 2], Status> {
    let around = rustix::fs::fstatvfs(volume).map_err(io::Error::from).during("get the volume's usage")?;
    let status =
        own_quota(volume).map_err(|error| Status::unavailable(format!("get the volume's quota: {error}")))?;
    let own = status.and_then(|quota| quota.limit.zip(quota.used));
    let bytes = [around.f_blocks, around.f_bfree, around.f_bavail]
        .map(|blocks| blocks.saturating_mul(around.f_frsize));
    let inodes = [around.f_files, around.f_ffree, around.f_ffree];
    Ok([
        usage(Unit::Bytes, bytes, own.map(|(limit, used)| (limit.bytes, used.bytes))),
        usage(Unit::Inodes, inodes, own.map(|(limit, used)| (limit.inodes, used.inodes))),
    ])
}

fn own_quota(volume: &OwnedFd) -> anyhow::Result<Option<pb::QuotaStatus>> {
    let account = Account::Directory(InodeId::from_raw(rustix::fs::fstat(volume)?.st_ino));
    let path = format!("/proc/self/fd/{}/.", volume.as_raw_fd());
    let around: pb::QuotasReply = FileRequest::DirectoryQuotas.ask(path.as_ref())?;
    Ok(around
        .quotas
        .into_iter()
        .find(|quota| quota::account(quota.account).is_ok_and(|owner| owner == account)))
}

/// Combines the counts from `statfs` with the limit and the use of the volume's `own` quota.
fn usage(unit: Unit, [total, free, available]: [u64; 3], own: Option<(u64, u64)>) -> wire::Usage {
    let (total, used) =
        own.filter(|(limit, _)| *limit != UNLIMITED).unwrap_or((total, total.saturating_sub(free)));
    let [total, used, available] = [total, used, available.min(total.saturating_sub(used))]
        .map(|count| i64::try_from(count).unwrap_or(i64::MAX));
    wire::Usage { available, total, used, unit: unit.into() }
}
