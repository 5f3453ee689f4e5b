//! Whether a cell has all the data of its files.

use std::fmt;

use prost::Message as _;

use super::reported_chunks;
use crate::pb;

/// Whether a cell can be read in full. A mirror, or a member of a shared directory, fetches another cell's changes in
/// *rounds*. Its recovery point, the time up to which it has those changes, holds only while it is complete.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Completeness {
    /// Every chunk has a readable copy, and the last rounds omitted no file.
    Complete,
    /// Some data is not there.
    Lacking {
        /// Chunks without a readable copy.
        chunks: u64,
        /// Files that rounds left out, or left at an older version.
        files: u64,
    },
    /// There is no recent report, or the leader is still counting the copies.
    Unknown,
}

impl Completeness {
    /// Judges a cell by its report.
    #[must_use]
    pub fn of(cell: &pb::CellInfo) -> Self {
        reported_chunks(cell).map_or(Self::Unknown, |totals| Self::of_chunks(&totals))
    }

    /// Judges a cell by the encoded totals in its report.
    #[must_use]
    pub fn of_encoded(totals: &[u8]) -> Self {
        pb::ChunkHealthReply::decode(totals).map_or(Self::Unknown, |totals| Self::of_chunks(&totals))
    }

    /// Judges a cell by its leader's totals.
    #[must_use]
    pub fn of_chunks(totals: &pb::ChunkHealthReply) -> Self {
        let missing =
            totals.conditions.iter().find(|count| count.condition == i32::from(pb::ChunkCondition::Missing));
        match (missing.map_or(0, |count| count.chunks), totals.omitted_files) {
            // That no chunk is missing is certain only once the leader has examined all chunks.
            (0, 0) if totals.complete || totals.is_counted => Self::Complete,
            (0, 0) => Self::Unknown,
            // A chunk may only seem to be missing while some copies are not counted yet.
            (_, 0) if totals.provisional => Self::Unknown,
            (chunks, files) => Self::Lacking { chunks, files },
        }
    }

    /// Whether all data is known to be there.
    #[must_use]
    pub fn is_complete(self) -> bool {
        self == Self::Complete
    }

    /// Whether some data is known not to be there.
    #[must_use]
    pub fn is_lacking(self) -> bool {
        matches!(self, Self::Lacking { .. })
    }

    /// Returns `ok`, `incomplete` or `checking`.
    #[must_use]
    pub fn state(self) -> &'static str {
        match self {
            Self::Complete => "ok",
            Self::Lacking { .. } => "incomplete",
            Self::Unknown => "checking",
        }
    }
}

impl fmt::Display for Completeness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Complete => f.write_str("all data is readable"),
            Self::Unknown => f.write_str("its leader has not yet confirmed that all data is readable"),
            Self::Lacking { chunks: 1, files: 0 } => f.write_str("1 chunk has no readable copy"),
            Self::Lacking { chunks, files: 0 } => write!(f, "{chunks} chunks have no readable copy"),
            Self::Lacking { chunks: 0, files: 1 } => f.write_str("1 file could not be fetched"),
            Self::Lacking { chunks: 0, files } => write!(f, "{files} files could not be fetched"),
            Self::Lacking { chunks, files } => {
                write!(
                    f,
                    "{}, and {}",
                    Self::Lacking { chunks, files: 0 },
                    Self::Lacking { chunks: 0, files }
                )
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_finished_count_shows_that_the_data_is_there() {
        let state = |is_counted, provisional, chunks, omitted_files| {
            let conditions =
                vec![pb::ConditionCount { condition: pb::ChunkCondition::Missing.into(), chunks }];
            let totals = pb::ChunkHealthReply {
                is_counted,
                provisional,
                conditions,
                omitted_files,
                ..Default::default()
            };
            Completeness::of_chunks(&totals).state()
        };
        assert_eq!([state(true, false, 0, 0), state(true, true, 0, 0)], ["ok"; 2]);
        assert_eq!([state(false, false, 0, 0), state(true, true, 5, 0)], ["checking"; 2]);
        assert_eq!([state(true, false, 5, 0), state(false, true, 0, 1)], ["incomplete"; 2]);
    }
}
