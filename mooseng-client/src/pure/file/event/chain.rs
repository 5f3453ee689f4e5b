//! Applies the replies of a write chain. Pure.

use std::time::Duration;

use mooseng_types::ChunkCause;

use crate::Loss;
use crate::pure::chunk::{Fault, Grant};
use crate::pure::file::write::lease::FaultOutcome;
use crate::pure::file::write::steps::send;
use crate::pure::file::write::{discard, gather};
use crate::pure::file::{File, LeaseKey, SyncJob, WriteJob};

/// Applies the result of a step that prepares the copies for a new lease.
pub(super) fn on_prepared(
    file: &mut File,
    key: LeaseKey,
    grant: &Grant,
    result: Result<(), Fault>,
    now: Duration,
) {
    let Some(lease) = file.end_request(key) else { return };
    match result {
        Ok(()) => lease.prepared(grant),
        Err(fault) => discard::chain_failed(file, key, grant, fault, now),
    }
}

/// Applies the result of a write. Its pieces leave the buffer only once every copy has them, or their loss is recorded.
pub(super) fn on_wrote(file: &mut File, job: &WriteJob, result: Result<(), Fault>, now: Duration) {
    let Some(lease) = file.end_request(job.lease) else {
        return send_again(file, job);
    };
    match result {
        Ok(()) if lease.is_newest(job.grant.chunk.identity()) && !lease.may_be_recreated() => {
            send::acknowledge(file, job, job.piece.data.len());
            gather::acknowledge_added_pieces(file, job);
            for piece in job.pieces() {
                file.buffer.finish(piece);
            }
        }
        // The lease is being or has been replaced, so it is uncertain which copies have the piece.
        Ok(()) => send_again(file, job),
        Err(fault) => match lease.failed(&job.grant, fault, now) {
            FaultOutcome::Again => send_again(file, job),
            FaultOutcome::Full => drop_pieces(file, job, fault.cause),
            FaultOutcome::NoWritableCopy => {
                drop_pieces(file, job, fault.cause);
                discard::chunk_without_copies(file, job.lease, fault.cause);
            }
        },
    }
}

/// Applies the result of a sync, or of the adoption of a version.
pub(super) fn on_synced(file: &mut File, job: &SyncJob, result: Result<(), Fault>, now: Duration) {
    let Some(lease) = file.end_request(job.lease) else { return };
    lease.syncing = false;
    match result {
        Ok(()) => {
            let on_disk = job.durable.then_some((job.covers, &job.written));
            lease.adopted(&job.grant, on_disk, job.begun);
        }
        Err(fault) => discard::chain_failed(file, job.lease, &job.grant, fault, now),
    }
}

fn send_again(file: &mut File, job: &WriteJob) {
    for piece in job.pieces() {
        file.buffer.put_back(piece);
    }
}

/// Gives up all pieces of a write, and records one loss for them.
fn drop_pieces(file: &mut File, job: &WriteJob, cause: ChunkCause) {
    for piece in &job.more {
        file.buffer.finish(piece);
    }
    discard::piece(file, &job.piece, Loss::Unwritable(cause));
}
