//! Performs the core's effects: log writes, flushes, snapshots and outgoing frames.

use std::io;

use mio::Token;
use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;
use mooseng_types::CellId;
use prost::Message as _;

use super::snapshots::switch_store;
use super::{Ended, Server, conn_of, scan};
use crate::core::{ConnId, Effect};
use crate::data_dir::{record_lost_log, take_out_of_service};
use crate::raft::Persist;
use crate::raft::log::Work;
use crate::{group, service, wire};

/// Asks the process to restart if `instance` is its own random id. A restarted process has a new id, so a repeated
/// request is harmless.
fn restart(instance: u64) -> Result<pb::RestartReply, CallError> {
    let embedded = || CallError::Rejected { message: "this master is part of another program".into() };
    let status = mooseng_env::restart::request(instance).ok_or_else(embedded)?;
    let version = env!("CARGO_PKG_VERSION").into();
    Ok(pb::RestartReply { instance: status.instance, refusal: status.refusal, version })
}

impl Server {
    pub(super) fn perform(&mut self) -> io::Result<()> {
        for effect in self.core.take_effects() {
            match effect {
                Effect::Group(cell, effect) => self.perform_for_group(cell, effect)?,
                Effect::Desk(effect) => self.perform_for_service(effect),
                Effect::Send(to, batch) => {
                    for frame in &wire::frames(batch) {
                        self.heartbeats.peers().send(to, frame);
                    }
                }
                // The queue holds one item per cell, and a cell submits one at a time.
                Effect::Store(cell, effect) => drop(self.stores.send((cell, effect))),
                Effect::Link(masters) => self.heartbeats.peers().relink(&masters, self.poll.registry()),
            }
        }
        self.heartbeats.peers().flush(self.poll.registry());
        let broken = self.connections.flush(self.poll.registry());
        for token in broken {
            self.close(token);
        }
        Ok(())
    }

    fn perform_for_group(&mut self, cell: CellId, effect: group::Effect) -> io::Result<()> {
        match effect {
            group::Effect::Persist(batch) => self.persist(cell, batch),
            group::Effect::SendSnapshot(to, message) => {
                self.snapshots.want(&mut self.core, to, cell, message)
            }
            // The core has merged these effects across all groups.
            group::Effect::Relink | group::Effect::Send(..) => {}
            group::Effect::LeftBehind(why) => take_out_of_service(&self.data, &why)?,
            group::Effect::LostLog(why) => {
                record_lost_log(&self.data, &why)?;
                self.ended = Ended::LostLog;
                self.inbox.stop();
            }
            group::Effect::OutOfService(why) => {
                take_out_of_service(&self.data, &why)?;
                return Err(io::Error::other(why));
            }
            group::Effect::Purge { index, term } => self.log.submit(cell, Work::Purge { index, term }),
            // The flusher's queue holds one batch per group, and a group submits one at a time.
            group::Effect::Flush(store, batch) => drop(self.flusher.send((cell, store, batch))),
        }
        Ok(())
    }

    fn perform_for_service(&mut self, effect: service::Effect) {
        match effect {
            service::Effect::Frame(ConnId::Facade(number), bytes) => {
                self.facade.answer(&self.metrics, number, &bytes, self.clock.monotonic());
            }
            service::Effect::Frame(ConnId::Framed(token), bytes) => self.send(Token(token), &bytes),
            service::Effect::Cut(ConnId::Framed(token)) => {
                if let Some(connection) = self.connections.get(Token(token)) {
                    connection.close_when_sent();
                }
            }
            // A gRPC facade request has no connection of its own to close.
            service::Effect::Cut(ConnId::Facade(_)) => {}
            service::Effect::Restart(conn, header, instance) => {
                let reply = restart(instance).map(|reply| reply.encode_to_vec());
                self.perform_for_service(service::Effect::Frame(
                    conn,
                    service::reply_frame(header, reply.as_deref()),
                ));
            }
            service::Effect::Announce(cell, bytes) => self.connections.announce(cell, &bytes),
            service::Effect::Scan(store, scan, rows, cell) => {
                scan::start(&self.threads, &self.inbox, store, scan, rows, cell);
            }
        }
    }

    /// Passes a batch to the log writer, or keeps it for a direct write at the end of the turn.
    fn persist(&mut self, cell: CellId, batch: Persist) {
        // Only a single batch is written directly. With a second one, both go to the log writer, in order.
        if let Some((cell, before)) = self.unwritten.take() {
            self.log.submit(cell, Work::Append(before));
        } else if batch.snapshot.is_none() && self.may_write_directly() {
            self.unwritten = Some((cell, batch));
            return;
        }
        // A batch with a snapshot also switches to the store that was received for it.
        let incoming = batch.snapshot.and_then(|_| self.incoming.remove(&cell));
        let work = match incoming {
            Some(dir) => {
                let place = self.place.of(cell);
                Work::Install(Box::new(move || switch_store(&place, &dir)), batch)
            }
            None => Work::Append(batch),
        };
        self.log.submit(cell, work);
    }

    pub(super) fn send(&mut self, token: Token, bytes: &[u8]) {
        if let Some(connection) = self.connections.get(token) {
            let now = self.clock.monotonic();
            connection.in_flight().answered(&self.metrics, bytes, now);
            connection.record_use(now);
            connection.send(bytes);
        }
    }

    pub(super) fn close(&mut self, token: Token) {
        if let Some(mut connection) = self.connections.remove(token, self.poll.registry()) {
            if connection.is_master() {
                self.snapshots.closed(token);
            }
            if connection.is_unidentified() {
                self.metrics.rejections().unauthenticated(&connection.peer(), &"it did not authenticate");
            }
            let now = self.now();
            connection.in_flight().lost(&self.metrics, now.mono);
            self.core.closed(now, conn_of(token));
        }
    }
}
