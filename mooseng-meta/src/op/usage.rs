//! Keeps the [totals](crate::usage) in step with the objects.

use std::collections::BTreeMap;

use mooseng_types::quota::Account;
use mooseng_types::{FormatVersion, InodeId};

use super::{credit, links, places, quota};
use crate::confinement::rows;
use crate::inode::InodeRow;
use crate::key;
use crate::key::usage::{BACKFILL, CARRIES, TOTALS};
use crate::reply::Reply;
use crate::tables::Tables;
use crate::usage::{Backfill, Charge, Usage};

/// The directories that a change climbs within its entry.
const LEVELS_MAX: usize = 64;
/// The rows that one step of the backfill reads, and the carries that one step moves. They bound the delay of other commands.
const BACKFILL_ROWS: usize = 512;
const CARRIES_PER_STEP: usize = 16;

type Changes = BTreeMap<Account, Usage>;

impl Tables {
    /// Must be called before every change of an object's inode or back-references.
    pub(crate) fn note_charge(&mut self, inode: InodeId) {
        if !matches!(self.accounting.backfill, Backfill::Links(_))
            && !self.accounting.noted.contains_key(&inode)
        {
            let charge = self.inode(inode).and_then(|row| self.charge(inode, &row));
            self.accounting.noted.insert(inode, charge);
        }
    }

    /// Returns the directory to which an object is charged; `None` for the root and for a deleted object.
    pub(crate) fn charged_directory(&self, inode: InodeId, row: &InodeRow) -> Option<InodeId> {
        match row.parent {
            parent if parent == inode || row.nlink == 0 => None,
            parent if parent.raw() != 0 => Some(parent),
            _ => self.rows.collect(&rows::links(inode), &[], 1, |key, _| rows::directory_in_link(key)).pop(),
        }
    }

    /// Returns a directory and those above it.
    pub(crate) fn ancestors(&self, directory: InodeId) -> impl Iterator<Item = InodeId> {
        std::iter::successors(Some(directory), |at| self.charged_directory(*at, &self.inode(*at)?))
    }

    pub(crate) fn charge(&self, inode: InodeId, row: &InodeRow) -> Option<Charge> {
        let is_counted = match self.accounting.backfill {
            Backfill::Links(_) => return None,
            Backfill::Objects(next) => inode < next,
            Backfill::Done => true,
        };
        Some(Charge {
            directory: self.charged_directory(inode, row)?,
            owners: [Account::User(row.uid), Account::Group(row.gid)],
            is_directory: row.is_dir(),
            usage: if is_counted { Usage::of(row) } else { Usage::default() },
        })
    }

    /// Returns an account's totals. Those of a directory exclude the directory itself.
    pub(crate) fn usage(&self, account: Account) -> Usage {
        self.row(&key::usage::of(TOTALS, account)).unwrap_or_default()
    }

    /// Returns the first carries.
    pub(crate) fn carries(&self, limit: usize) -> Vec<(Account, Usage)> {
        let read = |key: &[u8], value: &[u8]| {
            (key::usage::account_in(key), crate::codec::v1::row::decode(key, value))
        };
        self.rows.collect(CARRIES, &[], if self.accounting.has_carries { limit } else { 0 }, read)
    }
}

/// Applies the noted objects' changes to the totals.
pub(crate) fn settle(t: &mut Tables) {
    let mut changes = Changes::new();
    for (inode, old) in std::mem::take(&mut t.accounting.noted) {
        let new = t.inode(inode).and_then(|row| t.charge(inode, &row));
        if old == new {
            continue;
        }
        for (charge, sign) in
            old.map(|counted| (counted, -1)).into_iter().chain(new.map(|counted| (counted, 1)))
        {
            let directory = Account::Directory(charge.directory);
            for account in charge.owners.into_iter().chain([directory]) {
                changes.entry(account).or_default().add(&charge.usage, sign);
            }
            if charge.is_directory {
                changes.entry(directory).or_default().add(&t.usage(Account::Directory(inode)), sign);
            }
        }
    }
    apply(t, changes);
}

/// Adds changes to their accounts, and to the directories above those.
fn apply(t: &mut Tables, changes: Changes) {
    let mut totals = Changes::new();
    let mut carries = Changes::new();
    for (account, change) in changes.into_iter().filter(|(_, change)| !change.is_zero()) {
        let Account::Directory(directory) = account else {
            totals.insert(account, change);
            continue;
        };
        for (level, above) in t.ancestors(directory).take(LEVELS_MAX + 1).enumerate() {
            let sums = if level < LEVELS_MAX { &mut totals } else { &mut carries };
            sums.entry(Account::Directory(above)).or_default().add(&change, 1);
        }
    }
    t.accounting.has_carries |= !carries.is_empty();
    add_to_rows(t, TOTALS, &totals);
    add_to_rows(t, CARRIES, &carries);
    totals.retain(|account, _| t.quotas.limits.contains_key(account));
    for (account, change) in totals {
        quota::update_alarm(t, account);
        credit::debit(t, account, change.amount(t.quotas.counts(account)));
    }
}

fn add_to_rows(t: &mut Tables, table: &[u8; 2], changes: &Changes) {
    for (account, change) in changes.iter().filter(|(_, change)| !change.is_zero()) {
        let key = key::usage::of(table, *account);
        let mut sum: Usage = t.row(&key).unwrap_or_default();
        sum.add(change, 1);
        if sum.is_zero() { t.rows.delete(&key) } else { t.rows.put(&key, sum.encode()) }
    }
}

/// Moves some carries up, and takes a step of the backfill.
pub(crate) fn advance(t: &mut Tables) -> Reply {
    if t.format_version >= FormatVersion::RESILIENCE {
        settle(t);
        let carries = t.carries(CARRIES_PER_STEP);
        t.accounting.has_carries = carries.len() == CARRIES_PER_STEP;
        for (account, _) in &carries {
            t.rows.delete(&key::usage::of(CARRIES, *account));
        }
        apply(t, carries.into_iter().collect());
        backfill(t, BACKFILL_ROWS);
    }
    Reply::Done
}

pub(crate) fn backfill(t: &mut Tables, limit: usize) {
    if t.accounting.backfill == Backfill::Done {
        return;
    }
    if let Backfill::Links(from) = &t.accounting.backfill {
        let mut entries = t
            .rows
            .collect(b"d", from, limit + 1, |key, value| (key.to_vec(), links::parse_entry(key, value)));
        let next = if entries.len() > limit { entries.pop() } else { None };
        for (directory, name, dentry) in entries.into_iter().filter_map(|(_, entry)| entry) {
            places::record_link(t, dentry.inode, directory, &name);
        }
        t.accounting.backfill =
            next.map_or(Backfill::Objects(InodeId::from_raw(0)), |(key, _)| Backfill::Links(key));
    }
    if let Backfill::Objects(from) = t.accounting.backfill {
        let inodes = t
            .rows
            .collect(b"i", &key::inode(from), limit + 1, |key, _| InodeId::from_raw(key::number_at(key, 1)));
        for inode in inodes.iter().take(limit) {
            t.note_charge(*inode);
        }
        t.accounting.backfill = inodes.get(limit).map_or(Backfill::Done, |next| Backfill::Objects(*next));
    }
    t.rows.put(BACKFILL, t.accounting.backfill.encode());
}
