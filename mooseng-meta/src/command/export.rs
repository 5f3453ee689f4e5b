//! Commands on exports, on the S3 keys for them, and on rate limits.

use mooseng_types::{Export, ExportId, FsError};

use super::tag;
use crate::codec::{CodecError, Reader, Writer};
use crate::op::{export_table, rate_limit, s3_key};
use crate::rate_limit::RateChange;
use crate::reply::Reply;
use crate::s3_key::S3Key;
use crate::tables::Tables;

/// A change to the exports.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ExportCommand {
    /// Creates an export if its id is [`ExportId::NEW`]. Otherwise replaces the options of the export with this id and
    /// generation.
    Put(Box<Export>),
    /// Removes an export.
    Remove(ExportId),
    /// Adds or revokes an S3 key.
    SetS3Key {
        /// The key.
        key: S3Key,
        /// Whether it is added.
        is_valid: bool,
    },
    /// Sets or removes the rate limit of an export, or of other clients.
    SetRateLimit(Box<RateChange>),
}

impl ExportCommand {
    pub(super) fn run(&self, tables: &mut Tables) -> Result<Reply, FsError> {
        match self {
            Self::Put(export) => export_table::put(tables, export),
            Self::Remove(id) => export_table::remove(tables, *id),
            Self::SetS3Key { key, is_valid } => s3_key::set(tables, key, *is_valid),
            Self::SetRateLimit(change) => rate_limit::set(tables, change),
        }
    }

    pub(super) fn encode(&self, w: &mut Writer) {
        match self {
            Self::Put(export) => {
                w.u8(tag::PUT_EXPORT);
                w.export(export);
            }
            Self::SetS3Key { key, is_valid } => {
                w.u8(tag::SET_S3_KEY);
                w.s3_key(key);
                w.u8((*is_valid).into());
            }
            Self::SetRateLimit(change) => {
                w.u8(tag::SET_RATE_LIMIT);
                w.rate_change(change);
            }
            Self::Remove(id) => {
                w.u8(tag::REMOVE_EXPORT);
                w.var(id.raw().into());
            }
        }
    }

    /// Decodes the command with one of this family's tags.
    pub(super) fn decode(tag: u8, r: &mut Reader<'_>) -> Result<Self, CodecError> {
        match tag {
            tag::PUT_EXPORT => Ok(Self::Put(Box::new(r.export()?))),
            tag::REMOVE_EXPORT => Ok(Self::Remove(ExportId::from_raw(r.narrow()?))),
            tag::SET_S3_KEY => Ok(Self::SetS3Key { key: r.s3_key()?, is_valid: r.bool()? }),
            tag::SET_RATE_LIMIT => Ok(Self::SetRateLimit(Box::new(r.rate_change()?))),
            _ => Err(CodecError::Value("command")),
        }
    }
}
