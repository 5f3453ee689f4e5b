//! Sets quotas, and tracks how far they are used.

use std::collections::BTreeMap;

use bytes::Bytes;
use mooseng_types::quota::{Account, Amount, UNLIMITED};
use mooseng_types::{FsError, InodeId, TimeNs};

use crate::codec::v1::row::{Number, RowValue as _};
use crate::key::usage as key;
use crate::quota::{Alarm, QUOTAS_MAX, Quota, QuotaStatus};
use crate::reply::Reply;
use crate::tables::{Accounts, Tables};

impl<'a> Accounts<'a> {
    /// Returns the steady time of the running entry.
    pub(crate) fn steady_now(self) -> TimeNs {
        self.tables.clock.steady(self.tables.context.stamp)
    }

    /// Returns the directory quotas that limit a file, or the entries of a directory; the nearest first.
    #[must_use]
    #[doc(hidden)]
    pub fn quotas_around(self, inode: InodeId) -> Vec<Account> {
        let row = self.tables.quotas.has_directories().then(|| self.tables.inode(inode)).flatten();
        // An object without a name stays under the quotas of the directory that it records.
        let first = row.map(|row| if row.nlink == 0 { row.parent } else { inode });
        let accounts = first.into_iter().flat_map(|first| self.ancestors(first)).map(Account::Directory);
        accounts.filter(|account| self.tables.quotas.limits.contains_key(account)).collect()
    }

    /// Returns an account's quota, if it has one.
    #[must_use]
    #[doc(hidden)]
    pub fn quota(self, account: Account, now: TimeNs) -> Option<QuotaStatus<'a>> {
        let quota = self.tables.quotas.limits.get(&account)?;
        let alarm: Option<Alarm> = self.tables.row(&key::of(key::ALARMS, account));
        let left =
            |since: Option<TimeNs>| Some(u64::from(quota.grace_s).saturating_sub(now.seconds_since(since?)));
        // These are the seconds of grace that are left, or `None` while the soft limit is not exceeded.
        let [inodes_grace, bytes_grace] = alarm.unwrap_or_default().over_since.map(left);
        // A soft limit is enforced only once its grace period has run out.
        let in_force = |left, soft| if left == Some(0) || quota.grace_s == 0 { soft } else { UNLIMITED };
        let soft = Amount {
            inodes: in_force(inodes_grace, quota.soft.inodes),
            bytes: in_force(bytes_grace, quota.soft.bytes),
        };
        Some(QuotaStatus {
            quota,
            used: self.account_usage(account).amount(quota.counts),
            limit: quota.hard.zip(soft, u64::min),
            grace_left_s: inodes_grace.into_iter().chain(bytes_grace).min(),
            is_near: alarm.is_some(),
        })
    }
}

/// Sets or removes a quota at an administrator's request.
pub(crate) fn set(tables: &mut Tables, account: Account, quota: Option<&Quota>) -> Result<Reply, FsError> {
    if let Account::Directory(directory) = account {
        tables.need_live_dir(directory)?;
    }
    match quota {
        _ if tables.cells().is_read_only() => return Err(FsError::ReadOnly),
        Some(_) if tables.is_shared() => return Err(FsError::NotSupported),
        Some(_)
            if tables.quotas.limits.len() >= QUOTAS_MAX && !tables.quotas.limits.contains_key(&account) =>
        {
            return Err(FsError::NoSpace);
        }
        _ => {}
    }

    put(tables, account, quota);
    Ok(Reply::Done)
}

pub(super) fn put(tables: &mut Tables, account: Account, quota: Option<&Quota>) {
    if tables.quotas.limits.get(&account) == quota {
        return;
    }
    if matches!(account, Account::Directory(_)) && tables.shared_chunks().supports_integrity() {
        tables.rows.keep_tree_image(&key::quota(tables.cell, account), quota.map(Quota::encode).as_ref());
    }
    if let Some(quota) = quota {
        tables.rows.put(&key::quota(tables.cell, account), quota.encode());
        tables.quotas.limits.insert(account, quota.clone());
    } else {
        tables.rows.delete(&key::quota(tables.cell, account));
        tables.quotas.limits.remove(&account);
    }
    tables.quotas.generation += 1;
    tables.rows.put(key::GENERATION, Number(tables.quotas.generation).encode().into());
    update_alarm(tables, account);
}

/// Replaces the quotas that a directory holds with those of a round.
pub(super) fn install(tables: &mut Tables, holder: InodeId, shipped: &BTreeMap<Bytes, Bytes>) {
    let prefix = key::quotas(holder);
    let old = tables.rows.collect(&prefix, &[], tables.quotas.limits.len(), |key, _| {
        Some((key::account_in_quota(key)?, None))
    });
    let new = shipped.iter().map(|(name, value)| {
        Some((key::account_in_quota(&[&prefix[..], name].concat())?, Quota::decode(value).ok()))
    });
    // Each old quota is paired with `None`, which removes it. In the map, a shipped quota of the same account replaces
    // that pair.
    for (account, quota) in old.into_iter().chain(new).flatten().collect::<BTreeMap<_, _>>() {
        put(tables, account, quota.as_ref());
    }
}

/// Must follow every change of an account's quota or totals. An account has an *alarm* row while it is near a limit.
/// The row records since when each soft limit has been exceeded, which starts the grace period.
pub(super) fn update_alarm(tables: &mut Tables, account: Account) {
    let key = key::of(key::ALARMS, account);
    let used = tables.accounts().account_usage(account).amount(tables.quotas.counts(account));
    let old: Option<Alarm> = tables.row(&key);
    // This is the highest usage without an alarm: just below nine tenths of the lower limit.
    let threshold = |soft: u64, hard: u64| match soft.min(hard) {
        UNLIMITED => UNLIMITED,
        limit => (limit - limit / 10).saturating_sub(1),
    };
    let near = tables
        .quotas
        .limits
        .get(&account)
        .filter(|limits| !used.fits(limits.soft.zip(limits.hard, threshold)));
    let new = near.map(|quota| {
        let [inodes, bytes] = old.unwrap_or_default().over_since;
        let excess = used - quota.soft;
        let since = |excess: u64, old: Option<TimeNs>| {
            (excess > 0).then(|| old.unwrap_or(tables.accounts().steady_now()))
        };
        Alarm { over_since: [since(excess.inodes, inodes), since(excess.bytes, bytes)] }
    });
    match new {
        _ if new == old => {}
        Some(alarm) => tables.rows.put(&key, alarm.encode()),
        None => tables.rows.delete(&key),
    }
}
