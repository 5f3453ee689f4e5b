//! Changes to the master group: snapshot transfers, permanent disk loss, member replacement and leadership transfer.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mooseng_master::core::ConnId;
use mooseng_master::raft::Message;
use mooseng_master::snapshot::{Flaw, MemorySink, SnapshotError, SnapshotFrame, SnapshotReceiver, frames};
use mooseng_meta::{MemoryStore, MetaStore, applied_index_of};
use mooseng_protocol::frame::Header;
use mooseng_protocol::pb;
use mooseng_protocol::principal::{Principal, Role};
use mooseng_protocol::rpc::Rpc;
use mooseng_types::{CellId, MasterId};

use super::{CountedEvent, Event, World};
use crate::bug::Bug;
use crate::net::NodeAddr;
use crate::rows::Rows;

/// The administrator's connection. Requests are repeated until they take effect; only replies about the format version
/// are read.
pub(super) const ADMIN: ConnId = ConnId::Framed(1 << 60);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// A snapshot in flight.
#[derive(Debug)]
pub(super) struct Transfer {
    cell: CellId,
    from: u64,
    from_incarnation: u64,
    to: u64,
    to_incarnation: u64,
    /// The receiver's member id, as both cores know it.
    peer: MasterId,
    message: Message,
    store: Arc<MemoryStore>,
}

impl World {
    /// Sends the leader's current store row by row, as on the wire. It arrives later, or is lost.
    pub(super) fn send_snapshot(&mut self, from: u64, cell: CellId, peer: MasterId, message: Message) {
        let Some(master) = self.masters.get(&from) else { return };
        let from_incarnation = master.incarnation;
        let Some(running) = master.running.as_ref() else { return };
        let (Some(group), Some(rows)) = (running.core.groups().get(cell), master.rows.get(&cell)) else {
            return;
        };
        let view = group.state().store().view();
        let injected = match self.bug {
            Some(Bug::StaleSnapshot) => rows.older(&*view),
            Some(Bug::SnapshotWithoutReplies) => Some(Rows::without_replies(&*view)),
            _ => None,
        };
        let view = injected.map_or(view, |injected| injected.view());
        let index = message.snapshot_index();
        if applied_index_of(&*view) != index {
            return self.after(
                Duration::ZERO,
                Event::SnapshotSent { cell, from, from_incarnation, peer, arrived: false },
            );
        }
        let to = peer.number();
        let (to_incarnation, levels) = self
            .masters
            .get(&to)
            .map_or((0, self.release(NodeAddr::Master(to))), |m| (m.incarnation, m.levels));
        let mut received = None;
        let mut receiving = None;
        let sent = frames(cell, &*view, message.clone(), &mut |frame| {
            match frame {
                SnapshotFrame::Begin(_, begin) => {
                    receiving = Some(SnapshotReceiver::begin(begin, MemorySink::default(), levels)?)
                }
                SnapshotFrame::Rows(rows) => {
                    receiving.as_mut().map_or(Ok(()), |receiving| receiving.rows(rows))?
                }
                SnapshotFrame::End(end) => {
                    received = receiving.take().map(|receiving| receiving.end(end)).transpose()?
                }
            }
            Ok(())
        });
        let store = match (sent, received) {
            (Ok(_), Some(received)) => Arc::new(received.store),
            (Err(SnapshotError::Refused { flaw: Flaw::Level { .. }, .. }), _) => {
                self.counter.counts.add(CountedEvent::Refusal, 1);
                self.note(format!(
                    "master {to} does not support the format version of a snapshot from master {from}"
                ));
                return self.after(
                    Duration::ZERO,
                    Event::SnapshotSent { cell, from, from_incarnation, peer, arrived: false },
                );
            }
            (Err(error), _) => return self.report_violation(format!("a snapshot cannot be sent: {error}")),
            (Ok(_), None) => return self.report_violation("a snapshot has no end".into()),
        };
        self.note(format!("master {from} sends master {to} a snapshot of {index}"));
        let transfer = Transfer { cell, from, from_incarnation, to, to_incarnation, peer, message, store };
        let takes = self.rng.ms(5, 900);
        self.after(takes, Event::Snapshot(Box::new(transfer)));
    }

    pub(super) fn snapshot(&mut self, transfer: Transfer) {
        let Transfer { cell, from, from_incarnation, to, to_incarnation, peer, message, store } = transfer;
        let there = self.masters.get(&to).is_some_and(|master| {
            master.running.is_some() && master.incarnation == to_incarnation && master.id() == peer
        });
        let reached = self.net.stream(self.time, NodeAddr::Master(from), NodeAddr::Master(to)).is_some();
        let arrives = there
            && reached
            && !self.is_frozen(NodeAddr::Master(to))
            && (self.backlogs.needs_transfer || self.rng.chance(900));
        if arrives {
            if let Some(running) = self.masters.get_mut(&to).and_then(|master| master.running.as_mut()) {
                running.incoming.insert(cell, Arc::clone(&store));
            }
            let store: Arc<dyn MetaStore> = store;
            self.with_core(to, |core, now| core.snapshot_received(now, cell, message, store));
        }
        self.after(
            Duration::ZERO,
            Event::SnapshotSent { cell, from, from_incarnation, peer, arrived: arrives },
        );
    }

    pub(super) fn snapshot_sent(
        &mut self,
        cell: CellId,
        from: u64,
        from_incarnation: u64,
        peer: MasterId,
        arrived: bool,
    ) {
        if self.masters.get(&from).is_some_and(|master| master.incarnation == from_incarnation) {
            self.with_core(from, |core, _| core.snapshot_sent(cell, peer, arrived));
        }
    }

    /// Counts a snapshot installation, and often cuts the master's power during it.
    pub(super) fn installs(&mut self, id: u64) {
        let operations = self.rng.below(4);
        if self.time < self.faults_until
            && self.rng.chance(300)
            && let Some(master) = self.masters.get(&id)
        {
            master.disk.arm(operations);
        }
        let stopped = self.frozen.keys().any(|addr| matches!(addr, NodeAddr::Master(_)));
        let down = self.masters.values().any(|master| master.running.is_none());
        let counts = &mut self.counter.counts;
        counts.add(CountedEvent::Snapshot, 1);
        counts.add(CountedEvent::SnapshotAmidFaults, u64::from(stopped || down || self.net.is_cut()));
    }

    /// Whether all masters, except `one`, are voters of every group in their current incarnation, and each has stored
    /// that. One master may then be lost permanently. Until the change is stored, the others could fall back to the old
    /// membership.
    pub(super) fn all_are_voters_except(&self, one: Option<u64>) -> bool {
        let others = || self.masters.values().filter(|master| Some(master.number) != one);
        others().all(|master| {
            let Some(cells) = master.stored_voters() else { return false };
            cells.iter().all(|voters| others().all(|other| voters.contains(&other.id())))
        })
    }

    /// Destroys a master's disk.
    pub(super) fn wipe_master(&mut self, id: u64) {
        if self.masters.len() < 3 || !self.replacing.is_empty() || !self.all_are_voters_except(None) {
            return;
        }
        self.crash_master(id, true);
        if let Some(master) = self.masters.get_mut(&id) {
            master.wipe();
        }
        self.note(format!("master {id} has lost its disk"));
    }

    /// Removes a master from the group and readmits it with a new disk.
    pub(super) fn replace_master(&mut self, id: u64) {
        let Some(old) = self.masters.get(&id).map(crate::master::Master::id) else { return };
        if self.masters.len() < 3 || !self.replacing.is_empty() {
            return;
        }
        self.note(format!("master {id} is being removed from the group"));
        self.replacing.insert(id, old);
        self.after(Duration::ZERO, Event::Replace { master: id });
    }

    /// Advances a replacement according to the group's current membership.
    pub(super) fn replace(&mut self, id: u64) {
        let Some(old) = self.replacing.get(&id).copied() else { return };
        let Some(own) = self.masters.get(&id).map(crate::master::Master::id) else { return };
        let group = self.leader().and_then(|leader| self.masters.get(&leader)).and_then(|master| {
            master.running.as_ref().map(|running| running.core.state().membership().clone())
        });
        match group {
            None => {}
            Some(group) if group.get(old).is_some() => {
                if self.leader() == Some(id) {
                    self.admin(&pb::TransferLeaderRequest::default());
                } else if self.all_are_voters_except(Some(id)) {
                    self.admin(&pb::RemoveMasterRequest { master: id.to_string(), dry_run: false });
                }
            }
            Some(_) if own == old => {
                self.crash_master(id, true);
                if let Some(master) = self.masters.get_mut(&id) {
                    master.wipe();
                }
                self.note(format!("master {id} was removed and rejoins with a new disk"));
            }
            Some(group) if group.get(own).is_some() => {
                self.replacing.remove(&id);
                return self.counter.counts.add(CountedEvent::Replacement, 1);
            }
            Some(_) => self.admin(&pb::AddMasterRequest { master: id.to_string(), ..Default::default() }),
        }
        self.after(RETRY_INTERVAL, Event::Replace { master: id });
    }

    pub(super) fn transfer_leader(&mut self, to: u64) {
        self.note(format!("leadership is being transferred to master {to}"));
        if let Some(leader) = self.leader()
            && self.rng.chance(200)
        {
            // The transfer request may be the last message to get through, or be lost itself.
            self.net.cut(NodeAddr::Master(leader), NodeAddr::Master(to));
            self.heal_later();
        }
        self.admin(&pb::TransferLeaderRequest { master: to.to_string(), dry_run: false });
    }

    /// Delivers an administrator's request to the leader.
    pub(super) fn admin<R: Rpc>(&mut self, request: &R) {
        let Some(leader) = self.leader() else { return };
        let body: Bytes = request.encode_to_vec().into();
        let header = Header { kind: R::KIND, ..Header::default() };
        let from = Principal::internal(Role::Admin, "mooseng");
        self.with_core(leader, |core, now| core.request(now, &from, ADMIN, header, body));
    }
}
