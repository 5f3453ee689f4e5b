//! Asks a chunkserver to copy a piece from other chunks.

use std::sync::Arc;
use std::time::Duration;

use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;
use mooseng_types::ChunkCause;

use super::ChunkClient;
use super::wait::Wait;
use crate::pure::chunk::PIECE_SIZE;
use crate::pure::chunk::{Fault, Placement};
use crate::pure::file::WriteJob;
use crate::pure::file::write::copy::CopySpan;
use crate::runtime::messages::WriteOptions;
use crate::runtime::{messages, wire};

/// This exceeds the limits of the server, which starts reads for 4 s and then waits 10 s for its writes. The server
/// reports the writes that cross a slow link.
const COPY_TIMEOUT: Duration = Duration::from_secs(20);

/// The effect of a copy request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CopyOutcome {
    /// Every copy or shard has the piece.
    Copied,
    /// Nothing was written, and nothing will be.
    Untouched,
    /// Any of the writes may have happened, or may still happen.
    Unknown,
    /// As `Unknown`, but no server has failed: a snapshot or a clone has voided the write token.
    Voided,
}

impl ChunkClient {
    /// Has the first server of the chain write a piece. The servers of an erasure-coded chunk take turns.
    ///
    /// The request is never repeated on a new connection: the first one could run later still.
    pub(crate) fn copy(&self, job: &WriteJob, spans: &[CopySpan]) -> CopyOutcome {
        let servers: Vec<&Placement> = job.grant.reachable().map(|(_, at)| at).collect();
        let turn = job.grant.code().map_or(0, |_| (job.piece.offset / PIECE_SIZE) as usize);
        // `max(1)` avoids a division by zero if no server is reachable.
        let Some(at) = servers.get(turn % servers.len().max(1)) else { return CopyOutcome::Untouched };
        if self.ensure_responsive(&job.grant).is_err() {
            return CopyOutcome::Untouched;
        }
        let server = self.server(&at.address);
        let timers = self.timers.get();
        let Some(mut stream) = server.take_open().or_else(|| self.dial(at, timers.probe()).ok()) else {
            return CopyOutcome::Untouched;
        };
        let request = request(job, at, spans);
        let socket = Arc::clone(stream.writer().socket());
        let mut wait = Wait::new(self, at, COPY_TIMEOUT);
        let keep_waiting = || wait.may_continue(&socket);
        let result = wire::call_while(
            &self.metrics,
            &mut stream,
            &at.address,
            &request,
            &[],
            timers.probe_after(),
            keep_waiting,
        );
        if matches!(result, Err(CallError::Transport(_))) {
            server.clear_idle();
        } else {
            server.liveness.lock().responded(self.clock.monotonic());
            server.release(stream);
        }
        let address = &at.address;
        match result {
            Ok(reply) if reply.copied => CopyOutcome::Copied,
            Ok(pb::CopyRangeReply { reason, .. }) => {
                tracing::info!(
                    address,
                    reason,
                    "a chunkserver failed to read the source of a copy; the client copies"
                );
                CopyOutcome::Untouched
            }
            // An earlier release does not know the request.
            Err(CallError::Forbidden { .. }) => CopyOutcome::Untouched,
            Err(error) if Fault::of(&error).cause == ChunkCause::TokenExpired => CopyOutcome::Voided,
            Err(error) => {
                tracing::warn!(address, %error, "a server-side copy failed; the client copies");
                CopyOutcome::Unknown
            }
        }
    }
}

fn address(at: &Placement) -> pb::ServerAddress {
    pb::ServerAddress { server: at.server.raw(), address: at.address.clone(), region: String::new() }
}

fn request(job: &WriteJob, at: &Placement, spans: &[CopySpan]) -> pb::CopyRangeRequest {
    let grant = &*job.grant;
    let offset = job.offset_in_chunk();
    let how = WriteOptions { sync: false, continues: job.continues, exists: job.exists };
    let target = |at, write| pb::CopyTarget { server: Some(address(at)), write: Some(write) };
    let shard = |(position, at)| target(at, messages::write_shard(grant, position, offset, &[], how));
    let source = |span: &CopySpan| pb::CopySource {
        position: span.position as u32,
        length: span.length as u32,
        token: span.source.chunk.token.clone(),
        chunk: span.source.chunk.chunk.raw(),
        version: span.source.chunk.version.raw(),
        offset: span.offset as u32,
        intact: span.source.intact,
        servers: span.source.servers.iter().map(address).collect(),
        data_parts: span.source.code.map_or(0, |code| code.data().into()),
    };
    pb::CopyRangeRequest {
        server: at.server.raw(),
        length: PIECE_SIZE as u32,
        sources: spans.iter().map(source).collect(),
        targets: match grant.code() {
            Some(_) => grant.reachable().map(shard).collect(),
            None => vec![target(at, messages::write_chunk(grant, offset, &[], how))],
        },
        data_parts: grant.code().map_or(0, |code| code.data().into()),
        parity_parts: grant.code().map_or(0, |code| code.parity().into()),
    }
}
