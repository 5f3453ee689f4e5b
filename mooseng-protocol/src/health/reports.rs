//! The report that the leader of each cell sends to the root cell.

use prost::Message as _;

use crate::pb;

/// An older report counts as none. Leaders send two a second.
const REPORT_AGE_MAX_MS: u64 = 3000;

/// Returns a cell's report if it is recent, which shows that the cell has a leader.
#[must_use]
pub fn leading_report(cell: &pb::CellInfo) -> Option<&pb::CellReport> {
    if cell.report_age_ms? <= REPORT_AGE_MAX_MS { cell.report.as_ref() } else { None }
}

/// Returns the chunk totals in a cell's report if it is recent.
#[must_use]
pub fn reported_chunks(cell: &pb::CellInfo) -> Option<pb::ChunkHealthReply> {
    pb::ChunkHealthReply::decode(leading_report(cell)?.chunk_health.clone()?).ok()
}
