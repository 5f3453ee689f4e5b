//! The members whose storage is full or damaged: the leader's place, the limit on growth, and rebuilds.
//!
//! A rebuild replaces only a member's store. The member goes on voting and acknowledging entries, so the group outlasts
//! damage to all its followers. One whose store cannot be used at all is *storeless*: it applies nothing, and knows no
//! membership, so it never stands for election.

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_meta::{Membership, MetaState};
use mooseng_types::{FormatVersion, MasterId};

use super::committed::Committed;
use super::flush::{Flushing, UNFLUSHED_MAX};
use super::{Effect, Group, GroupConfig};
use crate::raft::{Message, Node, Role};

/// How long a leader's storage is impaired before it hands over. Disks of one size fill at nearly the same time.
const HAND_OVER_AFTER: Duration = Duration::from_secs(1);
/// The pause between two snapshots for one member. It outlasts the member's last report.
const RESEND_AFTER: Duration = Duration::from_secs(5);
/// The pause after any snapshot, in which its recipient restarts. Two restarts at once could cost the majority.
const RESTART_TIME: Duration = Duration::from_secs(2);
/// How long a voter is silent before its space no longer counts. A restart takes less.
const ABSENT_AFTER: Duration = Duration::from_secs(5);
/// The bytes of log that a member keeps while it waits for a store. It then falls behind.
const REBUILD_LOG_MAX: usize = 512 << 20;

/// What is wrong with a master's storage. Neither is set if only its store of another cell is damaged.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Impairment {
    pub(crate) is_damaged: bool,
    pub(crate) is_full: bool,
}

/// A member to which the leader owes a snapshot.
#[derive(Debug)]
struct Rebuild {
    /// The snapshot must include this entry, up to which the member may have purged its log.
    index: u64,
    is_sending: bool,
    not_before: Duration,
}

/// A group's unreplicated state about its members' storage.
#[derive(Debug, Default)]
pub(super) struct Storage {
    pub(super) is_storeless: bool,
    impaired: BTreeMap<MasterId, Impairment>,
    rebuilds: BTreeMap<MasterId, Rebuild>,
    /// The earliest time at which any member is sent the next snapshot.
    next_rebuild: Duration,
    /// As leader: since when each voter has not replied.
    silent_since: BTreeMap<MasterId, Duration>,
    /// Whether a commit needs a voter whose disk is full.
    is_full: bool,
    /// When this leader hands over; `None` unless a voter with better storage is available.
    hand_over_at: Option<Duration>,
}

impl Storage {
    /// Returns an active voter that can serve, and whose storage is better than this master's.
    fn sounder_voter(&self, node: &Node, own: MasterId) -> Option<MasterId> {
        // The values order from best to worst: `None` is sound, `Some(false)` impaired but undamaged, and `Some(true)`
        // damaged.
        let harm = |id: &MasterId| self.impaired.get(id).map(|impairment| impairment.is_damaged);
        let active = node.voters().into_iter().filter(|id| node.is_active(*id));
        active
            .filter(|id| harm(id) < harm(&own) && !node.unfit.contains(id))
            .min_by_key(|id| (harm(id), !node.has_caught_up(*id)))
    }

    /// Sends one damaged member at a time a snapshot. `index` is the last applied entry.
    fn send_rebuilds(&mut self, node: &Node, index: u64, effects: &mut Vec<Effect>, now: Duration) {
        let Self { impaired, rebuilds, next_rebuild, .. } = self;
        for (&to, _) in impaired.iter().filter(|(_, impairment)| impairment.is_damaged) {
            rebuilds.entry(to).or_insert(Rebuild { index, is_sending: false, not_before: now });
        }
        if now >= *next_rebuild && !rebuilds.values().any(|rebuild| rebuild.is_sending) {
            let due = rebuilds.iter_mut().filter(|(_, rebuild)| now >= rebuild.not_before);
            let ready = due
                .filter_map(|(to, rebuild)| Some((*to, node.extra_snapshot(*to, rebuild.index)?, rebuild)));
            if let Some((to, message, rebuild)) = ready.min_by_key(|(_, _, rebuild)| rebuild.not_before) {
                rebuild.is_sending = true;
                effects.push(Effect::SendSnapshot(to, message));
            }
        }
        // These are renewed at each call during a transfer, so the pauses count from its end.
        if let Some(rebuild) = rebuilds.values_mut().find(|rebuild| rebuild.is_sending) {
            rebuild.index = index;
            rebuild.not_before = now + RESEND_AFTER;
            *next_rebuild = now + RESTART_TIME;
        }
    }

    /// Decides whether a commit needs a voter whose disk is full. `leader` is this master, if it leads.
    fn judge_space(&mut self, node: &Node, members: &Membership, leader: Option<MasterId>, now: Duration) {
        let Self { impaired, silent_since, is_full, .. } = self;
        let voters = || members.members.iter().filter(|member| member.voter).map(|member| member.id);
        let silent = voters().filter(|id| leader.is_some_and(|leader| *id != leader) && !node.is_active(*id));
        *silent_since = silent.map(|id| (id, silent_since.get(&id).copied().unwrap_or(now))).collect();
        let lacks_space = |id: MasterId| impaired.get(&id).is_some_and(|impairment| impairment.is_full);
        let is_absent =
            |id: MasterId| silent_since.get(&id).is_some_and(|since| now >= *since + ABSENT_AFTER);
        let with_space = voters().filter(|id| !lacks_space(*id) && !is_absent(*id));
        // A full voter is needed if those that are present and have space are no majority.
        *is_full = voters().any(lacks_space) && 2 * with_space.count() <= voters().count();
    }

    pub(super) fn snapshot_sent(&mut self, to: MasterId) {
        self.rebuilds.entry(to).and_modify(|rebuild| rebuild.is_sending = false);
    }

    pub(super) fn is_damaged(&self, id: MasterId) -> bool {
        self.impaired.get(&id).is_some_and(|impairment| impairment.is_damaged)
    }
}

/// Answers what the state of the members' storage allows.
pub(crate) struct StorageView<'a> {
    storage: &'a Storage,
    config: &'a GroupConfig,
    node: &'a Node,
    state: &'a MetaState,
    flushing: &'a Flushing,
    committed: &'a Committed,
}

impl Group {
    pub(crate) fn storage(&self) -> StorageView<'_> {
        StorageView {
            storage: &self.storage,
            config: &self.config,
            node: &self.node,
            state: &self.state,
            flushing: &self.flushing,
            committed: &self.committed,
        }
    }

    /// Acts on the impairments that the masters, including this one, now report.
    pub(crate) fn poll_storage(&mut self, now: Duration, impaired: BTreeMap<MasterId, Impairment>) {
        self.node.impaired = impaired.keys().copied().collect();
        self.storage.rebuilds.retain(|id, rebuild| {
            rebuild.is_sending || impaired.get(id).is_some_and(|impairment| impairment.is_damaged)
        });
        self.storage.impaired = impaired;
        let leader = self.leads().then_some(self.config.id);
        self.storage.judge_space(&self.node, &self.members, leader, now);
        if self.storage.impaired.is_empty() || self.must_serve_reads(now).is_err() {
            self.storage.hand_over_at = None;
            return;
        }
        if !self.storage.is_damaged(self.config.id) {
            self.storage.send_rebuilds(&self.node, self.state.applied_index(), &mut self.effects, now);
        }
        match self.storage.sounder_voter(&self.node, self.config.id) {
            Some(to) => {
                let hand_over_at = *self.storage.hand_over_at.get_or_insert(now + HAND_OVER_AFTER);
                if now >= hand_over_at && self.node.has_caught_up(to) {
                    tracing::warn!(%to, cell = %self.cell(), "this master's storage is full or damaged; transferring leadership");
                    self.leadership().hand_over_to(now, to);
                }
            }
            None => self.storage.hand_over_at = None,
        }
    }
}

impl StorageView<'_> {
    /// Whether a commit needs a voter whose disk is full.
    pub(crate) fn refuses_growth(&self) -> bool {
        self.storage.is_full && self.state.format_version() >= FormatVersion::RESILIENCE
    }

    /// Whether a snapshot replaces only this master's store, and not its log.
    pub(crate) fn needs_store(&self) -> bool {
        self.storage.is_storeless || self.storage.is_damaged(self.config.id)
    }

    /// Whether this master can restart with its log and the store of this snapshot. The snapshot must be for this
    /// master and from no earlier term, and must include the purged entries and the last membership change.
    pub(crate) fn can_restart_from(&self, snapshot: &Message) -> bool {
        snapshot.to == self.config.id.raw()
            && snapshot.term >= self.node.term()
            && snapshot.snapshot_index() >= self.flushing.purged.max(self.flushing.group_changed)
            && !self.node.is_installing()
    }

    /// Whether the log must be kept, because a snapshot of an earlier entry may be on its way.
    pub(super) fn awaits_store(&self) -> bool {
        let has_source = || self.node.leader().is_some_and(|leader| !self.storage.is_damaged(leader));
        self.storage.is_storeless || (self.needs_store() && has_source())
    }

    /// Whether further entries would only pile up in memory.
    pub(super) fn is_saturated(&self) -> bool {
        self.state.unflushed_bytes() > UNFLUSHED_MAX
            || self.committed.is_full()
            || (self.awaits_store() && self.node.log_bytes() > REBUILD_LOG_MAX)
    }

    /// Whether a transfer of the leadership to this voter would succeed.
    pub(crate) fn can_take_over(&self, voter: MasterId) -> bool {
        self.node.has_caught_up(voter) && !self.storage.is_damaged(voter)
    }

    /// Whether this master follows a leader, and would store an entry at once. If it lacks entries nonetheless, the
    /// cause is that they do not arrive.
    pub(crate) fn awaits_entries(&self) -> bool {
        self.node.role() == Role::Follower
            && self.node.leader().is_some()
            && !self.node.is_persisting()
            && !self.node.is_installing()
            && !self.is_saturated()
            && !self.needs_store()
    }

    /// Returns the applied index of the store.
    pub(crate) fn durable_index(&self) -> u64 {
        self.flushing.durable
    }
}
