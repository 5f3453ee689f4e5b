//! Reads a row while a store is opened, when a damaged row is an error and does not stop the process.

use mooseng_types::CellId;
use mooseng_types::format_version::SUPPORTED;

use crate::codec::v1::row::RowValue;
use crate::codec::{CodecError, v1};
use crate::overlay::Overlay;

/// Why a store cannot be opened.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FormatError {
    /// The store has rows but no format row.
    #[error("the store does not contain MooseNG metadata")]
    Foreign,
    /// A later release wrote the store.
    #[error("the store has format {found}, this release supports {}", v1::FORMAT)]
    Unknown {
        /// The store's format.
        found: u64,
    },
    /// The store has a later format version.
    #[error("the store has format version {found}, this release supports {SUPPORTED}: upgrade it")]
    Level {
        /// The store's format version.
        found: u64,
    },
    /// The store belongs to another cell.
    #[error("the store belongs to {found}, not to {wanted}")]
    Cell {
        /// The store's cell.
        found: CellId,
        /// The expected cell.
        wanted: CellId,
    },
    /// A required row is missing.
    #[error("the store has no row {0}")]
    Missing(String),
    /// A row cannot be read.
    #[error("cannot decode row {key} of the store")]
    Damaged {
        /// The row.
        key: String,
        /// The decoding error.
        source: CodecError,
    },
}

pub(super) fn stored<T: RowValue>(rows: &Overlay, key: &[u8]) -> Result<Option<T>, FormatError> {
    rows.read(key, T::decode)
        .transpose()
        .map_err(|source| FormatError::Damaged { key: key.escape_ascii().to_string(), source })
}

pub(super) fn needed<T: RowValue>(rows: &Overlay, key: &[u8]) -> Result<T, FormatError> {
    stored(rows, key)?.ok_or_else(|| FormatError::Missing(key.escape_ascii().to_string()))
}
