//! Checks that the store's rows are in formats that this release decodes.

use mooseng_types::{StorageClass, Topology};

use crate::chunk::ChunkRow;
use crate::chunk_reservation::{ChunkReservation, SessionReservations};
use crate::codec::CodecError;
use crate::codec::v1::row::chunk::DeadChunk;
use crate::codec::v1::row::event::{StoredEvent, StoredState};
use crate::codec::v1::row::{Indexed, Number, Reserved, RowValue};
use crate::inode::{Dentry, InodeRow};
use crate::join_token::JoinToken;
use crate::key;
use crate::reply::Reply;
use crate::server::ServerRow;
use crate::session::SessionRecord;
use crate::settings::NamedValues;
use crate::state::{FormatError, MetaState};
use crate::trash_row::TrashRow;

/// Rows decoded per table. Reading all rows would add minutes to the start of a large master.
const SAMPLE_ROWS: usize = 1024;

type Decoder = fn(&[u8]) -> Result<(), CodecError>;

fn decodes<T: RowValue>(value: &[u8]) -> Result<(), CodecError> {
    T::decode(value).map(drop)
}

const TABLES: &[(&[u8], Decoder)] = &[
    (b"i", decodes::<InodeRow>),
    (b"d", decodes::<Dentry>),
    (b"f", decodes::<Number>),
    (b"c", decodes::<ChunkRow>),
    (b"g", decodes::<DeadChunk>),
    (b"s", decodes::<SessionRecord>),
    (b"r", |value| Reply::decode(value).map(drop)),
    (b"v", decodes::<ServerRow>),
    (b"y", decodes::<StorageClass>),
    (b"w", decodes::<TrashRow>),
    (key::EVENTS, decodes::<StoredEvent>),
    (key::EVENT_SUBJECTS, decodes::<StoredState>),
    (key::RESERVATIONS, decodes::<Reserved>),
    (key::CHUNK_RESERVATIONS, decodes::<ChunkReservation>),
    (key::SESSION_RESERVATIONS, decodes::<SessionReservations>),
    (key::JOIN_TOKENS, decodes::<JoinToken>),
    (key::S3_KEYS, decodes::<Vec<crate::s3_key::S3Key>>),
    (key::RATE_LIMITS, decodes::<crate::rate_limit::RateLimits>),
    (&key::INDEXED, decodes::<Indexed>),
    (&key::VALUES, decodes::<NamedValues>),
    (&key::TOPOLOGY, decodes::<Topology>),
];

impl MetaState {
    /// Decodes a row if it belongs to one of the main tables.
    #[doc(hidden)]
    pub fn verify_row(key: &[u8], value: &[u8]) -> Result<(), FormatError> {
        let Some((_, decode)) = TABLES.iter().find(|(prefix, _)| key.starts_with(prefix)) else {
            return Ok(());
        };
        decode(value).map_err(|source| FormatError::Damaged { key: key.escape_ascii().to_string(), source })
    }

    /// Decodes the first rows of each table, so that a store in an unknown format is refused before it is used.
    pub fn probe_formats(&self) -> Result<(), FormatError> {
        for (prefix, _) in TABLES {
            let results = self.tables.rows.collect(prefix, &[], SAMPLE_ROWS, Self::verify_row);
            results.into_iter().collect::<Result<(), _>>()?;
        }
        Ok(())
    }
}
