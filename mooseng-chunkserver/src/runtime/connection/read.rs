//! Serves the read of one copy or shard: queues it for its disk, whose thread reads it and queues the reply.

use std::sync::Arc;
use std::time::Duration;

use mooseng_env::BufferPool;
use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;

use super::{Connection, is_hung_up, stopping};
use crate::runtime::outbox::{InFlight, Outbox, Reply};
use crate::runtime::pending_reply::check_responsive;
use crate::runtime::trace::Awaited;
use crate::service::request::Read;
use crate::service::short_circuit::ShortCircuitRequest;
use crate::store::{ReadBytes, ReadResult};

/// After a read has waited this long for its disk, a system call checks that its client still waits.
const LONG_QUEUED: Duration = Duration::from_secs(1);

impl Connection {
    /// Queues a read for its disk.
    pub(super) fn read(&self, in_flight: InFlight, read: Read) -> Result<(), CallError> {
        // An error sends the client to another copy at once. A hung disk would make it wait for its timeout.
        check_responsive(read.chunk.disk())?;
        let pool = self.service.pool(&read.chunk).ok_or_else(stopping)?;
        let ticket = read.ticket();

        let service = Arc::clone(&self.service);
        let outbox = Arc::clone(&self.outbox);
        let socket = Arc::clone(&self.socket);
        let buffers = Arc::clone(&pool.read_buffers);
        let wait = self.trace.wait();
        let queued_at = service.clock.monotonic();
        let job = move || {
            let now = service.clock.monotonic();
            // A client hangs up when a read times out, and repeats it. Without this check, an overloaded disk would
            // soon serve only reads that were given up.
            if now >= queued_at + LONG_QUEUED && is_hung_up(&socket) {
                let message = "the client has hung up while its read waited for the disk".into();
                return outbox.refuse(in_flight, &CallError::Unavailable { message });
            }

            let awaited = Awaited::Disk(read.chunk.disk().root());
            let result = wait.run(awaited, || read.execute(&service.store, now, &buffers));
            let replied = result.and_then(|result| reply_to_read(&outbox, in_flight, result, &buffers));
            if let Err(error) = replied {
                outbox.refuse(in_flight, &error);
            }
        };
        pool.submit(ticket, job).map_err(|_| stopping())
    }

    /// Opens a copy's file for a client on this machine, which then reads it directly.
    pub(super) fn open_short_circuit(
        &self,
        in_flight: InFlight,
        short_circuit: ShortCircuitRequest,
    ) -> Result<(), CallError> {
        // The request names the Unix socket that is to receive the descriptor. If the client is on another machine, a
        // socket of that name here would belong to another process, so the reply declines.
        if !self.is_local {
            self.outbox.reply(in_flight, Reply::ShortCircuit(pb::LendCopyReply::default()));
            return Ok(());
        }
        let service = Arc::clone(&self.service);
        let outbox = Arc::clone(&self.outbox);
        check_responsive(short_circuit.chunk.disk())?;
        let disk = self.service.store.disk_index(&short_circuit.chunk);
        let owner = short_circuit.owner;
        let job = move || match short_circuit.execute(service.clock.monotonic()) {
            Ok(reply) => outbox.reply(in_flight, Reply::ShortCircuit(reply)),
            Err(error) => outbox.refuse(in_flight, &error),
        };
        self.run_on_disk(Some(disk), owner, job)
    }
}

/// Separates the reply's message from the bytes that follow it.
pub(super) fn split_result(result: ReadResult) -> (pb::ReadChunkReply, ReadBytes) {
    let to_wire = |bytes: u64| u32::try_from(bytes).unwrap_or(u32::MAX);
    let reply = pb::ReadChunkReply {
        version: result.version.raw(),
        copy_length: to_wire(result.copy_length),
        offset: to_wire(result.offset),
        checksums: result.checksums,
    };
    (reply, result.bytes)
}

fn reply_to_read(
    outbox: &Outbox,
    in_flight: InFlight,
    result: ReadResult,
    buffers: &Arc<BufferPool>,
) -> Result<(), CallError> {
    let (reply, bytes) = split_result(result);
    match bytes {
        ReadBytes::Nothing => outbox.reply(in_flight, Reply::Read(reply, None)),
        ReadBytes::Memory { buffer, from, length } => {
            outbox.reply(in_flight, Reply::Read(reply, Some((buffer, from, length))))
        }
        ReadBytes::File(range) => outbox.reply_with_file(in_flight, reply, range, buffers)?,
    }
    Ok(())
}
