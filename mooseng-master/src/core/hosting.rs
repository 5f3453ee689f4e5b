//! Starts and stops this master's groups of the cells in the *cell map*, the root cell's replicated list of all other
//! cells. A *replica* is this master's store, log and group of one cell. The decisions are in `policy`.
//!
//! ```text
//! absent -> Opening -> running -> Stopping -> Closing -> Closed -> Discarding -> absent
//! ```
//!
//! The runtime does the disk work of each step, and reports its end.

mod policy;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mooseng_env::Entropy;
use mooseng_meta::{MetaState, MetaStore};
use mooseng_types::CellId;

use self::policy::Stop;
use super::{Effect, Group, GroupConfig, MasterCore, Now};
use crate::group;
use crate::raft::Recovered;

/// The interval between comparisons of the hosted groups with the map.
const RECONCILE_EVERY: Duration = Duration::from_millis(50);
/// The delay before a store that could not be opened or moved is tried again.
const RETRY_AFTER: Duration = Duration::from_secs(5);

/// Disk work on this master's replica of a cell. Each cell has at most one in progress.
#[derive(Debug)]
pub enum StoreEffect {
    /// Create an empty store, then call [`MasterCore::store_opened`] or [`MasterCore::store_failed`].
    Open,
    /// Close the store, durably mark it as out of service, and empty the cell's log. Then call
    /// [`MasterCore::store_closed`]. After a restart, do the same for each marked store instead of opening it.
    Close {
        /// The store, of which the core keeps no reference.
        store: Arc<dyn MetaStore>,
        /// The reason.
        why: String,
        /// Whether the cell no longer exists. Otherwise the log keeps this master's term and vote.
        is_final: bool,
    },
    /// Move the closed store aside, then call [`MasterCore::store_discarded`] or [`MasterCore::store_failed`].
    Discard,
}

/// The state of a replica that is not running.
#[derive(Debug)]
enum Replica {
    /// It could not be opened, and is tried again at this time.
    Failed(Duration),
    Opening,
    /// Its last rows are being flushed.
    Stopping(Box<Group>, Stop),
    Closing,
    /// It is out of service since this time. A failed discard moves the time into the future, which delays the retry.
    Closed(Duration),
    Discarding,
}

/// The replicas that are starting or stopping.
#[derive(Debug)]
pub(super) struct Hosting {
    replicas: BTreeMap<CellId, Replica>,
    /// The last version of the map that was seen.
    map_version: u64,
    /// An entry of the root cell's log that is not earlier than the map's last change.
    map_index: u64,
    /// Whether the map has been current at any time since the start.
    was_current: bool,
    next_reconcile: Duration,
    entropy: Arc<dyn Entropy>,
}

impl Hosting {
    pub(super) fn new(root: &MetaState, entropy: Arc<dyn Entropy>) -> Self {
        Self {
            replicas: BTreeMap::new(),
            map_version: root.cell_map().version,
            map_index: root.applied_index(),
            was_current: false,
            next_reconcile: Duration::ZERO,
            entropy,
        }
    }
}

impl MasterCore {
    /// Lets the cell map control each recovered group for which `follows_map` holds. The other groups stay under the
    /// `cells` setting of the configuration file.
    pub(super) fn adopt_groups(&mut self, now: Duration) {
        let root = self.groups.root().state();
        let cells = self.groups.others().map(Group::cell);
        let known: Vec<CellId> = cells.filter(|cell| group::follows_map(root, *cell)).collect();
        for cell in known {
            self.assign(cell, now);
        }
    }

    /// Starts and stops groups as the map and the reports require.
    pub(super) fn poll_hosting(&mut self, now: Now) {
        let root = self.groups.root_mut();
        let version = root.state().cell_map().version;
        if version == 0 && self.hosting.replicas.is_empty() {
            return;
        }
        if version != self.hosting.map_version {
            self.hosting.map_version = version;
            self.hosting.map_index = root.state().applied_index();
            root.flush_soon();
        }
        if now.mono < self.hosting.next_reconcile {
            return;
        }
        self.hosting.next_reconcile = now.mono + RECONCILE_EVERY;
        let running: Vec<CellId> =
            self.groups.others().filter(|group| group.is_assigned()).map(Group::cell).collect();
        for cell in &running {
            self.assign(*cell, now.mono);
        }
        // A restart begins with the map in the root cell's store. So no replica is started, stopped or discarded until
        // that store has the map's last change; otherwise the stores and the log could be ahead of the map.
        if self.groups.root().storage().durable_index() < self.hosting.map_index {
            return;
        }
        for cell in running {
            let stop =
                self.groups.get(cell).and_then(|group| policy::should_stop(&self.groups, group, now.mono));
            if let Some(stop) = stop {
                self.stop_group(now, cell, stop);
            }
        }
        self.start_and_discard(now.mono);
        self.groups.forget_removed_cells();
    }

    fn start_and_discard(&mut self, now: Duration) {
        let groups = &self.groups;
        let replicas = &mut self.hosting.replicas;
        replicas.retain(|_, replica| !matches!(replica, Replica::Failed(retry) if *retry <= now));
        for (cell, replica) in replicas.iter_mut() {
            if matches!(replica, Replica::Closed(since) if *since <= now && policy::may_discard(groups, *cell, *since, now))
            {
                *replica = Replica::Discarding;
                self.effects.push(Effect::Store(*cell, StoreEffect::Discard));
            }
        }
        if groups.root().is_removed() {
            return;
        }
        for cell in groups.root().state().cell_map().cells.values() {
            let is_absent = groups.get(cell.id).is_none() && !replicas.contains_key(&cell.id);
            if is_absent && policy::should_start(groups, cell, now) {
                replicas.insert(cell.id, Replica::Opening);
                self.effects.push(Effect::Store(cell.id, StoreEffect::Open));
            }
        }
    }

    fn assign(&mut self, cell: CellId, now: Duration) {
        let (assignment, peers) = policy::assignment(&self.groups, cell, &mut self.hosting.was_current, now);
        if let Some(group) = self.touch(cell) {
            group.assign(assignment, peers);
        }
    }

    /// Stops the groups that have found that this master was removed from them, has diverged, or has lost log entries
    /// that it had acknowledged to the leader.
    pub(super) fn stop_failed_groups(&mut self, now: Now) {
        for (cell, why) in std::mem::take(&mut self.failed) {
            self.stop_group(now, cell, Stop { why, is_final: false });
        }
    }

    fn stop_group(&mut self, now: Now, cell: CellId, stop: Stop) {
        let Some(mut group) = self.groups.remove(cell) else { return };
        tracing::warn!(%cell, why = stop.why, "stopping this master's replica of a cell");
        group.abandon();
        for event in group.take_events() {
            self.service.handle_event(&mut group, now, event);
        }
        self.service.cell_stopped(cell);
        self.relink();
        self.close_when_flushed(now, Box::new(group), stop);
    }

    /// Flushes a stopped group, so that its store has everything that it applied, and then closes the store.
    fn close_when_flushed(&mut self, now: Now, mut group: Box<Group>, stop: Stop) {
        let cell = group.cell();
        group.flush(now.mono);
        let flushes =
            group.take_effects().into_iter().filter(|effect| matches!(effect, group::Effect::Flush(..)));
        self.effects.extend(flushes.map(|effect| Effect::Group(cell, effect)));
        let replica = if group.is_flushing() {
            Replica::Stopping(group, stop)
        } else {
            let store = Arc::clone(group.state().store());
            let Stop { why, is_final } = stop;
            self.effects.push(Effect::Store(cell, StoreEffect::Close { store, why, is_final }));
            Replica::Closing
        };
        self.hosting.replicas.insert(cell, replica);
    }

    /// Reports that the last flushed rows of a stopped group are durable.
    pub(super) fn stopped_group_flushed(&mut self, now: Now, cell: CellId) {
        match self.hosting.replicas.remove(&cell) {
            Some(Replica::Stopping(mut group, stop)) => {
                group.flushed(now);
                self.close_when_flushed(now, group, stop);
            }
            // Put back a replica in any other state.
            other => self.hosting.replicas.extend(other.map(|replica| (cell, replica))),
        }
    }

    /// Starts the group of a store that [`StoreEffect::Open`] created. `recovered` has no entries, and this master's
    /// last term and vote in the cell, if any.
    pub fn store_opened(&mut self, now: Now, state: MetaState, recovered: Recovered) {
        let cell = state.cell();
        let root = self.groups.root();
        if !matches!(self.hosting.replicas.get(&cell), Some(Replica::Opening)) {
            return;
        }
        self.hosting.replicas.remove(&cell);
        tracing::info!(%cell, "starting this master's replica of a cell");
        let config = GroupConfig { peers: Vec::new(), ..root.config().clone() };
        self.groups.insert(Group::new(config, state, recovered, now.mono, Arc::clone(&self.hosting.entropy)));
        self.assign(cell, now.mono);
    }

    /// Reports that [`StoreEffect::Close`] is done, or that a store was found out of service at start-up.
    pub fn store_closed(&mut self, now: Now, cell: CellId) {
        self.hosting.replicas.insert(cell, Replica::Closed(now.mono));
    }

    /// Reports that [`StoreEffect::Discard`] is done.
    pub fn store_discarded(&mut self, cell: CellId) {
        self.hosting.replicas.remove(&cell);
    }

    /// Reports that [`StoreEffect::Open`] or [`StoreEffect::Discard`] has failed. It is tried again later.
    pub fn store_failed(&mut self, now: Now, cell: CellId) {
        match self.hosting.replicas.get_mut(&cell) {
            Some(replica @ Replica::Opening) => *replica = Replica::Failed(now.mono + RETRY_AFTER),
            Some(replica @ Replica::Discarding) => *replica = Replica::Closed(now.mono + RETRY_AFTER),
            _ => {}
        }
    }
}
