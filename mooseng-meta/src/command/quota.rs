//! Commands on quotas and credit.

use mooseng_types::quota::{Account, ByteCount};
use mooseng_types::{FormatVersion, FsError, SessionId};

use super::tag;
use crate::codec::v1::row::RowValue as _;
use crate::codec::{CodecError, Reader, Writer};
use crate::op::view::View;
use crate::op::{credit, quota};
use crate::quota::{CreditRequest, Quota};
use crate::reply::Reply;
use crate::tables::Tables;

/// A change of a quota, or of the credit under it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum QuotaCommand {
    /// Sets or removes a quota.
    Set(Account, Option<Quota>),
    /// Grants credit.
    Grant(CreditRequest),
    /// Takes back the credit of a session, which has written back all that it spent.
    Return(SessionId, Account),
}

impl QuotaCommand {
    pub(super) fn format_version(&self) -> FormatVersion {
        match self {
            Self::Set(_, Some(quota)) if quota.counts != ByteCount::Length => FormatVersion::INTEGRITY,
            Self::Grant(request) if request.unlinked_bytes > 0 => FormatVersion::INTEGRITY,
            Self::Set(..) | Self::Grant(_) | Self::Return(..) => FormatVersion::RESILIENCE,
        }
    }

    pub(super) fn run(&self, tables: &mut Tables) -> Result<Reply, FsError> {
        match self {
            Self::Set(account, new) => quota::set(tables, *account, new.as_ref()),
            Self::Grant(request) => credit::grant(tables, request),
            Self::Return(session, account) => Ok(credit::take_back(tables, *session, *account)),
        }
    }

    /// Checks the command for a confined session. It gets credit only for an account that it could charge: a directory
    /// quota around the inode, the inode's owner or group, or an id that the session may use.
    pub(super) fn admit(&self, view: &View<'_>) -> Result<(), FsError> {
        let is_permitted = match *self {
            Self::Set(..) => false,
            Self::Return(..) => true,
            Self::Grant(CreditRequest { account, inode, .. }) => {
                view.check_writable()?;
                let row = view.need(inode)?;
                let actor = view.confinement.actor();
                match account {
                    Account::Directory(_)
                        if !view.tables.accounts().quotas_around(inode).contains(&account) =>
                    {
                        return Err(FsError::Stale);
                    }
                    Account::Directory(_) => true,
                    Account::User(uid) => uid == row.uid || actor.is_none_or(|actor| actor.has_uid(uid)),
                    Account::Group(gid) => gid == row.gid || actor.is_none_or(|actor| actor.has_gid(gid)),
                }
            }
        };
        if is_permitted { Ok(()) } else { Err(FsError::NotPermitted) }
    }

    pub(super) fn encode(&self, w: &mut Writer) {
        match self {
            Self::Set(account, quota) => {
                w.u8(tag::SET_QUOTA);
                w.account(*account);
                w.option(quota.as_ref(), |w, quota| w.bytes(&quota.encode()));
            }
            Self::Grant(request) => {
                let unlinked = Some(request.unlinked_bytes).filter(|bytes| *bytes > 0);
                w.u8(unlinked.map_or(tag::GRANT_CREDIT, |_| tag::GRANT_CREDIT_BESIDE_UNLINKED));
                w.session(request.session);
                w.account(request.account);
                w.inode(request.inode);
                w.amount(request.need);
                if let Some(bytes) = unlinked {
                    w.var(bytes);
                }
            }
            Self::Return(session, account) => {
                w.u8(tag::RETURN_CREDIT);
                w.session(*session);
                w.account(*account);
            }
        }
    }

    /// Decodes the command with one of this family's tags.
    pub(super) fn decode(tag: u8, r: &mut Reader<'_>) -> Result<Self, CodecError> {
        Ok(match tag {
            tag::SET_QUOTA => Self::Set(r.account()?, r.option(|r| Quota::decode(r.slice()?))?),
            tag::GRANT_CREDIT | tag::GRANT_CREDIT_BESIDE_UNLINKED => Self::Grant(CreditRequest {
                session: r.session()?,
                account: r.account()?,
                inode: r.inode()?,
                need: r.amount()?,
                unlinked_bytes: if tag == tag::GRANT_CREDIT { 0 } else { unlinked_bytes(r)? },
            }),
            _ => Self::Return(r.session()?, r.account()?),
        })
    }
}

/// Reads the unlinked bytes of a request. Refuses 0, because a request without such bytes has only one encoding, which
/// omits the field.
fn unlinked_bytes(r: &mut Reader<'_>) -> Result<u64, CodecError> {
    Some(r.var()?).filter(|bytes| *bytes > 0).ok_or(CodecError::Value("unlinked bytes"))
}
