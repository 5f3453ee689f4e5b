//! `mfsgetquota`, `mfssetquota` and `mfsdelquota`.

use std::process::ExitCode;

use anyhow::{Context as _, Result, ensure};
use mooseng_client::FileRequest;
use mooseng_protocol::{pb, quota, schema};
use mooseng_types::quota::UNLIMITED;
use rustix::io::Errno;

use super::call::{self, Call, require};
use super::numbers::{self, WIDE};
use crate::admin;
use crate::command::du;
use crate::command::file::objects::Object;

const DEFAULT_GRACE_S: u32 = 7 * 86_400;
const OTHER_LIMITS: &str = "a quota limits only inodes and length; use -l or -L";

fn show(call: &Call<'_>, directory: &Object) -> Result<String> {
    require(directory.stat.is_dir(), Errno::PERM)?;
    let inode = directory.stat.ino();
    let reply = call.access.or_as_admin(
        directory,
        FileRequest::DirectoryQuotas.ask(&directory.path),
        &schema::GetQuotasRequest { inode, owners: false },
    )?;
    let own = reply.quotas.iter().find(|quota| {
        quota
            .account
            .is_some_and(|account| account.kind() == pb::AccountKind::Directory && account.id == inode)
    });
    let limits =
        [own.map(|quota| quota.soft), own.map(|quota| quota.hard)].map(|limit| limit.map(quota::amount));
    // A quota that counts allocated bytes appears in the row `size`, and any other in the row `length`.
    let is_on_size = own
        .and_then(|quota| quota.account)
        .is_some_and(|account| reply.counting_allocated.contains(&account));
    let bytes =
        |applies: bool| limits.map(|limit| if applies { limit.map(|amount| amount.bytes) } else { None });
    let used = du::measure(&call.access, directory, true)?;
    // Each row has a name, a unit, the amount in use, and the soft and hard limits. The directory itself is not
    // counted among the inodes.
    let rows = [
        (
            "inodes",
            "",
            (used.files + used.directories + used.others).saturating_sub(1),
            limits.map(|limit| Some(limit?.inodes)),
        ),
        ("length", "B", used.length_bytes, bytes(!is_on_size)),
        ("size", "B", used.allocated_bytes, bytes(is_on_size)),
        ("realsize", "B", used.stored_bytes, [None; 2]),
    ];
    let rows = rows.map(|(name, unit, used, limits)| {
        let show = |number| call.numbers.show(number, unit, WIDE);
        // A missing limit is a dash, as wide as a number.
        let [soft, hard] = limits.map(|limit| {
            limit
                .filter(|value| *value != UNLIMITED)
                .map_or_else(|| format!("{:>1$}", "-", show(0).len()), show)
        });
        format!("\n {name:8} | {} | {soft} | {hard} |", show(used))
    });
    let grace = match own.filter(|quota| quota.grace_s != DEFAULT_GRACE_S) {
        Some(quota) => format!("{} seconds", quota.grace_s),
        None => "default".into(),
    };
    Ok(format!(
        " (current values | soft quota | hard quota) ; soft quota grace period: {grace}{}",
        rows.concat()
    ))
}

pub(super) fn get(call: &Call<'_>) -> Result<ExitCode> {
    call::answer(&call.operands, |path| show(call, path))
}

/// The limits are those of `-i`, `-I`, `-l` and `-L`.
fn change(call: &Call<'_>, limits: [Option<u64>; 4], grace_s: Option<u32>) -> Result<ExitCode> {
    ensure!(limits != [None; 4], "no limit is named");
    let [soft_inodes, hard_inodes, soft_bytes, hard_bytes] = limits;
    let cells = call.access.cells()?;
    call::answer(&call.operands, |directory| {
        require(directory.stat.is_dir(), Errno::PERM)?;
        cells.set_quota(
            &admin::from_root(cells, &directory.path)?,
            pb::SetQuotaRequest {
                soft_inodes,
                hard_inodes,
                soft_bytes,
                hard_bytes,
                grace_s,
                ..Default::default()
            },
        )?;
        show(call, directory)
    })
}

pub(super) fn set(call: &Call<'_>) -> Result<ExitCode> {
    call.refuse("sSrR", OTHER_LIMITS)?;
    let number = |letter| {
        call.value(letter)
            .map(|text| {
                numbers::parse(text)
                    .with_context(|| format!("-{letter} takes a number such as 100, 5k or 1.5Gi"))
            })
            .transpose()
    };
    let grace_s = number('p')?.map(u32::try_from).transpose().context("-p is too large")?;
    change(
        call,
        [number('i')?, number('I')?, number('l')?, number('L')?],
        grace_s.filter(|seconds| *seconds > 0),
    )
}

pub(super) fn delete(call: &Call<'_>) -> Result<ExitCode> {
    call.refuse("sSrR", OTHER_LIMITS)?;
    change(
        call,
        // `-a` removes both soft limits, and `-A` both hard ones.
        ["ia", "IA", "la", "LA"]
            .map(|letters| letters.chars().any(|letter| call.has(letter)).then_some(UNLIMITED)),
        None,
    )
}
