//! Commands on join tokens.

use mooseng_types::FsError;

use super::tag;
use crate::codec::{CodecError, Reader, Writer};
use crate::join_token::{JoinToken, TokenUse};
use crate::op::join_token;
use crate::reply::Reply;
use crate::tables::Tables;

/// A change to the join tokens. Repeating one changes nothing.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TokenCommand {
    /// Adds a token, and drops old expired ones.
    Create(JoinToken),
    /// Records a machine's use of a token.
    Redeem {
        /// The token.
        id: u64,
        /// The machine. Its master number is the lowest that it may get.
        by: TokenUse,
    },
    /// Makes a token unusable.
    Revoke {
        /// The token.
        id: u64,
    },
}

impl TokenCommand {
    pub(super) fn run(&self, tables: &mut Tables) -> Result<Reply, FsError> {
        match self {
            Self::Create(token) => join_token::create(tables, token),
            Self::Redeem { id, by } => join_token::redeem(tables, *id, by),
            Self::Revoke { id } => join_token::revoke(tables, *id),
        }
    }

    pub(super) fn encode(&self, w: &mut Writer) {
        match self {
            Self::Create(token) => {
                w.u8(tag::CREATE_JOIN_TOKEN);
                w.join_token(token);
            }
            Self::Redeem { id, by } => {
                w.u8(tag::REDEEM_JOIN_TOKEN);
                w.var(*id);
                w.token_use(by);
            }
            Self::Revoke { id } => {
                w.u8(tag::REVOKE_JOIN_TOKEN);
                w.var(*id);
            }
        }
    }

    /// Decodes the command with one of this family's tags.
    pub(super) fn decode(tag: u8, r: &mut Reader<'_>) -> Result<Self, CodecError> {
        match tag {
            tag::CREATE_JOIN_TOKEN => Ok(Self::Create(r.join_token()?)),
            tag::REDEEM_JOIN_TOKEN => Ok(Self::Redeem { id: r.var()?, by: r.token_use()? }),
            tag::REVOKE_JOIN_TOKEN => Ok(Self::Revoke { id: r.var()? }),
            _ => Err(CodecError::Value("command")),
        }
    }
}
