//! Keeps the [totals](crate::usage) in step with the objects.
//!
//! Each object with a name is *charged* to three accounts: its owner, its group and one directory. Commands only note
//! the objects that they change, and the end of the log entry updates the totals. The *backfill* charges the objects
//! from before format version 20 (docs/design/usage.md).

use std::collections::BTreeMap;

use mooseng_types::quota::Account;
use mooseng_types::{FormatVersion, InodeId};

use super::{credit, links, places, quota};
use crate::confinement::rows;
use crate::inode::InodeRow;
use crate::key;
use crate::key::usage::{BACKFILL, CARRIES, TOTALS};
use crate::reply::Reply;
use crate::tables::{Accounts, AccountsMut, Tables};
use crate::usage::{Backfill, Charge, Usage};

/// The levels of directories whose totals one log entry updates. The change for the next level is stored as a *carry*,
/// which a later entry moves further up.
const LEVELS_MAX: usize = 64;
/// The rows that one step of the backfill reads, and the carries that one step moves. They bound the delay of other commands.
const BACKFILL_ROWS: usize = 512;
const CARRIES_PER_STEP: usize = 16;

type Changes = BTreeMap<Account, Usage>;

impl AccountsMut<'_> {
    /// Notes the charge that the totals hold for an object. Must be called before every change of its inode or
    /// back-references.
    pub(crate) fn note_charge(&mut self, inode: InodeId) {
        if !matches!(self.tables.accounting.backfill, Backfill::Links(_))
            && !self.tables.accounting.noted.contains_key(&inode)
        {
            let charge = self.tables.inode(inode).and_then(|row| self.tables.accounts().charge(inode, &row));
            self.tables.accounting.noted.insert(inode, charge);
        }
    }
}

impl Accounts<'_> {
    /// Returns the directory to which an object is charged; `None` for the root and for a deleted object.
    pub(crate) fn charged_directory(self, inode: InodeId, row: &InodeRow) -> Option<InodeId> {
        match row.parent {
            parent if parent == inode || row.nlink == 0 => None,
            parent if parent.raw() != 0 => Some(parent),
            // The inode records no directory. Its first back-reference names the one with the lowest number.
            _ => self
                .tables
                .rows
                .collect(&rows::links(inode), &[], 1, |key, _| rows::directory_in_link(key))
                .pop(),
        }
    }

    /// Returns a directory and those above it.
    pub(crate) fn ancestors(self, directory: InodeId) -> impl Iterator<Item = InodeId> {
        std::iter::successors(Some(directory), move |at| {
            self.charged_directory(*at, &self.tables.inode(*at)?)
        })
    }

    /// Returns what an object adds to which accounts; `None` if it is charged to no directory, or the backfill charges
    /// nothing yet.
    pub(crate) fn charge(self, inode: InodeId, row: &InodeRow) -> Option<Charge> {
        let is_counted = match self.tables.accounting.backfill {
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
    pub(crate) fn account_usage(self, account: Account) -> Usage {
        self.tables.row(&key::usage::of(TOTALS, account)).unwrap_or_default()
    }

    /// Returns the first carries.
    pub(crate) fn carries(self, limit: usize) -> Vec<(Account, Usage)> {
        let read = |key: &[u8], value: &[u8]| {
            (key::usage::account_in(key), crate::codec::v1::row::decode(key, value))
        };
        self.tables.rows.collect(
            CARRIES,
            &[],
            if self.tables.accounting.has_carries { limit } else { 0 },
            read,
        )
    }
}

/// Applies the noted objects' changes to the totals.
pub(crate) fn settle(tables: &mut Tables) {
    let mut changes = Changes::new();
    for (inode, old) in std::mem::take(&mut tables.accounting.noted) {
        let new = tables.inode(inode).and_then(|row| tables.accounts().charge(inode, &row));
        if old == new {
            continue;
        }
        // The old charge is subtracted, and the new one is added.
        for (charge, sign) in
            old.map(|counted| (counted, -1)).into_iter().chain(new.map(|counted| (counted, 1)))
        {
            let directory = Account::Directory(charge.directory);
            for account in charge.owners.into_iter().chain([directory]) {
                changes.entry(account).or_default().add(&charge.usage, sign);
            }
            // A directory that moves takes the totals of its contents along.
            if charge.is_directory {
                changes
                    .entry(directory)
                    .or_default()
                    .add(&tables.accounts().account_usage(Account::Directory(inode)), sign);
            }
        }
    }
    apply(tables, changes);
}

/// Adds changes to their accounts, and to the directories above those.
fn apply(tables: &mut Tables, changes: Changes) {
    let mut totals = Changes::new();
    let mut carries = Changes::new();
    for (account, change) in changes.into_iter().filter(|(_, change)| !change.is_zero()) {
        let Account::Directory(directory) = account else {
            totals.insert(account, change);
            continue;
        };
        for (level, above) in tables.accounts().ancestors(directory).take(LEVELS_MAX + 1).enumerate() {
            let sums = if level < LEVELS_MAX { &mut totals } else { &mut carries };
            sums.entry(Account::Directory(above)).or_default().add(&change, 1);
        }
    }
    tables.accounting.has_carries |= !carries.is_empty();
    add_to_rows(tables, TOTALS, &totals);
    add_to_rows(tables, CARRIES, &carries);
    totals.retain(|account, _| tables.quotas.limits.contains_key(account));
    for (account, change) in totals {
        quota::update_alarm(tables, account);
        credit::debit(tables, account, change.amount(tables.quotas.counts(account)));
    }
}

fn add_to_rows(tables: &mut Tables, table: &[u8; 2], changes: &Changes) {
    for (account, change) in changes.iter().filter(|(_, change)| !change.is_zero()) {
        let key = key::usage::of(table, *account);
        let mut sum: Usage = tables.row(&key).unwrap_or_default();
        sum.add(change, 1);
        if sum.is_zero() { tables.rows.delete(&key) } else { tables.rows.put(&key, sum.encode()) }
    }
}

/// Moves some carries up, and takes a step of the backfill.
pub(crate) fn advance(tables: &mut Tables) -> Reply {
    if tables.format_version >= FormatVersion::RESILIENCE {
        settle(tables);
        let carries = tables.accounts().carries(CARRIES_PER_STEP);
        tables.accounting.has_carries = carries.len() == CARRIES_PER_STEP;
        for (account, _) in &carries {
            tables.rows.delete(&key::usage::of(CARRIES, *account));
        }
        apply(tables, carries.into_iter().collect());
        backfill(tables, BACKFILL_ROWS);
    }
    Reply::Done
}

/// Takes a step of the backfill. Its first pass records the missing back-references, and its second charges the
/// objects.
pub(crate) fn backfill(tables: &mut Tables, limit: usize) {
    if tables.accounting.backfill == Backfill::Done {
        return;
    }
    if let Backfill::Links(from) = &tables.accounting.backfill {
        let mut entries = tables
            .rows
            .collect(b"d", from, limit + 1, |key, value| (key.to_vec(), links::parse_entry(key, value)));
        let next = if entries.len() > limit { entries.pop() } else { None };
        for (directory, name, dentry) in entries.into_iter().filter_map(|(_, entry)| entry) {
            places::record_link(tables, dentry.inode, directory, &name);
        }
        tables.accounting.backfill =
            next.map_or(Backfill::Objects(InodeId::from_raw(0)), |(key, _)| Backfill::Links(key));
    }
    if let Backfill::Objects(from) = tables.accounting.backfill {
        let inodes = tables
            .rows
            .collect(b"i", &key::inode(from), limit + 1, |key, _| InodeId::from_raw(key::number_at(key, 1)));
        // These objects are noted as uncounted. The position then moves past them, so `settle` adds them to the totals.
        for inode in inodes.iter().take(limit) {
            tables.accounts_mut().note_charge(*inode);
        }
        tables.accounting.backfill =
            inodes.get(limit).map_or(Backfill::Done, |next| Backfill::Objects(*next));
    }
    tables.rows.put(BACKFILL, tables.accounting.backfill.encode());
}
