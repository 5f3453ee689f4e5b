//! The state that all cells of a master share: its configuration, and what it knows about the other nodes.

mod daemons;

use std::sync::Arc;
use std::time::Duration;

use mooseng_env::Entropy;
use mooseng_meta::MetaState;
use mooseng_protocol::paths::ReportTable;
use mooseng_protocol::token::TokenKey;
use mooseng_types::Tuning;

use self::daemons::Daemons;
use super::ServiceConfig;
use super::fitness::Fitness;
use super::tokens::Tokens;
use crate::conn::ConnId;
use crate::multiregion::placement::Place;
use crate::registry::Registry;
use crate::registry::versions::NodeVersions;
use crate::write_lease::trash_claims::TrashClaims;

/// The time within which chunkservers find a newly started master.
const STARTUP_GRACE: Duration = Duration::from_secs(4);

/// This master's view of the cluster.
#[derive(Debug)]
pub(crate) struct Cluster {
    pub(super) config: ServiceConfig,
    pub(crate) registry: Registry,
    pub(crate) versions: NodeVersions,
    pub(crate) daemons: Daemons,
    pub(super) paths: ReportTable,
    /// The state of the backups, from the runtime.
    pub(crate) backup: Option<mooseng_protocol::pb::BackupSummary>,
    pub(super) fitness: Fitness,
    pub(super) security: SecurityWork,
    pub(super) tokens: Tokens,
    pub(super) trash_claims: TrashClaims,
    pub(super) entropy: Arc<dyn Entropy>,
    /// When this master started, or later received the cluster's state. No chunkserver could use it before.
    pub(super) started: Duration,
}

impl Cluster {
    pub(super) fn new(
        config: ServiceConfig,
        key: TokenKey,
        root: &MetaState,
        now: Duration,
        entropy: Arc<dyn Entropy>,
    ) -> Self {
        Self {
            config,
            registry: Registry::of_state(root),
            versions: NodeVersions::default(),
            daemons: Daemons::default(),
            paths: ReportTable::default(),
            backup: None,
            fitness: Fitness::default(),
            security: SecurityWork::default(),
            tokens: Tokens::new(key, root.format_version()),
            trash_claims: TrashClaims::default(),
            entropy,
            started: now,
        }
    }

    pub(super) fn tuning(&self, root: &MetaState) -> Tuning {
        root.tuning(self.config.repair.tuning)
    }

    /// Returns the topological location of a connection's peer, or `None` if it is unknown.
    pub(super) fn location_of(&self, conn: ConnId) -> Option<Place<'_>> {
        let region = self.versions.region(conn);
        let address = self.versions.address(conn);
        if region.is_empty() || self.registry.links.is_empty() {
            return self.registry.location_of(address?);
        }
        Some(self.registry.location_in(region, address))
    }

    /// Whether this master started so recently that chunkservers may not have found it yet.
    pub(super) fn is_young(&self, now: Duration) -> bool {
        self.registry.congestion.silence_until(now).saturating_sub(self.started) < STARTUP_GRACE
    }

    /// Records that connections have been waiting to be accepted since `since`.
    pub(crate) fn connections_wait(&mut self, since: Duration, now: Duration) {
        if self.registry.congestion.record(since, now) {
            tracing::info!("many nodes are connecting; silent ones get up to a minute more to do so");
        }
    }
}

/// The state of the periodic work of `security`.
#[derive(Debug, Default)]
pub(super) struct SecurityWork {
    pub(super) next_forward: Duration,
    /// The policy's version, and an index of the root cell at which it was in force.
    pub(super) applied: (Option<(u64, u64)>, u64),
}
