//! Copies the cluster-wide rows from this master's copy of the root cell into the log of another cell.

use std::time::Duration;

use mooseng_meta::{ClusterCommand, InheritCommand, RootPosition};
use mooseng_types::FormatVersion;

use super::bootstrap::all_masters_vote;
use super::{Round, Worker};
use crate::group::Group;

/// The interval between comparisons while the root cell's rows are unchanged. They find the rows that were retained for
/// the cell's own use and are no longer needed.
const COMPARE_EVERY: Duration = Duration::from_secs(5);

/// This master's copy of the root cell, as the workers of other cells see it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LocalRoot<'a> {
    pub(crate) group: &'a Group,
    /// An index since which no inherited row has changed.
    pub(crate) unchanged_since: u64,
}

impl LocalRoot<'_> {
    fn position(self) -> RootPosition {
        RootPosition { epoch: self.group.members().epoch, index: self.group.state().applied_index() }
    }
}

/// The inheritance worker. It records in the ledger up to which position the cell is current.
#[derive(Debug, Default)]
pub(super) struct Inherit {
    /// The last comparison that found no difference: [`LocalRoot::unchanged_since`], and its time.
    compared: Option<(u64, Duration)>,
}

impl Worker for Inherit {
    fn name(&self) -> &'static str {
        "inherit"
    }

    fn needs_state(&self) -> bool {
        false
    }

    fn begin(&mut self) {
        *self = Self::default();
    }

    fn work(&mut self, round: &mut Round<'_>) {
        let Some(root) = round.root else { return };
        let own = round.group.state();
        let theirs = root.group.state();
        let from = root.position();
        // A cell that has no settings yet inherits its first rows only once all its masters vote.
        let is_started = own.settings().is_some() || all_masters_vote(round.group);
        // An earlier leader may have had a newer copy of the root cell. Copying from this one would then undo changes.
        let is_behind = own.cells().inherited().is_some_and(|inherited| inherited > from);
        if theirs.cell_map().cell(own.cell()).is_none() || !is_started || is_behind {
            return;
        }
        let is_recent =
            |(since, compared_at)| since == root.unchanged_since && round.now < compared_at + COMPARE_EVERY;
        if !self.compared.is_some_and(is_recent) {
            // Rows are copied as they are encoded, so the format version comes first.
            if own.format_version() < theirs.format_version() {
                return round.propose(ClusterCommand::RaiseLevel { level: theirs.format_version() });
            }
            let rows = own.cells().rows_to_inherit(theirs);
            if !rows.is_empty() && own.format_version() >= FormatVersion::CELLS {
                self.compared = None;
                return round.propose(InheritCommand::Rows { from, rows });
            }
            self.compared = Some((root.unchanged_since, round.now));
            let servers = own.servers().into_iter().map(|row| row.server);
            round.ledger.forgotten = servers.filter(|server| round.registry.get(*server).is_none()).collect();
        }
        round.ledger.inherited = from;
    }
}
