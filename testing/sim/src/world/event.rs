//! The simulator's events: their kinds, their dispatch to the handlers, and the hash that identifies a run.

use bytes::Bytes;
use mooseng_chunkserver::{BytesRead, fault};
use mooseng_master::core::StoreEffect;
use mooseng_protocol::frame::Header;
use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;
use mooseng_types::{CellId, ChunkCause, MasterId};
use prost::Message as _;

use super::{World, deliver, group, handshake, regions, rolling};
use crate::master::Master;
use crate::net::NodeAddr;
use crate::server::Requester;
use crate::task::ChunkRequest;

#[derive(Debug)]
pub(super) enum Event {
    Tick { master: u64, incarnation: u64 },
    Written { master: u64, incarnation: u64 },
    Flushed { master: u64, incarnation: u64, cell: CellId },
    Flush { master: u64 },
    Store { master: u64, incarnation: u64, cell: CellId, effect: StoreEffect },
    Raft { to: u64, conn: u64, frame: pb::RaftFrame },
    Hello(Box<handshake::Hello>),
    Rolling(rolling::Step),
    Region(regions::Step),
    Drain,
    PeerLost { master: u64, peer: u64 },
    Request { conn: u64, header: Header, body: Bytes },
    Frame { conn: u64, bytes: Bytes },
    Closed { conn: u64, master: u64, incarnation: u64 },
    Poll { task: u64 },
    Refused { task: u64, call: u64, why: CallError },
    ToServer { index: u32, requester: Requester, request: ChunkRequest },
    FromServer { requester: Requester, result: Result<Option<BytesRead>, CallError> },
    ForwardTimeout { index: u32, incarnation: u64, call: u64 },
    CleanIdle { index: u32 },
    StartMaster { master: u64 },
    StartServer { index: u32 },
    RestartServer { index: u32 },
    CutPower { tries: u32 },
    ResetClock { index: u32 },
    StartClient { number: usize },
    Fault,
    Heal,
    DiskFull { addr: NodeAddr, full: bool },
    Thaw { addr: NodeAddr, number: u64 },
    Snapshot(Box<group::Transfer>),
    SnapshotSent { cell: CellId, from: u64, from_incarnation: u64, peer: MasterId, arrived: bool },
    Replace { master: u64 },
    IsolateStep { leader: u64, last: bool },
}

impl World {
    pub(super) fn dispatch(&mut self, event: Event) {
        let Some(event) = self.unless_delayed(event).and_then(|event| self.unless_frozen(event)) else {
            return;
        };
        match event {
            Event::Tick { master, incarnation } => self.tick(master, incarnation),
            Event::Written { master, incarnation } => self.written(master, incarnation),
            Event::Flushed { master, incarnation, cell } => self.flushed(master, incarnation, cell),
            Event::Flush { master } => self.flush(master),
            Event::Store { master, incarnation, cell, effect } => {
                self.store_effect(master, incarnation, cell, effect)
            }
            Event::Raft { to, conn, frame } => self.receive_raft(to, conn, frame),
            Event::Rolling(step) => self.roll(step),
            Event::Region(step) => self.region_step(step),
            Event::Drain => self.drain(),
            Event::Hello(hello) => self.receive_hello(*hello),
            Event::PeerLost { master, peer } => {
                self.hang_up_on_peer(master, peer);
                if let Some(peer) = self.masters.get(&peer).map(Master::id) {
                    self.with_core(master, |core, now| core.peer_lost(now, peer));
                }
            }
            Event::Request { conn, header, body } => self.request(conn, header, body),
            Event::Frame { conn, bytes } => self.frame(conn, &bytes),
            Event::Closed { conn, master, incarnation } => {
                self.conns.remove(&conn);
                if self.masters.get(&master).is_some_and(|m| m.incarnation == incarnation) {
                    self.with_core(master, |core, now| core.closed(now, deliver::framed(conn)));
                }
            }
            Event::Poll { task } => self.poll(task),
            Event::Refused { task, call, why } => self.answer(task, call, Err(why)),
            Event::ToServer { index, requester, request } => self.serve(index, requester, request),
            Event::FromServer { requester, result } => self.served(requester, result),
            Event::ForwardTimeout { index, incarnation, call } => {
                let silent = fault(ChunkCause::Silent, "no answer");
                self.served(Requester::Server { index, incarnation, call }, Err(silent));
            }
            Event::CleanIdle { index } => self.clean_idle(index),
            Event::StartMaster { master } => self.start_master(master),
            Event::StartServer { index } => self.start_server(index),
            Event::RestartServer { index } => self.restart_server(index),
            Event::CutPower { tries } => self.cut_power_with_unsynced_data(tries),
            Event::ResetClock { index } => {
                if let Some(server) = self.servers.get_mut(&index) {
                    server.clock.borrow_mut().reset_wall();
                }
            }
            Event::StartClient { number } => self.start_client(number),
            Event::Fault => self.fault(),
            Event::Heal => self.heal(),
            Event::DiskFull { addr, full } => {
                if let Some(disk) = self.disk(addr) {
                    disk.set_full(full);
                }
            }
            Event::Thaw { addr, number } => self.thaw(addr, Some(number)),
            Event::Snapshot(transfer) => self.snapshot(*transfer),
            Event::SnapshotSent { cell, from, from_incarnation, peer, arrived } => {
                self.snapshot_sent(cell, from, from_incarnation, peer, arrived);
            }
            Event::Replace { master } => self.replace(master),
            Event::IsolateStep { leader, last } => self.isolate_step(leader, last),
        }
    }

    /// Adds an event to the hash of the run.
    pub(super) fn hash(&mut self, event: &Event) {
        let (tag, a, b) = match event {
            Event::Tick { master, incarnation } => (1, *master, *incarnation),
            Event::Written { master, incarnation } => (2, *master, *incarnation),
            Event::Flushed { master, incarnation, cell } => {
                (3, *master, *incarnation ^ u64::from(cell.raw()) << 48)
            }
            Event::Flush { master } => (4, *master, 0),
            Event::Raft { to, frame, .. } => (5, *to, u64::from(crc32c::crc32c(&frame.encode_to_vec()))),
            Event::PeerLost { master, peer } => (6, *master, *peer),
            Event::Request { conn, body, .. } => (7, *conn, u64::from(crc32c::crc32c(body))),
            Event::Frame { conn, bytes } => (8, *conn, u64::from(crc32c::crc32c(bytes))),
            Event::Closed { conn, master, .. } => (9, *conn, *master),
            Event::Poll { task } => (10, *task, 0),
            Event::Refused { task, call, .. } => (11, *task, *call),
            Event::ToServer { index, .. } => (12, u64::from(*index), 0),
            Event::FromServer { result, .. } => (13, u64::from(result.is_ok()), 0),
            Event::ForwardTimeout { index, call, .. } => (14, u64::from(*index), *call),
            Event::CleanIdle { index } => (15, u64::from(*index), 0),
            Event::StartMaster { master } => (16, *master, 0),
            Event::StartServer { index } => (17, u64::from(*index), 0),
            Event::StartClient { number } => (18, *number as u64, 0),
            Event::Fault => (19, 0, 0),
            Event::Heal => (20, 0, 0),
            Event::DiskFull { addr, full } => (21, addr.number(), u64::from(*full)),
            Event::Thaw { addr, number } => (22, addr.number(), *number),
            Event::Snapshot(_) => (23, 0, 0),
            Event::Replace { master } => (24, *master, 0),
            Event::SnapshotSent { from, peer, arrived, .. } => {
                (25, *from, peer.raw() << 1 | u64::from(*arrived))
            }
            Event::IsolateStep { leader, last } => (26, *leader, u64::from(*last)),
            Event::RestartServer { index } => (27, u64::from(*index), 0),
            Event::ResetClock { index } => (28, u64::from(*index), 0),
            Event::Rolling(_) => (30, 0, 0),
            Event::Drain => (31, 0, 0),
            Event::CutPower { tries } => (32, u64::from(*tries), 0),
            Event::Region(_) => (33, 0, 0),
            Event::Store { master, cell, .. } => (34, *master, cell.raw().into()),
            Event::Hello(hello) => (29, hello.from, hello.to),
        };
        let micros = u64::try_from(self.time.as_micros()).unwrap_or(u64::MAX);
        for number in [micros, tag, a, b] {
            self.trace = (self.trace ^ number).wrapping_mul(0x0000_0100_0000_01b3).rotate_left(17);
        }
    }
}
