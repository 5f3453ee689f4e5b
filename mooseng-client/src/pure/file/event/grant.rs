//! Applies the masters' reply to a request for a write lease. Pure.

use std::time::Duration;

use mooseng_types::{Attributes, CHUNK_SIZE, ChunkCause, ChunkIndex, FsError};

use crate::pure::chunk::Granted;
use crate::pure::file::attrs::ReplyTo;
use crate::pure::file::write::lease::GrantEffect;
use crate::pure::file::write::{discard, fence, punch};
use crate::pure::file::{EventTime, File, LeaseKey};
use crate::{ClientError, Loss};

/// Applies a grant or its failure.
pub(super) fn on_reply(
    file: &mut File,
    key: LeaseKey,
    result: Result<Granted<Attributes>, ClientError>,
    at: EventTime,
) -> Result<(), ClientError> {
    // The lease has ended or been replaced while the request was in flight.
    if file.lease(key).is_none() {
        return Ok(());
    }
    match result {
        Ok(granted) => {
            on_granted(file, key.index, granted, at);
            Ok(())
        }
        Err(error) => on_error(file, key.index, &error, at.now),
    }
}

fn on_granted(file: &mut File, index: ChunkIndex, granted: Granted<Attributes>, at: EventTime) {
    let attr = granted.attr;
    let foreign_changes = file.lease_of(index).foreign_changes;
    let is_unchanged = file.content.is_unchanged_since(foreign_changes, attr.as_ref());
    let effect = file.lease_of(index).granted(granted);
    if let Some(attr) = attr {
        file.take_attr(attr, at.request_stamp(), at.reply_stamp(), ReplyTo::OtherRequest);
        punch::end_holes_at(file, attr.size);
    }

    // `Reset` means that another client may have had the chunk since this one last did.
    if let GrantEffect::Reset { lost: has_lost_data } = effect {
        if has_lost_data {
            discard::drop_acked_length(file);
        }
        // Without this, dirty data from before a lapse of the session could overwrite that client's newer data.
        fence::check_chunk(file, index);

        // Appended data was placed at the old end of the file, which may have moved or been lost.
        let may_be_misplaced = has_lost_data || !is_unchanged;
        let has_dropped_appends = if may_be_misplaced { file.buffer.discard_appended(index) } else { false };
        if has_lost_data || has_dropped_appends {
            file.losses.note(Loss::LeaseTaken);
        }
        if has_dropped_appends && let Some(attr) = attr {
            file.size = attr.size.max(file.buffer.end()).max(file.acked_end);
        }
    }
    file.lease_of(index).foreign_changes = file.content.foreign_changes();
}

/// Has the request repeated if that may help. Otherwise drops the chunk's dirty data and records the loss.
fn on_error(
    file: &mut File,
    index: ChunkIndex,
    error: &ClientError,
    now: Duration,
) -> Result<(), ClientError> {
    let time_limit = file.options.patience;
    let lease = file.lease_of(index);
    if lease.has_reported_shortage() && error.is(FsError::NoSpace) {
        // The data is sent once more, because overwrites may still fit on the full servers.
        lease.space_refused();
        return Ok(());
    }
    lease.not_granted(now);
    if is_transient(error) && lease.failures.lasts(now) < time_limit {
        return Ok(());
    }

    // Keep the lease for retries only if data is at risk.
    let is_at_risk = lease.is_at_risk();
    if !is_at_risk && lease.requests_in_flight == 0 {
        file.leases.remove(&index);
    }

    // The right to write has been withdrawn since the data was accepted, so the data goes to `lost+found`.
    if let ClientError::Refused(refusal) = error
        && fence::is_withdrawn(file, *refusal)
    {
        file.fence.rescue(file.buffer.overlay(index.start(), CHUNK_SIZE));
    }
    let had_dirty_data = file.buffer.discard_chunk(index);
    if had_dirty_data {
        let loss = match error {
            ClientError::Refused(FsError::NoSpace) => Loss::Unwritable(ChunkCause::Full),
            other => discard::loss_of(other),
        };
        file.losses.note(loss);
        discard::hide_dropped(file);
        // The refusal does not affect other chunks, so a flush continues with them.
        if matches!(error, ClientError::Refused(_)) && !is_at_risk {
            return Ok(());
        }
    }
    Err(error.clone())
}

fn is_transient(error: &ClientError) -> bool {
    matches!(
        error,
        ClientError::GaveUp { .. }
            | ClientError::Denied { .. }
            | ClientError::Interrupted
            | ClientError::Refused(FsError::LeaseHeld)
    )
}
