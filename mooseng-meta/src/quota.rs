//! Quotas, and the credit that sessions hold under them (docs/design/usage.md).
//!
//! An *account* is a directory, a user or a group. *Credit* is a share of the room under its quota, which a session may
//! use without asking the masters.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use mooseng_types::quota::{Account, Amount, ByteCount};
use mooseng_types::{InodeId, SessionId, TimeNs};

/// The most quotas in a cell. The masters keep them in memory.
pub const QUOTAS_MAX: usize = 100_000;

/// The limits of an account.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Quota {
    /// May be exceeded for the grace period.
    pub soft: Amount,
    /// Is never exceeded.
    pub hard: Amount,
    /// The grace period.
    pub grace_s: u32,
    /// Where the directory was when the quota was set, from the cell's root.
    pub path: Bytes,
    /// What its limits on bytes apply to.
    pub counts: ByteCount,
}

/// The state of a quota that is nearly used up, or exceeded.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Alarm {
    /// The steady times at which the inodes and the bytes exceeded their soft limits.
    pub(crate) over_since: [Option<TimeNs>; 2],
}

/// What a session may add to an account without asking.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Credit {
    pub(crate) left: Amount,
    /// The result of its latest request, for the reply.
    pub(crate) last_grant: Amount,
    /// What it has added beyond both its credit and the limit.
    pub(crate) overdraft: Amount,
}

/// A session's request for credit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CreditRequest {
    /// The session.
    pub session: SessionId,
    /// The account.
    pub account: Account,
    /// The file that grows, or the directory of a new object.
    pub inode: InodeId,
    /// The least that helps.
    pub need: Amount,
    /// The bytes of the account's other files that are open and have no name. Only the leader knows which are open.
    pub unlinked_bytes: u64,
}

/// Why a request for credit cannot be granted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Shortage {
    /// It may fit once sessions have returned their credit.
    Held,
    /// It exceeds the limit.
    Exceeded,
}

/// A quota with its usage.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct QuotaStatus<'a> {
    /// The limits.
    pub quota: &'a Quota,
    /// The usage.
    pub used: Amount,
    /// The limits in force: the soft ones after their grace period.
    pub limit: Amount,
    /// The seconds until an exceeded soft limit is in force.
    pub grace_left_s: Option<u64>,
    /// Whether nine tenths of a limit are used.
    pub is_near: bool,
}

/// Mirrors tables `Q` and `Us`, and row `Un`.
#[derive(Debug, Default)]
pub(crate) struct Quotas {
    pub(crate) generation: u64,
    pub(crate) limits: BTreeMap<Account, Quota>,
    credits: BTreeMap<(Account, SessionId), Credit>,
    by_session: BTreeSet<(SessionId, Account)>,
}

impl Quotas {
    /// Whether any directory has a quota. Directories sort before the other accounts.
    pub(crate) fn has_directories(&self) -> bool {
        matches!(self.limits.first_key_value(), Some((Account::Directory(_), _)))
    }

    /// Returns which bytes an account's quota counts.
    pub(crate) fn counts(&self, account: Account) -> ByteCount {
        self.limits.get(&account).map(|quota| quota.counts).unwrap_or_default()
    }

    pub(crate) fn credit(&self, account: Account, session: SessionId) -> Credit {
        self.credits.get(&(account, session)).copied().unwrap_or_default()
    }

    pub(crate) fn set_credit(&mut self, account: Account, session: SessionId, credit: Credit) {
        if credit == Credit::default() {
            self.credits.remove(&(account, session));
            self.by_session.remove(&(session, account));
        } else {
            self.credits.insert((account, session), credit);
            self.by_session.insert((session, account));
        }
    }

    pub(crate) fn holders(&self, account: Account) -> impl Iterator<Item = (SessionId, Amount)> {
        let [first, last] = [0, u64::MAX].map(|raw| (account, SessionId::from_raw(raw)));
        self.credits.range(first..=last).map(|((_, session), credit)| (*session, credit.left))
    }

    pub(crate) fn accounts_of(&self, session: SessionId) -> impl Iterator<Item = Account> {
        let range = (session, Account::Directory(InodeId::from_raw(0)))..=(session, Account::Group(u32::MAX));
        self.by_session.range(range).map(|(_, account)| *account)
    }
}
