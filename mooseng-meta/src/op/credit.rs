//! Grants credit under quotas, and debits what sessions add.
//!
//! *Credit* is a share of a quota's room that is promised to one session, which spends it without asking. What a
//! session's write-back adds beyond its credit and the limit is its *overdraft*.

use mooseng_types::quota::{Account, Amount, ByteCount};
use mooseng_types::{FsError, SessionId, TimeNs};

use crate::key::usage as key;
use crate::quota::{Credit, CreditRequest, Shortage};
use crate::reply::Reply;
use crate::tables::{Accounts, Tables};
use crate::usage::Usage;

/// The most credit that a session gets beyond its need.
const SURPLUS_MAX: Amount = Amount { inodes: 4096, bytes: 256 << 20 };
/// The overdraft at which write-back is refused. A mount buffers far less before it learns of a quota.
const OVERDRAFT_MAX: Amount = Amount { inodes: 1 << 16, bytes: 4 << 30 };
/// The most carries that are taken into account. A *carry* is usage that has yet to be added to the totals of the
/// directories above. Each comes from a tree that is being written more than 64 levels deep.
const CARRIES_MAX: usize = 256;

impl Accounts<'_> {
    /// Returns the sessions that have credit. Lapsed ones are left out, so that their credit blocks no other session.
    #[doc(hidden)]
    pub fn credit_holders(self, account: Account) -> impl Iterator<Item = (SessionId, Amount)> {
        self.tables
            .quotas
            .holders(account)
            .filter(|(session, left)| *left != Amount::ZERO && !self.tables.lapsed.contains_key(session))
    }

    /// Returns what an account's limits leave, and the part of that which is not promised.
    pub(crate) fn room(self, account: Account, now: TimeNs) -> (Amount, Amount) {
        let Some(status) = self.quota(account, now) else {
            return (Amount::UNLIMITED, Amount::UNLIMITED);
        };
        // Any carry may be on its way to this directory, so all count as promised. Other accounts read none.
        let carries = self.carries(if matches!(account, Account::Directory(_)) { CARRIES_MAX } else { 0 });
        let promised = self
            .credit_holders(account)
            .map(|(_, left)| left)
            .chain(carries.iter().map(|(_, carry)| carry.amount(status.quota.counts)));
        let room = status.limit - status.used;
        (room, promised.fold(room, |free, promised| free - promised))
    }

    /// Returns the credit that a request would get.
    #[doc(hidden)]
    pub fn assess_credit(self, request: &CreditRequest, now: TimeNs) -> Result<Amount, Shortage> {
        let CreditRequest { session, account, inode, need, unlinked_bytes } = *request;
        // A file without a name is in no total, but must not outgrow the quota.
        let own = self.tables.inode(inode).filter(|row| row.nlink == 0);
        let own_bytes = own.map_or(0, |row| Usage::of(&row).amount(self.tables.quotas.counts(account)).bytes);
        let nameless = Amount::of_bytes(own_bytes.saturating_add(unlinked_bytes));
        let (room, free) = self.room(account, now);
        if !need.fits(free - nameless) {
            return Err(if need.fits(room - nameless) { Shortage::Held } else { Shortage::Exceeded });
        }
        // The spare room is divided into more shares than there are holders. So a share shrinks near the limit, and
        // enough is left for further sessions.
        let share_count = 8 + 4 * self.credit_holders(account).count() as u64;
        let share = (free - nameless - need).zip(SURPLUS_MAX, |spare, most| most.min(spare / share_count));
        let held = self.tables.quotas.credit(account, session).left;
        // A resource that has run out gets a whole share. The other is only topped up to one.
        let surplus =
            |need: u64, share: u64, held: u64| if need > 0 { share } else { share.saturating_sub(held) };
        let inodes = surplus(need.inodes, share.inodes, held.inodes);
        let bytes = surplus(need.bytes, share.bytes, held.bytes);
        Ok(need + Amount { inodes, bytes })
    }

    /// Checks that the requesting session may add to these accounts. Each must cover the need from the session's credit
    /// and its unpromised room. Write-back also passes while the session's overdraft is within its limit.
    pub(crate) fn check_growth(
        self,
        accounts: &[Account],
        need: impl Fn(ByteCount) -> Amount,
        is_write_back: bool,
    ) -> Result<(), FsError> {
        let is_allowed = |account: &Account| {
            let need = need(self.tables.quotas.counts(*account));
            let credit = self
                .tables
                .context
                .session
                .map(|session| self.tables.quotas.credit(*account, session))
                .unwrap_or_default();
            let may_overdraw = is_write_back && credit.overdraft.fits(OVERDRAFT_MAX);
            if may_overdraw || need.fits(credit.left) {
                return true;
            }
            let (_, unpromised) = self.room(*account, self.steady_now());
            need.fits(credit.left + unpromised)
        };
        if accounts.iter().all(is_allowed) { Ok(()) } else { Err(FsError::QuotaExceeded) }
    }
}

fn put(tables: &mut Tables, account: Account, session: SessionId, credit: Credit) {
    if tables.quotas.credit(account, session) != credit {
        let key = key::credit(account, session);
        if credit == Credit::default() {
            tables.rows.delete(&key)
        } else {
            tables.rows.put(&key, credit.encode())
        }
        tables.quotas.set_credit(account, session, credit);
    }
}

/// Grants credit; none if another request has taken it since the leader's check.
pub(crate) fn grant(tables: &mut Tables, request: &CreditRequest) -> Result<Reply, FsError> {
    tables.need_session(request.session)?;
    let last_grant =
        tables.accounts().assess_credit(request, tables.accounts().steady_now()).unwrap_or_default();
    let old = tables.quotas.credit(request.account, request.session);
    put(tables, request.account, request.session, Credit { left: old.left + last_grant, last_grant, ..old });
    Ok(Reply::Done)
}

/// Takes a session's credit back. Its overdraft stays, but only up to the amount by which the limit is exceeded.
pub(crate) fn take_back(tables: &mut Tables, session: SessionId, account: Account) -> Reply {
    let overdraft = tables.quotas.credit(account, session).overdraft.zip(excess(tables, account), u64::min);
    put(tables, account, session, Credit { overdraft, ..Credit::default() });
    Reply::Done
}

pub(super) fn end_session(tables: &mut Tables, session: SessionId) {
    for account in tables.quotas.accounts_of(session).collect::<Vec<_>>() {
        put(tables, account, session, Credit::default());
    }
}

/// Returns the amount by which an account exceeds its limit.
fn excess(tables: &Tables, account: Account) -> Amount {
    tables
        .accounts()
        .quota(account, tables.accounts().steady_now())
        .map_or(Amount::ZERO, |status| status.used - status.limit)
}

/// Debits the growth that the totals have just received to the requesting session.
pub(super) fn debit(tables: &mut Tables, account: Account, growth: Amount) {
    let Some(session) = tables.context.session.filter(|session| tables.windows.contains_key(session)) else {
        return;
    };
    let mut credit = tables.quotas.credit(account, session);
    if !growth.fits(credit.left) {
        // One small write can make a sparse file arbitrarily long, so a single debit adds only a limited overdraft.
        let uncovered = (growth - credit.left).zip(SURPLUS_MAX, u64::min);
        credit.overdraft = (credit.overdraft + uncovered).zip(excess(tables, account), u64::min);
    }
    credit.left = credit.left - growth;
    put(tables, account, session, credit);
}
