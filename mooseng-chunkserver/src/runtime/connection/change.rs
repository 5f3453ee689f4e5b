//! Serves a write, a sync or a truncation as one member of a chain.
//!
//! 1. The connection's reader receives the payload.
//! 2. It queues the change for the copy's disk, whose thread runs `service/change.rs`.
//! 3. It forwards the request to the next server, without waiting for the disk.
//! 4. A [`PendingReply`] answers the sender when both the disk and the next server have finished. An acknowledgement
//!    therefore covers this copy and all that follow it.

use std::io::IoSlice;
use std::sync::Arc;

use mooseng_env::Buffer;
use mooseng_protocol::pb;
use mooseng_protocol::status::TransportError;
use mooseng_protocol::transport::FrameReader;

use super::{Connection, Failure, is_hung_up, payload, stopping};
use crate::runtime::outbox::InFlight;
use crate::runtime::pending_reply::{PendingReply, check_responsive};
use crate::runtime::trace::Awaited;
use crate::service::change::Change;
use crate::service::request::Request;

impl Connection {
    /// Receives the payload of a change, queues the change for its disk, and forwards `request` to the next server.
    pub(super) fn change(
        &self,
        in_flight: InFlight,
        reader: &mut FrameReader,
        request: &Request,
        change: Change,
        next_server: Option<pb::ServerAddress>,
    ) -> Result<(), Failure> {
        let store = &self.service.store;
        let (disk, ticket) = change.disk_and_ticket(store);
        let pool = self.service.pools.get(disk).ok_or_else(stopping)?;
        check_responsive(&store.disks()[disk])?;

        let payload = if request.has_payload() {
            // Each position in a chain has its own buffers, or servers that forward in a circle could deadlock.
            let downstream = request.downstream_count() + usize::from(next_server.is_some());
            let buffers = pool.write_buffers(downstream, reader.payload_left());
            let buffer = payload::receive(reader, buffers)?;
            self.service.rpc_metrics.byte_counters().received(buffer.len());
            Some(Arc::new(buffer))
        } else {
            None
        };

        // The sender may have given up this connection and repeated the request on a new one. Running it here too could
        // undo a later write. The turn lasts until the change is queued and forwarded, so that no repetition passes it.
        // There is no turn if a later connection of the same chain link has carried a change (`link_order.rs`).
        let turn = self.order.admit();
        if turn.is_none() || self.is_replaced() {
            return Err(Failure::Connection(TransportError::Closed { peer: reader.peer().to_owned() }));
        }

        let reply = PendingReply::new(Arc::clone(&self.outbox), in_flight, request, next_server.is_some());
        // If the disk hangs, its watchdog fails the reply.
        let reply_number = self.service.replies[disk].add(&reply);

        // The local change is queued first, so that it overlaps with forwarding.
        let job = self.local_job(change, payload.clone(), disk, reply_number);
        if pool.submit(ticket, job).is_err() {
            self.service.replies[disk].finish(reply_number, Err(stopping()));
            // Nothing is forwarded, so the reply must not wait for the next server.
            reply.finish_downstream(Ok(()));
            return Ok(());
        }
        if let Some(next_server) = &next_server {
            self.forward(next_server, request, payload.as_deref(), reply);
        }
        Ok(())
    }

    /// Returns the job that applies a change on its disk's thread, and passes the result to the pending reply.
    fn local_job(
        &self,
        change: Change,
        payload: Option<Arc<Buffer>>,
        disk: usize,
        reply_number: u64,
    ) -> impl FnOnce() + Send + use<> {
        let service = Arc::clone(&self.service);
        let wait = self.trace.wait();
        let announcement = change.announce();
        move || {
            let bytes = payload.as_deref().map_or(&[][..], |buffer| buffer);
            let awaited = Awaited::Disk(service.store.disks()[disk].root());
            let result =
                wait.run(awaited, || change.execute(&service.store, service.clock.monotonic(), bytes));
            drop(announcement);
            service.replies[disk].finish(reply_number, result);
        }
    }

    /// Sends a request down the chain. Its progress and its result go to `reply`.
    fn forward(
        &self,
        next_server: &pb::ServerAddress,
        request: &Request,
        payload: Option<&Buffer>,
        reply: Arc<PendingReply>,
    ) {
        let slice = payload.map(|bytes| IoSlice::new(bytes));
        let wait = self.trace.wait();
        let awaited = Awaited::NextServer(next_server.server);

        // Without these reports, the sender would take a slow link further down for a dead server.
        let progressing = Arc::clone(&reply);
        let on_progress = Arc::new(move || progressing.report_progress());
        let on_result = move |result| {
            wait.end(awaited);
            reply.finish_downstream(result);
        };
        self.service.chain.forward(
            next_server,
            self.routing,
            request,
            slice.as_slice(),
            on_progress,
            on_result,
        );
    }

    /// Whether this connection is closed and its sender may have opened another. Requests that were still buffered are
    /// repeated there, so running them here too could undo a later write.
    fn is_replaced(&self) -> bool {
        let accepted = self.service.counters.accepted.get();
        let previously_accepted = self.accepted.replace(accepted);
        // Only a newly accepted connection can be the replacement, so most changes need no system call.
        previously_accepted != accepted && is_hung_up(&self.socket)
    }
}
