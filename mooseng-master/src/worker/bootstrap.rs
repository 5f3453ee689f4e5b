//! Bootstraps a new cluster once all initial masters are voters, at the highest format version that all of them support.

use mooseng_meta::ClusterCommand;
use mooseng_types::ClusterId;

use super::{Round, Worker};

/// Proposes the first entry of a new cluster.
#[derive(Debug)]
pub(super) struct Bootstrap {
    pub(super) cluster: ClusterId,
    pub(super) copies: u8,
}

impl Worker for Bootstrap {
    fn name(&self) -> &'static str {
        "bootstrap"
    }

    fn needs_state(&self) -> bool {
        false
    }

    fn work(&mut self, round: &mut Round<'_>) {
        if round.state().settings().is_some() || !round.group.is_complete() {
            return;
        }
        let survey = round.versions.survey(round.group, round.registry, Some(round.sessions), round.now);
        let Some(level) = round.versions.initial_version(&survey, round.group) else { return };
        if level > survey.level {
            round.propose(ClusterCommand::RaiseLevel { level });
        }
        round.propose(ClusterCommand::Bootstrap { cluster: self.cluster, copies: self.copies });
    }
}
