//! Truncation: drops dirty data beyond the new length, flushes the rest, releases the leases and then sends the change
//! to the masters. Pure.

use std::time::Duration;

use mooseng_types::{SetAttr, TimeNs};

use super::flush::gave_up;
use crate::Loss;
use crate::pure::file::{Action, File, Flush, LeaseRelease, Operation, Piece, Step, WriteLease};

#[derive(Debug)]
enum Stage {
    Flushing(Flush),
    Releasing(LeaseRelease),
    Sent,
}

/// An operation that changes a file's length.
#[derive(Debug)]
pub struct Truncate {
    change: SetAttr,
    until: Duration,
    /// The modification time of the dirty data.
    mtime: TimeNs,
    stage: Stage,
    /// The dirty data beyond the new end. It becomes dirty again if the truncation does not happen.
    cut_off: Vec<Piece>,
    /// The number of the last write before the truncation began.
    last_write: u64,
}

impl Truncate {
    /// Starts applying `change`, which includes a new length, to `file`.
    pub fn new(file: &mut File, change: SetAttr, now: Duration) -> Self {
        let size = change.size.unwrap_or(0);
        let dirty_end = file.buffer.dirty_end();
        let cut_off =
            if dirty_end >= size { file.buffer.overlay(size, dirty_end - size) } else { Vec::new() };
        let last_write = file.buffer.last_write();
        file.buffer.discard_from(size);
        file.cut_off.extend(cut_off.iter().cloned());
        let stage = Stage::Flushing(Flush::new(file, false, now));
        Self {
            change,
            mtime: file.mtime.unwrap_or_default(),
            until: now + file.options.patience,
            stage,
            cut_off,
            last_write,
        }
    }

    /// Continues after all leases have been released. Returns `None` if a new flush has begun, which the caller should
    /// step at once.
    fn released(&mut self, file: &mut File, now: Duration) -> Option<Step<()>> {
        if file.leases.is_empty() && !file.changing && !file.resizing {
            file.changing = true;
            file.resizing = true;
            self.stage = Stage::Sent;
            return Some(Step::Do(Action::SetSize(self.change)));
        }
        // Another program got a lease meanwhile, or is changing the file.
        self.stage = Stage::Flushing(Flush::new(file, false, now));
        let nothing_to_release = !file.leases.values().any(WriteLease::is_releasable);
        nothing_to_release.then_some(Step::Wait(Some(self.until)))
    }
}

impl Operation for Truncate {
    type Output = ();

    fn next(&mut self, file: &mut File, now: Duration) -> Step<()> {
        loop {
            if now >= self.until && !matches!(self.stage, Stage::Sent) {
                return Step::Done(Err(gave_up("truncate a file", file.options.patience)));
            }
            match &mut self.stage {
                Stage::Flushing(flush) => match flush.next(file, now) {
                    Step::Done(Ok(())) => self.stage = Stage::Releasing(LeaseRelease::new(file, None, now)),
                    other => return other,
                },
                Stage::Releasing(release) => match release.next(file, now) {
                    Step::Done(Ok(())) => {
                        if let Some(step) = self.released(file, now) {
                            return step;
                        }
                    }
                    other => return other,
                },
                Stage::Sent => {
                    self.cut_off.clear();
                    return Step::Done(Ok(()));
                }
            }
        }
    }

    fn abandon(&mut self, file: &mut File) {
        if let Stage::Releasing(release) = &mut self.stage {
            release.abandon(file);
        }
        file.cut_off.clear();
        let pieces = std::mem::take(&mut self.cut_off);
        if file.buffer.last_write() != self.last_write && !pieces.is_empty() {
            // Restoring the data would overwrite what another thread has written since.
            return file.losses.note(Loss::NoAnswer);
        }
        for piece in pieces {
            file.write(piece.offset, &piece.data, self.mtime);
            file.mark_dirty(piece.offset, piece.data.len() as u64, Duration::ZERO);
        }
    }
}
