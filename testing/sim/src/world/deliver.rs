//! Delivers messages and performs their effects.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use mooseng_chunkserver::{BytesRead, Completion, Request, blame};
use mooseng_master::core::{ConnId, Effect, MasterCore, Now};
use mooseng_master::group::PeerMessages;
use mooseng_master::{group, service, wire};
use mooseng_protocol::frame::{self, FLAG_ERROR, FLAG_PUSH, Header};
use mooseng_protocol::pb;
use mooseng_protocol::principal::Principal;
use mooseng_protocol::status::{CallError, TransportError};
use mooseng_types::{CellId, ServerId};
use prost::Message as _;

use super::group::ADMIN;
use super::handshake::principal;
use super::{CLEAN_ROUND, Conn, CountedEvent, Event, TICK, World};
use crate::bug::Bug;
use crate::master::{Done, Performed};
use crate::net::NodeAddr;
use crate::server::{self, Forwarded, Requester};
use crate::task::{ChunkRequest, Reply, TaskCommand};

/// How long a chunkserver waits for the next one of a chain.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(1);
/// Extra timeout per further server in the chain, so that the predecessor of an unresponsive server reports first.
const FORWARD_TIMEOUT_BEHIND: Duration = Duration::from_millis(250);
/// The interval between a client's attempts to open a control connection.
const GREET_EVERY: Duration = Duration::from_secs(2);

impl World {
    /// Runs `dispatch` on a master's core, if its process is running, and performs the effects.
    pub(super) fn with_core(&mut self, id: u64, dispatch: impl FnOnce(&mut MasterCore, Now)) {
        if self.is_frozen(NodeAddr::Master(id)) {
            return;
        }
        let time = self.time;
        let Some(master) = self.masters.get_mut(&id) else { return };
        let now = master.now(time);
        let Some(running) = master.running.as_mut() else { return };
        dispatch(&mut running.core, now);
        running.core.end_turn(now);
        self.perform(id);
    }

    fn perform(&mut self, id: u64) {
        self.observe(id);
        let bug = self.bug;
        let Some(master) = self.masters.get_mut(&id) else { return };
        let (incarnation, now) = (master.incarnation, master.now(self.time));
        let Some(running) = master.running.as_mut() else { return };
        let Performed { effects, write, flush, installs } = running.perform(now, bug);
        let stalled = master.stalled_until > self.time;
        if installs {
            self.installs(id);
        }
        if write {
            let delay = if stalled {
                self.rng.ms(500, 3000)
            } else {
                self.rng.between(Duration::from_micros(100), self.slowest_disk)
            };
            self.after(delay, Event::Written { master: id, incarnation });
        }
        for cell in flush {
            let delay = self.rng.ms(1, 40);
            self.after(delay, Event::Flushed { master: id, incarnation, cell });
        }
        for effect in effects {
            match effect {
                Effect::Group(cell, effect) => self.perform_for_group(id, cell, effect),
                Effect::Desk(effect) => self.perform_for_service(id, effect),
                Effect::Send(to, messages) => self.send(id, to.number(), messages),
                Effect::Store(cell, effect) => self.begin_store_effect(id, cell, effect),
                // The simulator knows every address.
                Effect::Link(_) => {}
            }
        }
    }

    fn perform_for_group(&mut self, id: u64, cell: CellId, effect: group::Effect) {
        match effect {
            group::Effect::SendSnapshot(to, message) => self.send_snapshot(id, cell, to, message),
            group::Effect::OutOfService(why) => {
                self.report_violation(format!("state_machine_safety: master {id}, {cell}: {why}"));
            }
            // Disk effects are handled elsewhere, and the core has batched the messages.
            group::Effect::LeftBehind(_)
            | group::Effect::LostLog(_)
            | group::Effect::Relink
            | group::Effect::Send(..)
            | group::Effect::Persist(_)
            | group::Effect::Purge { .. }
            | group::Effect::Flush(..) => {}
        }
    }

    fn perform_for_service(&mut self, id: u64, effect: service::Effect) {
        match effect {
            service::Effect::Frame(conn, bytes) => self.send_frame(id, conn, bytes),
            service::Effect::Scan(..) => {
                self.report_violation(format!("master {id} started a scan without a request"))
            }
            service::Effect::Restart(..) => {
                self.report_violation(format!("master {id} restarted without a request"))
            }
            service::Effect::Cut(conn) => self.disconnect(id, conn),
            // The simulated client finds a new leader by asking.
            service::Effect::Announce(..) => {}
        }
    }

    /// Sends messages as wire frames, each of which may be lost or duplicated.
    pub(super) fn send(&mut self, from: u64, to: u64, messages: Vec<PeerMessages>) {
        let Some((conn, open)) = self.connection_to_peer(from, to) else { return };
        for frame in wire::frames(messages) {
            if self.net.loses_frame(from, to, &frame) {
                continue;
            }
            for time in self.net.message(self.time, NodeAddr::Master(from), NodeAddr::Master(to)) {
                self.at(time.max(open), Event::Raft { to, conn, frame: frame.clone() });
            }
        }
    }

    /// Delivers messages from another master.
    pub(super) fn receive_raft(&mut self, to: u64, conn: u64, frame: pb::RaftFrame) {
        if self.peers.is_shut(conn) {
            return;
        }
        match wire::read(frame) {
            Ok(messages) => self.with_core(to, |core, now| {
                messages.into_iter().for_each(|messages| core.peer_messages(now, messages));
            }),
            Err(error) => self.report_violation(format!("a master sent an undecodable message: {error}")),
        }
    }

    fn send_frame(&mut self, from: u64, conn: ConnId, bytes: Vec<u8>) {
        if conn == ADMIN {
            return self.operator_reply(&bytes);
        }
        let ConnId::Framed(conn) = conn else {
            return self.report_violation("a master replied on a non-framed connection".into());
        };
        let conn = conn as u64;
        let Some(known) = self.conns.get(&conn).copied().filter(|known| !known.broken) else { return };
        let Some(slot) = self.tasks.get(&known.task) else { return };
        match self.net.stream(self.time, NodeAddr::Master(from), slot.addr) {
            Some(time) => self.at(time, Event::Frame { conn, bytes: bytes.into() }),
            None => self.break_conn(conn),
        }
    }

    fn break_conn(&mut self, conn: u64) {
        if let Some(conn) = self.conns.get_mut(&conn) {
            conn.broken = true;
        }
    }

    pub(super) fn tick(&mut self, id: u64, incarnation: u64) {
        if self.masters.get(&id).is_none_or(|m| m.incarnation != incarnation || m.running.is_none()) {
            return;
        }
        self.with_core(id, |core, now| {
            core.tick(now);
            core.catch_up(now);
        });
        self.tend_backlogs(id, incarnation);
        if self.time.as_millis() % GREET_EVERY.as_millis() < TICK.as_millis() {
            self.greet_clients(id);
        }
        self.after(TICK, Event::Tick { master: id, incarnation });
    }

    pub(super) fn written(&mut self, id: u64, incarnation: u64) {
        let bug = self.bug;
        let time = self.time;
        let Some(master) = self.masters.get_mut(&id).filter(|m| m.incarnation == incarnation) else { return };
        let now = master.now(time);
        let Some(running) = master.running.as_mut() else { return };
        match running.written(now, &mut master.rows, bug) {
            Done::Written(entries) => {
                self.appended(id, &entries);
                self.with_core(id, |_, _| {});
            }
            // A full disk ends only the process; a blown fuse cuts the machine's power.
            Done::Died => {
                let power = self.disk(NodeAddr::Master(id)).is_none_or(crate::disk::FusedDisk::blown);
                self.crash_master(id, power);
            }
        }
    }

    pub(super) fn flushed(&mut self, id: u64, incarnation: u64, cell: CellId) {
        let Some(master) = self.masters.get_mut(&id).filter(|m| m.incarnation == incarnation) else { return };
        if master.disk.is_full() && master.rng.chance(700) {
            // As with the real store, a failed write of rows ends the process.
            return self.crash_master(id, false);
        }
        let now = master.now(self.time);
        master.flushed(now, cell);
        self.with_core(id, |_, _| {});
    }

    pub(super) fn flush(&mut self, id: u64) {
        self.with_core(id, |core, now| core.flush(now.mono));
        let next = self.rng.ms(200, 1500);
        self.after(next, Event::Flush { master: id });
    }

    pub(super) fn request(&mut self, conn: u64, header: Header, body: Bytes) {
        let Some(known) = self.conns.get_mut(&conn) else { return };
        let (task, id, addr) = (known.task, known.master, known.addr);
        let Some(master) = self.masters.get(&id) else { return };
        let here = *known.incarnation.get_or_insert(master.incarnation);
        if master.running.is_none() || here != master.incarnation {
            // The machine either refuses the connection or does not respond.
            if self.rng.chance(500) {
                let delay = self.rng.ms(1, 5);
                let why = CallError::Unavailable { message: "connection refused".into() };
                self.after(delay, Event::Refused { task, call: header.request, why });
            }
            return self.break_conn(conn);
        }
        if let Err(why) = self.admit(conn) {
            return self.refuse(conn, header.request, why);
        }
        self.observe_served(conn);
        let from = Principal { client: self.client_id(task), ..principal(addr) };
        self.with_core(id, |core, now| core.request(now, &from, framed(conn), header, body));
    }

    pub(super) fn frame(&mut self, conn: u64, bytes: &[u8]) {
        let Some(known) = self.conns.get(&conn).copied().filter(|known| !known.broken) else { return };
        let Ok(Some(frame)) = frame::decode(&mut BytesMut::from(bytes)) else {
            return self.report_violation("a master sent a frame that does not decode".into());
        };
        if frame.header.flags & FLAG_PUSH != 0 {
            if let Some(slot) = self.tasks.get(&known.task) {
                slot.task.port.push(known.master, frame.header.kind, frame.body);
            }
            return self.poll(known.task);
        }
        if let Some(slot) = self.tasks.get(&known.task).filter(|_| self.net.wan.is_some()) {
            slot.task.port.deliver_index(
                frame.header.request,
                pb::ReplyIndex::decode(frame.body.clone()).unwrap_or_default(),
            );
        }
        let answer = if frame.header.flags & FLAG_ERROR != 0 {
            match pb::ErrorReply::decode(frame.body) {
                Ok(reply) => Err(CallError::from_reply(reply)),
                Err(error) => Err(CallError::Rejected { message: error.to_string() }),
            }
        } else {
            Ok(Reply::Master(frame.body))
        };
        self.answer(known.task, frame.header.request, answer);
    }

    pub(super) fn answer(&mut self, task: u64, call: u64, answer: Result<Reply, CallError>) {
        if let Some(slot) = self.tasks.get(&task) {
            slot.task.port.deliver(call, answer);
            self.poll(task);
        }
    }

    pub(super) fn poll(&mut self, task: u64) {
        let time = self.time;
        let Some(slot) = self.tasks.get_mut(&task) else { return };
        let ended = slot.task.poll(time);
        let (addr, commands) = (slot.addr, slot.task.port.take_commands());
        for command in commands {
            self.execute(task, addr, command);
        }
        if ended {
            self.tasks.remove(&task);
            if let NodeAddr::Client(number) = addr
                && let Ok(number) = usize::try_from(number)
                && self.clients.remove(&number).is_some()
            {
                self.after(Duration::from_millis(50), Event::StartClient { number });
            }
        }
    }

    fn execute(&mut self, task: u64, addr: NodeAddr, command: TaskCommand) {
        match command {
            TaskCommand::WakeAt(time) => self.at(time, Event::Poll { task }),
            TaskCommand::Note(line) => self.note(format!("{addr:?} {line}")),
            TaskCommand::CopyEvent(event) => self.check_copy_event(addr, &event),
            TaskCommand::HangUp(master) => self.hang_up(task, addr, master),
            TaskCommand::ToMaster { call, master, kind, body } => {
                self.learn_client_id(task, kind, &body);
                let Some(conn) = self.conn(task, master) else { return };
                let is_broken = self.conns.get(&conn).is_none_or(|conn| conn.broken);
                if is_broken || self.net.loses_request(addr, master, kind) {
                    return;
                }
                let header = Header { kind, request: call, ..Header::default() };
                match self.net.stream(self.time, addr, NodeAddr::Master(master)) {
                    Some(time) => self.at(time, Event::Request { conn, header, body: body.into() }),
                    None => self.break_conn(conn),
                }
            }
            TaskCommand::ToServer { call, address, request } => {
                let Some(index) = server::index_of(&address) else { return };
                if let Some(time) = self.net.stream(self.time, addr, NodeAddr::Server(index)) {
                    self.at(
                        time,
                        Event::ToServer { index, requester: Requester::Task { task, call }, request },
                    );
                }
            }
        }
    }

    fn conn(&mut self, task: u64, master: u64) -> Option<u64> {
        if let Some(conn) = self.links.get(&(task, master)) {
            return Some(*conn);
        }
        let slot = self.tasks.get(&task)?;
        let (addr, levels) = (slot.addr, slot.levels);
        self.next_conn += 1;
        let conn = Conn { task, master, incarnation: None, addr, levels, greeted: false, broken: false };
        self.conns.insert(self.next_conn, conn);
        self.links.insert((task, master), self.next_conn);
        Some(self.next_conn)
    }

    pub(super) fn hang_up(&mut self, task: u64, addr: NodeAddr, master: u64) {
        let Some(conn) = self.links.remove(&(task, master)) else { return };
        let Some(known) = self.conns.get_mut(&conn) else { return };
        // Requests in flight still arrive; replies do not.
        known.broken = true;
        if let Some(incarnation) = known.incarnation
            && let Some(time) = self.net.stream(self.time, addr, NodeAddr::Master(master))
        {
            self.at(time, Event::Closed { conn, master, incarnation });
        }
    }

    pub(super) fn serve(&mut self, index: u32, requester: Requester, mut request: ChunkRequest) {
        let Some(server) = self.servers.get(&index) else { return };
        let served = server.serve(self.time, &request);
        if self.detail {
            let result = served.as_ref().map(|served| served.as_ref().map(|_| "done"));
            let line = format!("server {index} {}: {result:?}", request.brief());
            self.log.push(format!("{:>10.3?} {line}", self.time));
        }
        let Some(result) = served else {
            if self.rng.chance(500) {
                let refused = TransportError::Closed { peer: server::address(index) };
                self.reply(index, requester, Err(refused.into()));
            }
            return;
        };
        if server.disk.blown() {
            return self.crash_server(index, true);
        }
        let is_delivered = result.is_ok() && matches!(&request.what, Request::Deliver(piece) if piece.last);
        self.counter.counts.add(CountedEvent::Delivery, u64::from(is_delivered));
        let (incarnation, was_full) = (server.incarnation, result.is_err() && server.disk.is_full());
        self.record_write(&request.what, was_full);
        let next = match request.what.take_next() {
            Ok(Some(next)) => next,
            Ok(None) => return self.reply(index, requester, result),
            Err(error) => return self.reply(index, requester, Err(error)),
        };
        let region = |index| self.region_of(NodeAddr::Server(index));
        if self.bug == Some(Bug::SkipRemoteCopy)
            && server::index_of(&next.address).map(region) != Some(region(index))
        {
            return self.reply(index, requester, result);
        }
        self.next_conn += 1;
        let call = self.next_conn;
        let mut completion = Completion::new(true);
        // The request is not complete: the next server must reply too.
        drop(completion.finish_local(result.map(drop)));
        let forwarded = Forwarded { requester, completion, next: next.server };
        if let Some(server) = self.servers.get_mut(&index) {
            server.forwarded.insert(call, forwarded);
        }
        let longer = if self.bug == Some(Bug::BlameTheFirst) { 4 } else { 1 };
        let behind = u32::try_from(request.what.downstream_count()).unwrap_or(u32::MAX);
        let timeout = FORWARD_TIMEOUT * longer
            + FORWARD_TIMEOUT_BEHIND * behind
            + self.stretched.rtt_max * (1 + behind);
        self.after(timeout, Event::ForwardTimeout { index, incarnation, call });
        let Some(to) = server::index_of(&next.address) else { return };
        if let Some(time) = self.net.stream(self.time, NodeAddr::Server(index), NodeAddr::Server(to)) {
            let requester = Requester::Server { index, incarnation, call };
            self.at(time, Event::ToServer { index: to, requester, request });
        }
    }

    fn reply(&mut self, from: u32, requester: Requester, result: Result<Option<BytesRead>, CallError>) {
        let to = match requester {
            Requester::Task { task, .. } => self.tasks.get(&task).map(|slot| slot.addr),
            Requester::Server { index, .. } => Some(NodeAddr::Server(index)),
        };
        let worked = self.rng.between(Duration::from_micros(100), self.slowest_disk);
        if let Some(to) = to
            && let Some(time) = self.net.stream(self.time + worked, NodeAddr::Server(from), to)
        {
            self.at(time, Event::FromServer { requester, result });
        }
    }

    pub(super) fn served(&mut self, requester: Requester, result: Result<Option<BytesRead>, CallError>) {
        match requester {
            Requester::Task { task, call } => self.answer(task, call, result.map(Reply::Server)),
            Requester::Server { index, incarnation, call } => {
                let server = self.servers.get_mut(&index).filter(|server| server.incarnation == incarnation);
                let Some(mut done) = server.and_then(|server| server.forwarded.remove(&call)) else { return };
                let behind = result.map(drop).map_err(|error| blame(ServerId::from_raw(done.next), error));
                if let Some(outcome) = done.completion.finish_downstream(behind) {
                    self.reply(index, done.requester, outcome.map(|()| None));
                }
            }
        }
    }

    pub(super) fn clean_idle(&mut self, index: u32) {
        let Some(server) = self.servers.get(&index) else { return };
        let compacted = server.compacted_bytes();
        server.housekeeping(self.time);
        self.counter.counts.add(CountedEvent::Compaction, u64::from(server.compacted_bytes() > compacted));
        if server.disk.blown() {
            self.crash_server(index, true);
        }
        self.after(CLEAN_ROUND, Event::CleanIdle { index });
    }
}

/// Returns the core's id for a connection.
pub(super) fn framed(conn: u64) -> ConnId {
    ConnId::Framed(usize::try_from(conn).unwrap_or(usize::MAX))
}
