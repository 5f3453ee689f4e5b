//! Applies the masters' reply to a local change: a commit, an inline write, a release of leases or a new length. Pure.

use mooseng_protocol::limits::COMMIT_MAX;
use mooseng_types::{Attributes, FsError};

use crate::pure::file::attrs::ReplyTo;
use crate::pure::file::content::Layout;
use crate::pure::file::write::lease::Phase;
use crate::pure::file::write::{discard, fence};
use crate::pure::file::{CommitJob, EventTime, File, InlineJob, ReleaseJob};
use crate::{ClientError, Loss};

/// Applies the result of a commit.
pub(super) fn on_committed(
    file: &mut File,
    job: &CommitJob,
    result: Result<Attributes, ClientError>,
    at: EventTime,
) -> Result<(), ClientError> {
    file.changing = false;
    let attr = match result {
        Ok(attr) => attr,
        Err(ClientError::Refused(refusal)) => {
            on_commit_refused(file, job, refusal);
            return Ok(());
        }
        // The data stays uncommitted, so the next flush commits it again.
        Err(error) => return Err(error),
    };

    for ((key, last_change), chunk) in job.leases.iter().zip(&job.commit.chunks) {
        if let Some(lease) = file.lease(*key)
            && !lease.is_commit_outdated
        {
            let length = attr.size.saturating_sub(key.index.start());
            lease.committed(*last_change, (chunk.chunk, chunk.version), length);
            if let Some(patch) = &mut lease.patch {
                patch.commit(&chunk.written);
            }
        }
        file.overwrites.committed(*key, job);
        // Drop the old location, which would be used again after the lease ends.
        file.content.invalidate_location(key.index);
        if job.commit.release {
            file.end_lease(*key);
        }
    }

    if job.is_final {
        file.commit_width = COMMIT_MAX;
        // A write during the commit may have changed the time or the length, which the next commit must then carry.
        if file.buffer.is_empty() && file.mtime == job.commit.mtime {
            file.mtime = None;
        }
        if file.acked_end == job.commit.size_at_least {
            file.acked_end = 0;
        }
    }
    file.take_attr(attr, at.reply_stamp(), at.reply_stamp(), ReplyTo::LocalChange);
    Ok(())
}

/// Handles a refused commit. Unless a lease was renewed meanwhile, one of the leases is lost.
fn on_commit_refused(file: &mut File, job: &CommitJob, refusal: FsError) {
    // A renewal of the lease whose reply has not arrived may have overtaken the commit. The next grant then shows
    // whether the lease is lost.
    let may_be_renewed = job.commit.chunks.iter().any(|chunk| {
        let Some(lease) = file.leases.get(&chunk.index) else { return false };
        lease.phase != Phase::Held || !lease.is_newest((chunk.chunk, chunk.version))
    });
    if refusal == FsError::LeaseLost && may_be_renewed {
        return;
    }
    // The refusal does not name the lost lease. Committing one chunk at a time saves the data of the others.
    if refusal == FsError::LeaseLost && job.leases.len() > 1 {
        file.commit_width = 1;
        return;
    }

    // A commit without leases carries only the length and the time, which its refusal loses.
    let mut has_lost_data = job.leases.is_empty();
    for (key, _) in &job.leases {
        if let Some(lease) = file.lease(*key) {
            has_lost_data |= lease.reset();
        }
        file.content.invalidate_location(key.index);
    }
    if job.is_final {
        file.mtime = None;
    }
    discard::drop_acked_length(file);
    if has_lost_data {
        let loss = if refusal == FsError::LeaseLost { Loss::LeaseTaken } else { Loss::Refused(refusal) };
        file.losses.note(loss);
    }
}

/// Applies the result of an inline write.
pub(super) fn on_wrote_inline(
    file: &mut File,
    job: &InlineJob,
    result: Result<Attributes, ClientError>,
    at: EventTime,
) -> Result<(), ClientError> {
    file.changing = false;
    file.writing_inline = false;
    match result {
        Ok(attr) => on_stored_inline(file, job, attr, at),
        // The file has a chunk, or another client is writing one.
        Err(ClientError::Refused(
            FsError::Invalid | FsError::NotSupported | FsError::FileTooLarge | FsError::LeaseHeld,
        )) => {
            file.content.set_layout(Layout::Chunks);
            file.content.invalidate_locations();
            file.buffer.put_back(&job.piece);
        }
        // The program is still waiting for its append, and gets the error itself.
        Err(error) if job.append.is_some() => return Err(error),
        Err(ClientError::Refused(refusal))
            if refusal == FsError::Stale || fence::is_withdrawn(file, refusal) =>
        {
            // The data conflicts with another client's change, or the file no longer permits it. It is saved in
            // `lost+found`.
            file.fence.rescue([job.piece.clone()]);
            let loss = if refusal == FsError::Stale { Loss::Conflict } else { Loss::Refused(refusal) };
            discard::piece(file, &job.piece, loss);
        }
        Err(error) => discard::piece(file, &job.piece, discard::loss_of(&error)),
    }
    Ok(())
}

fn on_stored_inline(file: &mut File, job: &InlineJob, attr: Attributes, at: EventTime) {
    let length = job.piece.data.len() as u64;
    let offset = if job.append.is_some() { attr.size.saturating_sub(length) } else { job.piece.offset };
    file.buffer.finish(&job.piece);
    if let Some(append_number) = job.append {
        file.placed.insert(append_number, offset);
    }
    if file.buffer.is_empty() {
        file.mtime = None;
    }

    // `take_attr` drops the cached content if another client has changed the file too. Only content that survives it is
    // updated with this write.
    let was_cached = file.inline().is_some();
    let is_current = file.take_attr(attr, at.reply_stamp(), at.reply_stamp(), ReplyTo::LocalChange);
    if is_current && was_cached && file.inline().is_some() {
        file.content.written_inline(offset as usize, &job.piece.data);
    }
}

/// Applies the result of a release of leases.
pub(super) fn on_released(
    file: &mut File,
    job: &ReleaseJob,
    result: Result<(), ClientError>,
) -> Result<(), ClientError> {
    // Only the release of leases that this client holds counts as a change in flight.
    file.changing &= !job.held;
    match result {
        // The file may have been removed meanwhile, or its cell demoted, and its leases have then ended.
        Ok(())
        | Err(ClientError::Refused(
            FsError::NotFound | FsError::Stale | FsError::LeaseLost | FsError::ReadOnly,
        )) => {
            for key in &job.leases {
                file.end_lease(*key);
            }
            Ok(())
        }
        Err(error) => Err(error),
    }
}

/// Applies the result of a change of the length.
pub(super) fn on_size_set(
    file: &mut File,
    result: Result<Attributes, ClientError>,
    at: EventTime,
) -> Result<(), ClientError> {
    file.changing = false;
    file.resizing = false;
    let attr = result?;
    file.cut_off.clear();
    file.content.invalidate_locations();
    file.content.touch();
    file.acked_end = 0;
    for lease in file.leases.values_mut() {
        lease.acked_end = 0;
    }
    // An emptied file may be written with a different access pattern.
    file.streams |= attr.size == 0;
    if attr.size == 0 {
        file.losses.emptied();
    }
    if file.buffer.is_empty() {
        file.mtime = None;
    }
    if !file.take_attr(attr, at.reply_stamp(), at.reply_stamp(), ReplyTo::LocalChange) {
        return Ok(());
    }
    // The cached inline content is cut to the new length. If another client changed the file first, `take_attr` has
    // dropped that content.
    let cut = file.inline().filter(|content| attr.size <= content.len() as u64);
    match cut.map(|content| content.slice(..attr.size as usize)) {
        Some(content) => file.content.set_inline(content),
        None if attr.size == 0 => file.content.set_inline(bytes::Bytes::new()),
        None => file.content.set_layout(Layout::Chunks),
    }
    Ok(())
}
