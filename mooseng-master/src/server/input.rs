//! Feeds the core: accepts connections, reads their frames, and drains the inbox of the other threads.

use std::sync::Arc;

use mio::Token;
use mooseng_env::nonce;
use mooseng_protocol::frame::{FLAG_ONE_WAY, Frame};
use mooseng_protocol::handshake::{Acceptor, OPENING_MAX, PENDING_LIMIT};
use mooseng_protocol::pb;
use mooseng_protocol::rpc::Rpc as _;
use mooseng_protocol::rpc_metrics::Outcome;
use prost::Message as _;

use super::connection::Connection;
use super::snapshots::Snapshots;
use super::stream::{READ_MAX, ReadState};
use super::{Server, conn_of, grpc};
use crate::core::{ConnId, Now};
use crate::raft::log::Written;
use crate::service::reply_frame;
use crate::wire;

impl Server {
    pub(super) fn accept(&mut self) {
        while let Some((socket, peer)) = self.listener.next() {
            if self.connections.are_full() {
                self.metrics.rejections().unauthenticated(&peer, &"too many connections are open");
                continue;
            }
            let opening = Acceptor::new(self.clock.monotonic(), nonce());
            let secured = socket.accept_tls(&self.security.node().server_config());
            match secured.and_then(|()| self.connections.add((socket, peer), self.poll.registry(), opening)) {
                Ok(displaced) => displaced.into_iter().for_each(|token| self.displace(token)),
                Err(error) => tracing::warn!(%error, %peer, "failed to register a connection; closing it"),
            }
        }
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

    pub(super) fn serve(&mut self, now: Now, token: Token) {
        let Some(connection) = self.connections.get(token) else { return };
        let limit = if connection.principal().is_some() { READ_MAX } else { OPENING_MAX };
        let rest = connection.fill(&mut self.scratch, limit);
        if connection.speaks_http2() {
            return self.pass_to_gateway(token);
        }
        while let Some(frame) = self.connections.get(token).and_then(Connection::next_frame) {
            self.enter(now, token, frame);
        }
        match rest {
            ReadState::Nothing => {}
            ReadState::More => drop(self.readable.insert(token)),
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
        let header = frame.header;
        let is_peer = connection.is_master();
        if is_peer && Snapshots::takes(header.kind) {
            if let Err(error) = self.snapshots.take(token, header, frame.body) {
                self.inbox.answer(token, header, Err(error));
            }
            return;
        }
        if !is_peer || header.kind != pb::RaftFrame::KIND {
            self.load.count_request(now.mono);
            return self.core.request(now, &principal, conn_of(token), header, frame.body);
        }
        let batch = pb::RaftFrame::decode(frame.body).map_err(|error| error.to_string());
        match batch.and_then(|frame| wire::read(frame).map_err(|error| error.to_string())) {
            Ok(batch) => batch.into_iter().for_each(|batch| self.core.peer_messages(now, batch)),
            Err(error) => connection.fail(&error),
        }
    }

    pub(super) fn take_inbox(&mut self, now: Now) -> std::io::Result<()> {
        let written = self.inbox.take_written();
        self.written(now, written);
        self.take_store_events(now);
        let flushed = self.inbox.take_flushed();
        let events = self.inbox.take_snapshot_events();
        for (token, header, done) in events.answers {
            self.send(token, &reply_frame(header, done.as_ref().map(|()| &[][..])));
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
            self.core.scanned(now, found);
        }
        while let Some((kind, body, reply)) = self.inbox.take_request() {
            // The policy may have changed since the call's headers were checked, even in this turn.
            self.security.load(&mut self.core);
            if let Err(refusal) = self.gateway.relay().refuse_plaintext(grpc::CALLER) {
                drop(reply.send(Err(refusal)));
                continue;
            }
            let header = self.facade.enter(&self.metrics, kind, reply, now.mono);
            self.core.request(now, &self.facade.principal, ConnId::Facade(header.request), header, body);
        }
        Ok(())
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
