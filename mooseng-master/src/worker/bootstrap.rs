//! Bootstraps a new cluster once all initial masters are voters, at the highest format version that all of them
//! support. A cell of the cell map first inherits the cluster-wide rows from the root cell, and then creates its root
//! directory from its junction.

use std::time::Duration;

use mooseng_meta::members::NewMember;
use mooseng_meta::security::TlsMode;
use mooseng_meta::{Cell, ClusterCommand, InheritCommand, MetaState, RootPosition, SecurityCommand};
use mooseng_types::{CellId, ClusterId, FormatVersion};

use super::certificates::ensure_authority;
use super::{Round, Worker};
use crate::group::Group;

/// Proposes the first entry of a new cluster.
#[derive(Debug)]
pub(super) struct Bootstrap {
    pub(super) cluster: ClusterId,
    pub(super) copies: u8,
    /// When this master first surveyed the nodes.
    pub(super) first_survey: Option<Duration>,
}

impl Worker for Bootstrap {
    fn name(&self) -> &'static str {
        "bootstrap"
    }

    fn needs_state(&self) -> bool {
        false
    }

    fn work(&mut self, round: &mut Round<'_>) {
        if round.state().settings().is_some() || !all_masters_vote(round.group) {
            return;
        }
        // A cell of the map takes its settings from the root cell. The rest of this function starts any other group.
        if let Some(root) = round.root.map(|root| root.group.state())
            && let Some(cell) = root.cell_map().cell(round.group.cell())
        {
            let has_inherited = round.ledger.inherited != RootPosition::default();
            if has_inherited && let Some(command) = cell_bootstrap(root, cell) {
                round.propose(command);
            }
            return;
        }
        if round.root.is_some_and(|root| root.group.state().cell_map().was_removed(round.group.cell())) {
            return;
        }
        let survey = round.versions.survey_servers(round.group, round.registry, round.now);
        let is_first = self.first_survey.is_none();
        let waited = round.now.saturating_sub(*self.first_survey.get_or_insert(round.now));
        let Some(level) = round.versions.initial_version(&survey, round.group, waited) else {
            if is_first {
                tracing::info!(missing = ?survey.missing, "waiting for nodes to connect before choosing the new cluster's format version");
            }
            return;
        };
        if level > survey.level {
            round.propose(ClusterCommand::RaiseLevel { level });
        }
        // These precede the bootstrap, so that the first policy already requires TLS.
        if level >= FormatVersion::SECURITY && round.group.cell() == CellId::ROOT {
            round.propose(SecurityCommand::SetMode(TlsMode::Required));
            ensure_authority(round, self.cluster);
        }
        round.propose(ClusterCommand::Bootstrap { cluster: self.cluster, copies: self.copies });
    }
}

/// Returns the command that creates a cell's root directory.
fn cell_bootstrap(root: &MetaState, cell: &Cell) -> Option<InheritCommand> {
    let map = root.cell_map();
    let junction = map.junction_of(cell.id)?;
    let directory = root.cells().root_directory_from(junction.inode)?;
    Some(InheritCommand::Bootstrap {
        settings: root.settings()?,
        region: cell.region.clone(),
        slot: cell.slot,
        directory,
        mirror_of: junction.role().filter(|role| role.primary != cell.id),
        member: map.is_member(cell.id).then(|| NewMember {
            peers: map.siblings(cell.id).map(|sibling| sibling.id).collect(),
            // A directory is linked only after all its founders have bootstrapped.
            is_founder: !map.is_linked(junction.id),
        }),
    })
}

/// Whether all initially configured masters are voters.
pub(super) fn all_masters_vote(group: &Group) -> bool {
    let votes = |number: u64| group.members().by_number(number).is_some_and(|member| member.voter);
    group.config().peers.iter().all(|peer| votes(peer.id))
}
