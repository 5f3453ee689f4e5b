//! The progress of repair in `mooseng status`.

use std::time::Duration;

use mooseng_protocol::{health, pb, schema};
use prost::Message as _;

use crate::output;

/// Returns the longest of the cells' estimates, since their leaders repair side by side.
pub(super) fn seconds_left(root: &schema::ChunkHealthReply, map: &pb::CellMap) -> Option<u64> {
    let mut longest = root.repair_left_s;
    for cell in map.cells.iter().filter(|cell| cell.cell != 0) {
        let Some(encoded) = health::leading_report(cell).and_then(|report| report.chunk_health.clone())
        else {
            continue;
        };
        if let Ok(totals) = schema::ChunkHealthReply::decode(encoded) {
            longest = longest.max(totals.repair_left_s);
        }
    }
    longest
}

/// Describes the work on `todo` chunks.
pub(super) fn describe(todo: u64, seconds_left: Option<u64>) -> String {
    let work = format!("{todo} chunks to copy, move or trim");
    match seconds_left {
        Some(seconds) => {
            let left = output::duration(Duration::from_secs(seconds.max(1)));
            format!("{work}; full redundancy in about {left}")
        }
        None => work,
    }
}
