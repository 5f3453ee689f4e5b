//! Feeds the core: accepts connections, reads their frames, and drains the inbox of the other threads.
//!
//! A *lane* is the queue of readable connections of one kind of peer (`ready`). In each turn of the loop, every lane
//! but that of the masters is served for at most one time *slice*.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mio::Token;
use mooseng_env::nonce;
use mooseng_protocol::frame::{FLAG_ONE_WAY, Frame};
use mooseng_protocol::handshake::{Acceptor, OPENING_MAX, PENDING_LIMIT};
use mooseng_protocol::rpc::Rpc as _;
use mooseng_protocol::rpc_metrics::Outcome;
use mooseng_protocol::transport::Socket;
use mooseng_protocol::{pb, schema};
use prost::Message as _;

use super::backups::Backups;
use super::connection::Connection;
use super::ready::{Lane, SLICE};
use super::snapshots::Snapshots;
use super::stream::{READ_MAX, ReadState};
use super::{Server, conn_of, grpc};
use crate::core::{ConnId, Now};
use crate::raft::log::Written;
use crate::service::reply_frame;
use crate::wire;

impl Server {
    /// Continues the handshakes that have begun, and then begins new ones until the slice is over. The others stay in the
    /// listen backlog, where they cost nothing and their timeout has not begun.
    pub(super) fn serve_handshakes(&mut self) {
        self.serve_lane(Lane::Handshakes);
        if !self.listener.has_waiting() {
            return;
        }
        let mut now = self.clock.monotonic();
        // Peers that keep their handshakes busy must not lock out all others, so each turn accepts at least one.
        let until = if self.connections.ready().len(Lane::Handshakes) == 0 { now + SLICE } else { now };
        while let Some(accepted) = self.listener.accept(now) {
            self.begin_handshake(accepted, now);
            now = self.clock.monotonic();
            if now >= until {
                break;
            }
        }
        if let Some(since) = self.listener.waiting_since() {
            self.core.service.cluster.connections_wait(since, now);
        }
    }

    fn begin_handshake(&mut self, (socket, peer): (Socket, SocketAddr), now: Duration) {
        let token = self.connections.next_token();
        let opening = Acceptor::new(now, nonce());
        let secured = socket.accept_tls(&self.security.node().server_config());
        match secured.and_then(|()| self.connections.add((socket, peer), self.poll.registry(), opening)) {
            Ok(displaced) => displaced.into_iter().for_each(|token| self.displace(token)),
            Err(error) => tracing::warn!(%error, %peer, "failed to register a connection; closing it"),
        }
        self.serve(token, Duration::MAX);
    }

    fn displace(&mut self, token: Token) {
        if let Some(connection) = self.connections.get(token) {
            // Closing it also counts it as unauthenticated.
            self.metrics.rejections().denied(
                PENDING_LIMIT,
                &connection.peer(),
                &"too many handshakes are pending",
            );
        }
        self.close(token);
    }

    /// Serves the readable connections of a lane in turn, each at most once, until the lane's time is up.
    pub(super) fn serve_lane(&mut self, lane: Lane) {
        let waiting = self.connections.ready().len(lane);
        if waiting == 0 {
            return;
        }
        let until = if lane == Lane::Masters { Duration::MAX } else { self.clock.monotonic() + SLICE };
        for _ in 0..waiting {
            let Some(token) = self.connections.dequeue(lane) else { return };
            // The frames of a handshake are few, and may change how the following bytes are read.
            self.serve(token, if lane == Lane::Handshakes { Duration::MAX } else { until });
            if self.clock.monotonic() >= until {
                return;
            }
        }
    }

    /// Serves the clients' connections in their fair order, until the lane's time is up or the queue ends the turn.
    pub(super) fn serve_clients(&mut self) {
        let waiting = self.connections.ready().len(Lane::Clients);
        self.connections.client_queue().begin_turn();
        let mut now = self.clock.monotonic();
        let until = now + SLICE;
        for _ in 0..waiting {
            let Some(next) = self.connections.dequeue_client() else { return };
            let begun = now;
            self.serve(next.item, until.min(begun.saturating_add(next.time)));
            now = self.clock.monotonic();
            self.connections.client_queue().charge(next.client, now.saturating_sub(begun), now);
            if now >= until {
                return;
            }
        }
    }

    /// Handles a connection's frames, at least one, until the time `until`.
    fn serve(&mut self, token: Token, until: Duration) {
        let Some(connection) = self.connections.get(token) else { return };
        let limit = if connection.principal().is_some() { READ_MAX } else { OPENING_MAX };
        let rest = connection.fill(&mut self.scratch, limit);
        if connection.speaks_http2() {
            return self.pass_to_gateway(token);
        }
        // Read the clock after the socket. With a time from before a request's arrival, an expired lease could look
        // valid.
        let mut now = self.now();
        while let Some(frame) = self.connections.get(token).and_then(Connection::next_frame) {
            self.enter(now, token, frame);
            now = self.now();
            if now.mono >= until
                && self.connections.get(token).is_some_and(|connection| connection.postpone_frames(rest))
            {
                return self.connections.enqueue(token);
            }
        }
        match rest {
            ReadState::Nothing => {}
            ReadState::More => self.connections.enqueue(token),
            ReadState::End => {
                self.count_tls_failure(token);
                self.close(token);
            }
        }
    }

    fn pass_to_gateway(&mut self, token: Token) {
        if let Some(connection) = self.connections.remove(token, self.poll.registry()) {
            let (socket, received) = connection.into_socket();
            self.gateway.adopt(Arc::new(socket), &received);
        }
    }

    /// Handles a frame and records it in the RPC metrics. A one-way frame counts as finished once it is handled.
    fn enter(&mut self, now: Now, token: Token, frame: Frame) {
        let header = frame.header;
        if header.flags & FLAG_ONE_WAY == 0 {
            if let Some(connection) = self.connections.get(token) {
                connection.in_flight().enter(&self.metrics, header, now.mono);
            }
            return self.frame(now, token, frame);
        }
        let begun = self.clock.monotonic();
        let entered = self.metrics.enter(header.kind, begun);
        self.frame(now, token, frame);
        let kept = self.connections.get(token).is_some_and(|connection| !connection.has_failed());
        let outcome = if kept { Outcome::Done } else { Outcome::Refused };
        self.metrics.leave(entered, outcome, self.clock.monotonic());
    }

    fn frame(&mut self, now: Now, token: Token, frame: Frame) {
        let Some(connection) = self.connections.get(token) else { return };
        let Some(principal) = connection.principal().map(Arc::clone) else {
            return self.authenticate(now, token, &frame);
        };
        connection.record_use(now.mono);
        let header = frame.header;
        let is_peer = connection.is_master();
        if [pb::OpenSessionRequest::KIND, pb::ResumeSessionRequest::KIND].contains(&header.kind) {
            // These requests direct a session's pushes to their connection.
            self.connections.pin(token);
        }
        if is_peer && Snapshots::takes(header.kind) {
            if let Err(error) = self.snapshots.take(token, header, frame.body) {
                self.inbox.answer(token, header, Err(error));
            }
            return;
        }
        if Backups::takes(header.kind)
            && principal.may_send(header.kind).is_ok()
            && principal.export().is_none()
        {
            return self.backup_request(now, token, frame);
        }
        if header.kind == schema::EchoRequest::KIND && principal.may_send(header.kind).is_ok() {
            return self.answer_echo(now, token, frame);
        }
        if header.kind == schema::CheckPathsRequest::KIND && principal.may_send(header.kind).is_ok() {
            return self.queue_check(token, frame);
        }
        if !is_peer || header.kind != pb::RaftFrame::KIND {
            self.load.count_request(now.mono);
            return self.core.request(now, &principal, conn_of(token), header, frame.body);
        }
        let batch = pb::RaftFrame::decode(frame.body).map_err(|error| error.to_string());
        match batch.and_then(|frame| wire::read(frame).map_err(|error| error.to_string())) {
            Ok(batch) => batch.into_iter().for_each(|batch| self.core.peer_messages(now, batch)),
            Err(error) => {
                if let Some(connection) = self.connections.get(token) {
                    connection.fail(&error);
                }
            }
        }
    }

    pub(super) fn take_inbox(&mut self, now: Now) -> std::io::Result<()> {
        let written = self.inbox.take_written();
        self.written(now, written);
        self.take_store_events(now);
        let flushed = self.inbox.take_flushed();
        let events = self.inbox.take_snapshot_events();
        for (token, header, done) in events.answers {
            self.send(token, &reply_frame(header, done.as_deref()));
        }
        for (cell, peer, arrived) in events.sent {
            self.core.snapshot_sent(cell, peer, arrived);
            self.snapshots.gone(&mut self.core, peer);
        }
        for arrived in events.arrived.into_values() {
            self.snapshot_arrived(now, arrived)?;
        }
        // This comes after the arrivals, so that a snapshot waiting for the flush is superseded by a later one.
        for cell in flushed {
            self.core.flushed(now, cell);
        }
        if let Some(found) = self.inbox.take_scanned() {
            self.core.scan_ended(now, found);
        }
        for ((cell, peer), block) in self.inbox.take_blocks() {
            self.core.backlog_read(cell, peer, block);
        }
        // The wake-up may have been for a facade request. This turn may serve no clients, so the flag stays set until
        // `serve_facade` has emptied the inbox.
        self.facade.has_waiting = true;
        Ok(())
    }

    /// Handles the facade's requests for one time slice.
    pub(super) fn serve_facade(&mut self) {
        let mut until = None;
        while let Some((kind, body, reply)) = self.inbox.take_request() {
            let now = self.now();
            // The policy may have changed since the call's headers were checked, even in this turn.
            self.security.load(&mut self.core);
            if let Err(refusal) = self.gateway.relay().refuse_plaintext(grpc::CALLER) {
                drop(reply.send(Err(refusal)));
                continue;
            }
            let header = self.facade.enter(&self.metrics, kind, reply, now.mono);
            self.core.request(now, &self.facade.principal, ConnId::Facade(header.request), header, body);
            if self.clock.monotonic() >= *until.get_or_insert(now.mono + SLICE) {
                return;
            }
        }
        self.facade.has_waiting = false;
    }

    pub(super) fn written(&mut self, now: Now, written: Written) {
        for (cell, number) in written.batches {
            self.core.persisted(cell, number);
        }
        for (cell, index) in written.holders {
            self.core.release_log(now, cell, index);
        }
    }
}
