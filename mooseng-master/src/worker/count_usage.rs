//! Completes the directories' totals: after an upgrade, and after changes in very deep trees.

use mooseng_meta::ClusterCommand;

use super::{Round, Worker};

/// The counting worker. Its position is stored in the state.
#[derive(Debug)]
pub(super) struct CountUsage;

impl Worker for CountUsage {
    fn name(&self) -> &'static str {
        "count-usage"
    }

    fn work(&mut self, round: &mut Round<'_>) {
        if round.state().accounts().has_usage_work() {
            round.propose(ClusterCommand::AdvanceUsage);
        }
    }
}
