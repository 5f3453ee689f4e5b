//! Ends expired chunkserver maintenance periods.

use mooseng_meta::{ClusterCommand, ServerMode};
use mooseng_types::CellId;

use super::{Round, Worker};

/// The maintenance worker. Server modes in the root cell apply to all cells.
#[derive(Debug)]
pub(super) struct EndMaintenance;

impl Worker for EndMaintenance {
    fn name(&self) -> &'static str {
        "end-maintenance"
    }

    fn work(&mut self, round: &mut Round<'_>) {
        if round.group.cell() != CellId::ROOT {
            return;
        }
        let is_over =
            |mode: ServerMode| matches!(mode, ServerMode::Maintenance { until } if until <= round.wall);
        let over: Vec<_> = round
            .registry
            .iter()
            .filter(|(_, known)| is_over(known.mode))
            .map(|(server, _)| server)
            .collect();
        for server in over {
            tracing::info!(%server, "a server's maintenance period has expired");
            round.propose(ClusterCommand::SetServerMode { server, mode: ServerMode::Normal });
        }
    }
}
