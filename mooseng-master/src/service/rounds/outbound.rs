//! The source's side: answers asks, exports pages, locates extents and releases snapshots.
//!
//! For each subscriber the source keeps a *base*, the snapshot that it has acknowledged, and an *open* snapshot, which
//! is being shipped to it. As plain numbers, both are 0 if there is none.

use std::time::Duration;

use bytes::Bytes;
use mooseng_meta::{CellMap, ExportCursor, MetaState, PinCommand, RoleStage, SnapshotCommand, SnapshotId};
use mooseng_protocol::schema;
use mooseng_protocol::schema::round_message::Body;
use mooseng_types::CellId;

use super::messages::{self, EXTENTS_MAX};
use super::waiting::snapshots_of;
use super::{Rounds, age_of, has_shipped, may_log, propose_for_round, send_round_message};
use crate::group::{Group, Now};
use crate::multiregion::replication::{
    Answer, Exported, Gather, Gathering, Held, PAGE_BYTES, Publisher, Release,
};
use crate::repair::Readability;
use crate::service::cell_messages::CellMessages;
use crate::service::pending::{PendingProposals, Purpose};
use crate::service::snapshots::SnapshotHandler;
use crate::service::snapshots::pinned::locate_pinned;
use crate::write_lease::cut::CutStatus;

/// An open round is abandoned once its subscriber has been silent for this time. It is long, because a subscriber that
/// has meanwhile installed the round then needs a full one.
const SILENCE_MAX: Duration = Duration::from_secs(600);
/// The same for a member of a shared directory. Its snapshot is often shared, and then keeps the pins of all peers.
const MEMBER_SILENCE_MAX: Duration = Duration::from_secs(45);
/// A cut waits for no peer that has been silent for this time.
const GATHER_SILENCE_MAX: Duration = Duration::from_secs(10);

const MOVING: &str = "the source is recording the rename of a large directory; rounds continue afterwards";
const MOVE_LACKS_SPACE: &str =
    "the source's masters lack the space to record a rename: free or enlarge their disks";

/// The cell that has sent a message.
pub(in crate::service) struct Sender {
    pub(in crate::service) cell: CellId,
    pub(in crate::service) epoch: u64,
    /// The epoch that it assumes for this cell.
    pub(in crate::service) assumed_epoch: u64,
}

/// The soft state for one subscriber.
#[derive(Debug)]
pub(super) struct Outbound {
    publisher: Publisher,
    /// The subscriber's epoch.
    epoch: u64,
    heard_at: Duration,
}

impl Outbound {
    fn new(epoch: u64, now: Duration) -> Self {
        Self { publisher: Publisher::default(), epoch, heard_at: now }
    }
}

/// Serves rounds to a cell's subscribers.
pub(in crate::service) struct SourceHandler<'a> {
    pub(in crate::service) snapshots: SnapshotHandler<'a>,
    pub(in crate::service) pending: &'a mut PendingProposals,
    pub(in crate::service) messages: &'a mut CellMessages,
}

impl SourceHandler<'_> {
    pub(in crate::service) fn tick_outbound(
        &mut self,
        rounds: &mut Rounds,
        group: &mut Group,
        map: &CellMap,
        now: Now,
    ) {
        rounds.outbound.retain(|cell, _| rounds.peers.subscribers.contains(cell));
        let mut releases = Vec::new();
        let mut asking = Vec::new();
        for &subscriber in &rounds.peers.subscribers {
            let outbound = rounds.outbound.entry(subscriber).or_insert_with(|| Outbound::new(0, now.mono));
            if outbound.publisher.is_asked() {
                let duties = outbound.publisher.poll(&self.held(group, subscriber, now), now.mono);
                releases.extend(duties.release.map(|release| command(subscriber, release)));
                if duties.cut {
                    asking.push(subscriber);
                }
                if let Some(answer) = duties.answer {
                    send_round_message(
                        self.messages,
                        group,
                        (subscriber, outbound.epoch),
                        messages::answer(answer),
                    );
                }
            }
            // One page per tick bounds the delay of other requests.
            let state = group.state();
            let page = outbound
                .publisher
                .next_page(snapshots_of(state, subscriber), |at| export(state, subscriber, at));
            if let Some(page) = page {
                send_round_message(self.messages, group, (subscriber, outbound.epoch), messages::page(page));
            }
        }
        self.request_cuts(rounds, group, &asking, now);
        // Earlier releases are still pending, so no further ones are proposed in this tick.
        if rounds.releases > 0 {
            return;
        }
        let snapshots = group.state().cuts().snapshots();
        let members = group.state().members();
        let silence_max = members.map_or(SILENCE_MAX, |_| MEMBER_SILENCE_MAX);
        for (&subscriber, logged) in &snapshots.subscribers {
            let is_heard = rounds
                .outbound
                .get(&subscriber)
                .is_some_and(|outbound| now.mono < outbound.heard_at + silence_max);
            // A failback needs all bases, because the new primary may have followed a mirror that is gone.
            let is_gone = match members {
                Some(members) => members.evicted.contains(&subscriber),
                None => map.was_removed(subscriber) && rounds.role.stage == RoleStage::Steady,
            };
            if is_gone {
                releases.push(SnapshotCommand::Unsubscribe { subscriber });
            } else if !is_heard && let Some(snapshot) = logged.open {
                releases.push(SnapshotCommand::Abandon { subscriber: Some(subscriber), snapshot });
            }
        }
        if releases.is_empty() && snapshots.needs_merge() && may_log(group) {
            releases.push(SnapshotCommand::Merge);
        }
        rounds.releases = releases.len() as u64;
        for command in releases {
            propose_for_round(self.pending, group, Purpose::Release, command);
        }
    }

    /// Asks for a cut for these subscribers. A member with writers first invites its other peers to share it.
    fn request_cuts(&mut self, rounds: &mut Rounds, group: &mut Group, asking: &[CellId], now: Now) {
        if asking.is_empty() {
            rounds.gathering = Gathering::default();
            return;
        }
        let state = group.state();
        // Another peer could share the cut if it has no open snapshot, was heard recently, and lacks changes.
        let could_share = |(cell, outbound): &(&CellId, &Outbound)| {
            let (base, open) = snapshots_of(state, **cell);
            !asking.contains(cell)
                && open == 0
                && now.mono < outbound.heard_at + GATHER_SILENCE_MAX
                && state.cuts().has_changes_since(SnapshotId::from_raw(base))
        };
        let mut others = rounds.outbound.iter().filter(could_share).map(|(cell, _)| *cell).peekable();
        let is_worthwhile = || {
            state.members().is_some() && others.peek().is_some() && !state.cuts().cut_blockers(1).is_empty()
        };
        match rounds.gathering.poll(now.mono, group.rtt_max(), is_worthwhile) {
            Gather::Prompt => {
                let next = state.cuts().snapshots().snapshots.keys().next_back().map_or(0, |id| id.raw()) + 1;
                // `has_shipped` is called for its effect: it prompts the peer to ask for a round.
                for cell in others {
                    has_shipped(self.messages, group, cell, next);
                }
            }
            Gather::Wait => {}
            Gather::Cut => self.snapshots.request_cut(group, asking, now),
        }
    }

    /// Handles a message from a cell.
    pub(in crate::service) fn subscriber_message(
        &mut self,
        rounds: &mut Rounds,
        group: &mut Group,
        now: Duration,
        sender: Sender,
        body: Body,
    ) {
        let Sender { cell: from, epoch, assumed_epoch } = sender;
        let Some(outbound) = rounds.outbound.get_mut(&from) else {
            if let Body::Ask(ask) = body {
                // A member that is joining, or has yet to admit the sender, merely has no round for it.
                let may_admit =
                    group.state().members().is_some_and(|members| !members.evicted.contains(&from));
                let held = may_admit.then(Held::default);
                let answer = Answer { to: messages::read_ask(ask, assumed_epoch).id, held };
                send_round_message(self.messages, group, (from, epoch), messages::answer(answer));
            }
            return;
        };
        if epoch < outbound.epoch {
            return;
        }
        if epoch > outbound.epoch {
            *outbound = Outbound::new(epoch, now);
        }
        outbound.heard_at = now;
        let own_epoch = group.members().epoch;
        match body {
            Body::Ask(ask) => {
                outbound.publisher.asked(messages::read_ask(ask, assumed_epoch), own_epoch, now)
            }
            _ if assumed_epoch != own_epoch => {}
            Body::Read(read) => outbound.publisher.read(messages::read_read(read)),
            Body::Locate(locate) if group.node().may_serve_reads(now) => {
                let has_proposed = self.unpin(group, from, &locate);
                if has_proposed {
                    rounds.releases += 1;
                }
                self.locate_for(group, (from, epoch), locate, now);
            }
            _ => {}
        }
    }

    fn held(&self, group: &Group, subscriber: CellId, now: Now) -> Held {
        let state = group.state();
        let (base, open) = snapshots_of(state, subscriber);
        let work = &self.snapshots.work;
        let problem = match (work.cutter.status(subscriber), work.abandonments.get(&subscriber)) {
            _ if state.path_table().is_moving_paths() && group.storage().refuses_growth() => {
                MOVE_LACKS_SPACE.into()
            }
            _ if state.path_table().is_moving_paths() => MOVING.into(),
            (CutStatus::Waiting { attempts: 1.., blocker: Some(lease) }, _) => format!(
                "no snapshot can be cut while session {} keeps its write lease on inode {}",
                lease.holder, lease.inode
            ),
            (_, Some(abandonment)) => {
                format!(
                    "the source abandoned a round ({} in a row): {}",
                    abandonment.count, abandonment.reason
                )
            }
            _ => String::new(),
        };
        let cut_at = state.cuts().snapshots().cut_at(SnapshotId::from_raw(open));
        Held {
            base,
            open,
            open_age: cut_at.map_or(Duration::ZERO, |stamp| age_of(stamp, now)),
            is_unchanged: !state.cuts().has_changes_since(SnapshotId::from_raw(base)),
            problem,
        }
    }

    /// Releases the extents that a subscriber has fetched, unless another one shares the snapshot. Returns whether that
    /// takes a proposal.
    fn unpin(&mut self, group: &mut Group, from: CellId, locate: &schema::RoundLocate) -> bool {
        let snapshot = Some(SnapshotId::from_raw(locate.snapshot));
        let users = group
            .state()
            .cuts()
            .snapshots()
            .subscribers
            .iter()
            .filter(|(_, subscriber)| subscriber.open == snapshot);
        let is_only_user = users.map(|(cell, _)| *cell).eq([from]);
        if locate.fetched.is_empty() || !is_only_user || !may_log(group) {
            return false;
        }
        let fetched = locate.fetched.iter().take(EXTENTS_MAX);
        let extents = fetched.filter_map(|extent| messages::read_position(extent, group.cell())).collect();
        propose_for_round(
            self.pending,
            group,
            Purpose::Release,
            PinCommand::Unpin { snapshot: SnapshotId::from_raw(locate.snapshot), extents },
        );
        true
    }

    fn locate_for(&mut self, group: &Group, to: (CellId, u64), locate: schema::RoundLocate, now: Duration) {
        let schema::RoundLocate { snapshot, mut extents, .. } = locate;
        let (subscriber, _) = to;
        let (_, open) = snapshots_of(group.state(), subscriber);
        if extents.is_empty() || open != snapshot {
            return;
        }
        extents.truncate(EXTENTS_MAX);
        let SnapshotHandler { cluster, ledger, .. } = &self.snapshots;
        let state = group.state();
        let id = SnapshotId::from_raw(snapshot);
        // A subscriber omits the files that are reported as lost. While no server is up, no file at all would get
        // through, so nothing is reported as lost, and the subscriber stays at its cut.
        let has_servers = cluster
            .registry
            .iter()
            .any(|(_, server)| server.is_up(now) && state.cells().stores_in(&server.place.region));
        for extent in &mut extents {
            // The subscriber gives up the round if it needs a released extent. A late request may name a fetched one.
            let at = messages::read_position(extent, group.cell());
            let found = at.and_then(|at| locate_pinned(cluster, ledger, state, now, id, at));
            let is_lost = |at| {
                state.cuts().pinned_extent(id, at).is_some_and(|extent| {
                    Readability::of(extent.chunk, state, &cluster.registry, ledger, now).needs_replacement()
                })
            };
            // `None` means that the round can no longer get the extent, and `Some(None)` that it cannot be read at
            // present.
            extent.released = found.is_none();
            extent.lost = has_servers && found == Some(None) && at.is_some_and(is_lost);
            extent.source = found.flatten().map(messages::extent_source);
        }
        for extents in messages::in_batches(extents) {
            send_round_message(
                self.messages,
                group,
                to,
                Body::Located(schema::RoundLocated { snapshot, extents }),
            );
        }
    }
}

fn export(state: &MetaState, subscriber: CellId, cursor: &[u8]) -> Option<Exported> {
    let page = state.cuts().export(subscriber, &ExportCursor::from_bytes(cursor)?, PAGE_BYTES).ok()?;
    let records = page.records.iter().map(|record| record.encode_to_ship().into()).collect();
    Some((records, page.next.map(|next| Bytes::copy_from_slice(next.as_bytes()))))
}

fn command(subscriber: CellId, release: Release) -> SnapshotCommand {
    match release {
        Release::Acknowledge(number) => {
            SnapshotCommand::Acknowledge { subscriber, snapshot: SnapshotId::from_raw(number) }
        }
        Release::Abandon(number) => {
            SnapshotCommand::Abandon { subscriber: Some(subscriber), snapshot: SnapshotId::from_raw(number) }
        }
        Release::DropBase(number) => {
            SnapshotCommand::DropBase { subscriber, snapshot: SnapshotId::from_raw(number) }
        }
    }
}
