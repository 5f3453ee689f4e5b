//! The requests about quotas and credit.

use std::sync::Arc;

use bytes::Bytes;
use mooseng_protocol::{pb, quota, schema};
use mooseng_types::InodeId;
use mooseng_types::quota::{Account, Amount, ByteCount};
use prost::Message as _;

use super::MasterClient;
use crate::Result;

/// The quota of a directory.
pub(crate) struct DirectoryQuota {
    pub(crate) account: Account,
    pub(crate) used: Amount,
    /// The limit in force.
    pub(crate) limit: Amount,
}

/// The requests about quotas and credit.
#[derive(Clone, Copy)]
pub(crate) struct QuotaRequests<'a> {
    masters: &'a MasterClient,
}

impl MasterClient {
    pub(crate) fn quotas(&self) -> QuotaRequests<'_> {
        QuotaRequests { masters: self }
    }

    /// Returns the handler of pushed notices.
    pub(crate) fn quota_listener(&self) -> impl Fn(Bytes) + use<> {
        let credits = Arc::clone(&self.credits);
        let clock = Arc::clone(&self.clock);
        move |body| {
            if let Ok(notice) = pb::QuotaNotice::decode(body) {
                credits.lock().apply_notice(notice.parse(), clock.unsuspended());
            }
        }
    }
}

impl QuotaRequests<'_> {
    /// Returns the directory quotas that limit a file, or the entries of a directory.
    pub(crate) fn directory_quotas(&self, inode: InodeId) -> Result<Vec<DirectoryQuota>> {
        let reply = self
            .masters
            .query("get quotas", |_| pb::GetQuotasRequest { inode: inode.raw(), owners: false })?;
        let convert = |status: &pb::QuotaStatus| {
            Ok(DirectoryQuota {
                account: quota::account(status.account)?,
                used: quota::amount(status.used),
                limit: quota::amount(status.limit),
            })
        };
        reply.quotas.iter().map(convert).collect()
    }

    /// Asks for *credit*, a part of a quota that this session may spend without further requests. Returns the granted
    /// amount: zero while other sessions hold all that is left, and `None` if the account has no quota. For a need of
    /// zero, it also returns which bytes the quota counts.
    pub(crate) fn take_credit(
        &self,
        account: Account,
        inode: InodeId,
        need: Amount,
    ) -> Result<(Option<Amount>, Option<ByteCount>)> {
        let reply = self.masters.mutate("take credit", |meta| schema::TakeCreditRequest {
            meta: Some(meta),
            account: Some(account.into()),
            inode: inode.raw(),
            need: Some(need.into()),
        })?;
        let counts = (need == Amount::ZERO).then_some(ByteCount::of(reply.counts_allocated));
        let granted = if reply.is_unlimited { None } else { Some(quota::amount(reply.granted)) };
        Ok((granted, counts))
    }

    pub(crate) fn return_credit(&self, account: Account) -> Result<()> {
        let account = Some(account.into());
        self.masters
            .mutate("return credit", |meta| pb::ReturnCreditRequest { meta: Some(meta), account })
            .map(drop)
    }
}
