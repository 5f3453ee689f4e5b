//! Checks that each account's totals and carry equal what its objects and subdirectories add to it.
//!
//! An *account* is a user, a group or a directory. Its *carry* is the usage that has yet to reach its totals.

use std::collections::BTreeMap;

use mooseng_types::quota::Account;

use super::balance::Balance;
use super::{Findings, each, inode_of};
use crate::codec::v1::row::decode;
use crate::confinement::rows;
use crate::inode::InodeRow;
use crate::key::usage::{CARRIES, CREDITS, TOTALS, account_in, session_in_credit};
use crate::state::MetaState;
use crate::usage::{Backfill, Usage};

pub(super) fn check(findings: &mut Findings<'_>) {
    let state = findings.state;
    let mut balance = Balance::new(findings.state.totals().inodes);
    // Until the backfill has given all entries their back-references, no object is charged.
    if matches!(state.tables.accounting.backfill, Backfill::Links(_)) {
        return;
    }
    check_back_references(findings);
    check_quotas(findings);
    each_term(state, |account, usage, sign| {
        let (kind, id) = account.raw();
        // Each measure needs its own number. The plain counts have 0, 1 and so on, and a class has the complement of
        // its id.
        let classes = usage.by_class.iter().map(|(class, bytes)| (!u64::from(class.raw()), *bytes));
        for (measure, total) in (0..).zip(usage.counts()).chain(classes).filter(|(_, total)| *total != 0) {
            balance.add(id, [kind.into(), measure], (total * sign) as u64);
        }
    });
    if !balance.has_suspects() {
        return;
    }
    let mut errors = BTreeMap::<Account, Usage>::new();
    each_term(state, |account, usage, sign| {
        let (_, id) = account.raw();
        if balance.is_suspect(id) {
            errors.entry(account).or_default().add(usage, sign);
        }
    });
    for (account, error) in errors {
        findings.require(error.is_zero(), || format!("the totals of {account} are off by {error:?}"));
    }
}

/// Visits the terms that add up to zero for each account, with their signs. Its totals and its carry count as positive,
/// and its objects and the totals of its subdirectories as negative.
fn each_term(state: &MetaState, mut visit: impl FnMut(Account, &Usage, i128)) {
    let tables = &state.tables;
    each(state, b"i", |key, value| {
        if let Some(charge) = tables.accounts().charge(inode_of(key), &decode(key, value)) {
            let accounts = charge.owners.into_iter().chain([Account::Directory(charge.directory)]);
            for account in accounts {
                visit(account, &charge.usage, -1);
            }
        }
    });
    each(state, CARRIES, |key, value| visit(account_in(key), &decode(key, value), 1));
    each(state, TOTALS, |key, value| {
        let account = account_in(key);
        let usage = decode(key, value);
        visit(account, &usage, 1);
        if let Account::Directory(directory) = account
            && let Some(parent) = tables.accounts().ancestors(directory).nth(1)
        {
            visit(Account::Directory(parent), &usage, -1);
        }
    });
}

fn check_back_references(findings: &mut Findings<'_>) {
    let state = findings.state;
    each(state, b"i", |key, value| {
        let inode = inode_of(key);
        let row = decode::<InodeRow>(key, value);
        // An object that records no parent needs one back-reference for each of its names.
        if row.parent.raw() == 0 {
            let found = state.tables.rows.collect(&rows::links(inode), &[], usize::MAX, |_, _| ()).len();
            findings.require(found == row.nlink as usize, || {
                format!("{inode} has {} links, but {found} back-references", row.nlink)
            });
        }
    });
}

fn check_quotas(findings: &mut Findings<'_>) {
    let state = findings.state;
    for account in state.accounts().quotas_after(None) {
        let exists =
            if let Account::Directory(directory) = account { findings.exists(directory) } else { true };
        findings.require(exists, || format!("{account} has a quota, but does not exist"));
    }
    each(state, CREDITS, |key, _| {
        let session = session_in_credit(key);
        findings.require(state.session_table().session_exists(session), || {
            format!("{session} has ended, but has credit")
        });
    });
}
