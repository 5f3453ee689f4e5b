//! Sets and lists quotas.

use bytes::Bytes;
use mooseng_meta::MetaState;
use mooseng_meta::command::QuotaCommand;
use mooseng_meta::quota::{QUOTAS_MAX, Quota};
use mooseng_protocol::status::CallError;
use mooseng_protocol::{pb, quota, schema};
use mooseng_types::quota::{Account, Amount, ByteCount, UNLIMITED};
use mooseng_types::{FileName, FormatVersion, InodeId, SYMLINK_MAX, TimeNs};
use prost::Message as _;

use super::exports::walk_from;
use super::totals::{junctions_below, require_totals};
use crate::group::{Group, Now};
use crate::lease::{Access, LeaseTable};
use crate::registry::sessions::Sessions;
use crate::service::action::{Action, Context, respond};
use crate::service::decoding::{at_most, rejected, require_version};
use crate::service::unlinked;

/// The quotas in a page of the list, and in the health report.
const PAGE: usize = 200;
const REPORTED_MAX: usize = 32;
/// The default grace period, as on Linux.
const GRACE_S: u32 = 7 * 24 * 60 * 60;

/// Whether a path from the cell's root leads to this directory.
pub(super) fn is_at(state: &MetaState, directory: InodeId, path: &[u8]) -> bool {
    let mut reached = state.cell().root();
    for name in path.split(|byte| *byte == b'/').filter(|name| !name.is_empty()) {
        let Ok(name) = FileName::parse(name) else { return false };
        let Ok(attr) = state.namespace().attributes_at(reached, &name) else { return false };
        reached = attr.inode;
    }
    reached == directory
}

/// Returns the directory at a path from `top`. The inner `Err` is no failure: it is the action that makes the request
/// wait until clients have sent their delegated operations on that path.
pub(crate) fn directory_at(
    leases: &mut LeaseTable,
    state: &MetaState,
    now: Now,
    top: InodeId,
    path: &[u8],
) -> Result<Result<InodeId, Action>, CallError> {
    at_most(path.len(), SYMLINK_MAX, "path")?;
    let mut access = Access::new(leases, state, None, now);
    let found = walk_from(state, top, path, &mut access);
    if access.must_wait() {
        return Ok(Err(access.wait()));
    }
    let (reached, _) = found?;
    if state.cell_map().junction_at(reached).is_some() {
        return rejected("the directory is in another cell: send the request there".into());
    }
    Ok(Ok(reached))
}

/// Returns `None` if the account has no quota, or is a deleted directory.
fn status(state: &MetaState, account: Account, now: TimeNs) -> Option<pb::QuotaStatus> {
    let status = state.accounts().quota(account, now)?;
    let has_moved = match account {
        Account::Directory(directory) if state.namespace().attributes(directory).ok()?.nlink == 0 => {
            return None;
        }
        Account::Directory(directory) => !is_at(state, directory, &status.quota.path),
        Account::User(_) | Account::Group(_) => false,
    };
    Some(pb::QuotaStatus {
        account: Some(account.into()),
        cell: state.cell().raw().into(),
        path: status.quota.path.clone(),
        has_moved,
        used: Some(status.used.into()),
        soft: Some(status.quota.soft.into()),
        hard: Some(status.quota.hard.into()),
        limit: Some(status.limit.into()),
        grace_s: status.quota.grace_s,
        grace_left_s: status.grace_left_s,
        is_near: status.is_near,
    })
}

/// Describes quotas. Their usage includes the open, unlinked files.
fn reply(
    (group, sessions): (&Group, &Sessions),
    now: Now,
    accounts: impl Iterator<Item = Account>,
) -> Result<Action, CallError> {
    let state = group.state();
    let now = group.steady_time(now);
    let mut reply = schema::QuotasReply::default();
    let found: Vec<_> =
        accounts.filter_map(|account| Some((account, status(state, account, now)?))).take(PAGE).collect();
    let counts_unlinked = state.format_version() >= FormatVersion::INTEGRITY;
    let files = unlinked::charges(state, sessions, |account| {
        counts_unlinked && found.iter().any(|(listed, _)| *listed == account)
    });
    for (account, mut quota) in found {
        let open = Amount::of_bytes(unlinked::total(files.iter().filter(|file| file.account == account)));
        quota.used = Some((quota::amount(quota.used) + open).into());
        if state
            .accounts()
            .quota(account, now)
            .is_some_and(|status| status.quota.counts == ByteCount::Allocated)
        {
            reply.counting_allocated.push(account.into());
        }
        reply.quotas.push(quota);
    }
    respond(&reply)
}

pub(crate) fn list(
    sessions: &Sessions,
    group: &Group,
    now: Now,
    request: pb::ListQuotasRequest,
) -> Result<Action, CallError> {
    group.must_serve_reads(now.mono)?;
    reply((group, sessions), now, group.state().accounts().quotas_after(quota::account(request.after).ok()))
}

pub(crate) fn get(
    sessions: &Sessions,
    group: &Group,
    now: Now,
    request: pb::GetQuotasRequest,
) -> Result<Action, CallError> {
    group.must_serve_reads(now.mono)?;
    let attr = group.state().namespace().attributes(InodeId::from_raw(request.inode))?;
    let owners: &[Account] =
        if request.owners { &[Account::User(attr.uid), Account::Group(attr.gid)] } else { &[] };
    let accounts =
        group.state().accounts().quotas_around(attr.inode).into_iter().chain(owners.iter().copied());
    reply((group, sessions), now, accounts)
}

/// Returns the quotas for the health report. A read-only cell returns none, since a mirror would repeat those of its
/// primary.
pub(super) fn near_limit(group: &Group, now: Now) -> Vec<pb::QuotaStatus> {
    let state = group.state();
    let accounts =
        state.accounts().quotas_near_limit(if state.cells().is_read_only() { 0 } else { REPORTED_MAX });
    accounts.into_iter().filter_map(|account| status(state, account, group.steady_time(now))).collect()
}

pub(crate) fn set(
    leases: &mut LeaseTable,
    group: &Group,
    now: Now,
    request: &schema::SetQuotaRequest,
) -> Result<Action, CallError> {
    group.must_serve_reads(now.mono)?;
    let state = group.state();
    require_quotas(state)?;
    match quota::account(request.account)? {
        Account::Directory(_) => {
            match directory_at(leases, state, now, state.cell().root(), &request.path)? {
                Ok(directory) => set_for(group, now, Account::Directory(directory), request),
                Err(wait) => Ok(wait),
            }
        }
        account => set_for(group, now, account, request),
    }
}

pub(crate) fn require_quotas(state: &MetaState) -> Result<(), CallError> {
    require_totals(state, "quotas")?;
    if state.is_shared() {
        return rejected(
            "a shared directory cannot have quotas: each region accepts writes without asking the others"
                .into(),
        );
    }
    if state.cells().is_read_only() {
        return rejected(format!(
            "{} is read-only: set the quota in the primary, and its mirrors inherit it",
            state.cell()
        ));
    }
    Ok(())
}

/// Changes the quota of an account that the caller has resolved.
pub(crate) fn set_for(
    group: &Group,
    now: Now,
    account: Account,
    request: &schema::SetQuotaRequest,
) -> Result<Action, CallError> {
    let state = group.state();
    let junctions = match account {
        Account::Directory(directory) => junctions_below(state, directory),
        Account::User(_) | Account::Group(_) => Vec::new(),
    };
    let old = state.accounts().quota(account, group.steady_time(now)).map(|status| status.quota);
    let new = changed(old, request)?;
    let counts = new.as_ref().or(old).map(|quota| quota.counts).unwrap_or_default();
    if counts == ByteCount::Allocated {
        require_version(state, FormatVersion::INTEGRITY, "quotas on allocated bytes")?;
    }
    if old.is_none() && new.is_some() && state.accounts().quota_count() >= QUOTAS_MAX {
        return rejected(format!(
            "a cell has at most {QUOTAS_MAX} quotas: remove one, or create another cell"
        ));
    }
    let reply = pb::SetQuotaReply {
        used: Some(state.accounts().counted_by(account, counts).into()),
        existed: old.is_some(),
        junctions,
    };
    if request.dry_run || old == new.as_ref() {
        return respond(&reply);
    }
    let command = Box::new(QuotaCommand::Set(account, new).into());
    let context = Context::Prepared(reply.encode_to_vec());
    Ok(Action::Propose { cell: group.cell(), request: None, command, context })
}

/// Returns the quota after a request, or `None` if it has no limit left.
fn changed(old: Option<&Quota>, request: &schema::SetQuotaRequest) -> Result<Option<Quota>, CallError> {
    let (soft, hard) = old.map_or((Amount::UNLIMITED, Amount::UNLIMITED), |old| (old.soft, old.hard));
    let soft = Amount {
        inodes: request.soft_inodes.unwrap_or(soft.inodes),
        bytes: request.soft_bytes.unwrap_or(soft.bytes),
    };
    let hard = Amount {
        inodes: request.hard_inodes.unwrap_or(hard.inodes),
        bytes: request.hard_bytes.unwrap_or(hard.bytes),
    };
    for (name, soft, hard) in [("inodes", soft.inodes, hard.inodes), ("bytes", soft.bytes, hard.bytes)] {
        if soft != UNLIMITED && soft > hard {
            return rejected(format!(
                "the soft limit of {soft} {name} is above the hard limit of {hard}: change one of them"
            ));
        }
    }
    // `zip` takes the lower limit for inodes and for bytes, so the result is unlimited only if all four limits are.
    let has_limit = soft.zip(hard, u64::min) != Amount::UNLIMITED;
    if !has_limit && request.grace_s.is_some() {
        return rejected("a grace period needs a limit".into());
    }
    if !has_limit && request.counts_allocated.is_some() {
        return rejected("the account has no limit to count for: give --bytes or --soft-bytes too".into());
    }
    let counts =
        request.counts_allocated.map(ByteCount::of).or(old.map(|old| old.counts)).unwrap_or_default();
    let grace_s = request.grace_s.or(old.map(|old| old.grace_s)).unwrap_or(GRACE_S);
    Ok(has_limit.then(|| Quota { soft, hard, grace_s, path: Bytes::copy_from_slice(&request.path), counts }))
}

/// Returns the subject and the message of a command's event.
pub(crate) fn describe(command: &QuotaCommand) -> Option<(String, String)> {
    let QuotaCommand::Set(account, quota) = command else { return None };
    let show = |limit: u64| if limit == UNLIMITED { "unlimited".into() } else { limit.to_string() };
    let done = quota.as_ref().map_or("removed".into(), |Quota { soft, hard, counts, .. }| {
        let [bytes, soft_bytes, inodes, soft_inodes] =
            [hard.bytes, soft.bytes, hard.inodes, soft.inodes].map(show);
        let kind = counts.choose("bytes", "allocated bytes");
        format!("set to {bytes} {kind} (soft {soft_bytes}) and {inodes} inodes (soft {soft_inodes})")
    });
    Some(("quota".into(), format!("the quota of {account} was {done}")))
}
