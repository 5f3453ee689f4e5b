//! Refuses to give up a cell of a junction unless another is known to have all data (docs/design/mirrors.md).

use std::time::Duration;

use mooseng_protocol::health::Completeness;
use mooseng_protocol::status::CallError;
use mooseng_types::CellId;

use crate::group::CellReports;

/// Succeeds if one of `keepers` can be read in full. `risk` says what could be lost, and `forced` what `--force` does.
pub(super) fn require_complete(
    reports: &CellReports,
    now: Duration,
    keepers: impl IntoIterator<Item = CellId>,
    (risk, forced): (&str, &str),
) -> Result<(), CallError> {
    let states = keepers.into_iter().map(|cell| (cell.raw(), reports.completeness(cell, now)));
    // The best keeper decides: one that is complete, else one that is still counting, else one that lacks data.
    match states.max_by_key(|(_, state)| (state.is_complete(), !state.is_lacking())) {
        Some((_, Completeness::Complete)) => Ok(()),
        Some((cell, state)) if state.is_lacking() => Err(CallError::Rejected {
            message: format!(
                "{risk}: in cell {cell}, {state}. Bring back absent servers or disks, and wait until `mooseng health` shows the repair. If those are destroyed, delete the files that no region can read (`mooseng chunk list --missing`), or {forced} with --force"
            ),
        }),
        // Callers retry after `Unavailable`, so that a script survives an election or a chunkserver's restart.
        Some((cell, _)) => Err(CallError::Unavailable {
            message: format!("{risk}: cell {cell} is still counting its copies; try again shortly"),
        }),
        None => Err(CallError::Rejected {
            message: format!(
                "{risk}: no other cell with all files answers. Start one, or {forced} with --force"
            ),
        }),
    }
}

#[cfg(test)]
mod tests {
    use mooseng_protocol::pb;
    use prost::Message as _;

    use super::*;
    use crate::group::REPORT_STALE_AFTER;

    const SOURCE: CellId = CellId::from_raw(9);

    /// Cell 1 is complete, cell 2 has lost a chunk, and cell 3 is counting. All have installed snapshot 5.
    fn reports() -> CellReports {
        let mut reports = CellReports::default();
        for (cell, complete, chunks) in [(1, true, 0), (2, true, 1), (3, false, 0)] {
            let conditions =
                vec![pb::ConditionCount { condition: pb::ChunkCondition::Missing.into(), chunks }];
            let totals = pb::ChunkHealthReply { complete, conditions, ..Default::default() };
            let wire = pb::CellReport {
                cell,
                chunk_health: Some(totals.encode_to_vec().into()),
                sources: vec![pb::SourceStatus {
                    source: SOURCE.raw().into(),
                    snapshot: 5,
                    ..Default::default()
                }],
                ..Default::default()
            };
            reports.record(crate::service::cell_report_wire::from_wire(wire).unwrap(), Duration::ZERO);
        }
        reports
    }

    #[test]
    fn only_a_complete_keeper_permits_a_removal() {
        let check = |cells: &[u16]| {
            let keepers = cells.iter().copied().map(CellId::from_raw);
            require_complete(&reports(), Duration::ZERO, keepers, ("", ""))
                .map_err(|error| error.is_retryable())
        };
        assert_eq!(check(&[2, 1, 3]), Ok(()));
        assert_eq!([check(&[2]), check(&[])], [Err(false); 2]);
        assert_eq!([check(&[3, 2]), check(&[4])], [Err(true); 2]);
    }

    #[test]
    fn report_from_before_the_last_round_proves_nothing() {
        let can_read =
            |cell, snapshot, now| reports().can_read(CellId::from_raw(cell), (SOURCE, snapshot), now);
        assert_eq!([1, 2, 3].map(|cell| can_read(cell, 5, Duration::ZERO)), [true, false, false]);
        assert!(!can_read(1, 6, Duration::ZERO) && !can_read(1, 5, REPORT_STALE_AFTER));
    }
}
