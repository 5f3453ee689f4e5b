//! The first content of a small file, written as one packed chunk without a write lease (docs/design/small-files.md).
//! Pure.
//!
//! The data stays in the write buffer until the masters have committed it. After any failure an ordinary flush
//! therefore writes it, and that flush detects conflicts and reports errors.

use mooseng_protocol::limits::PACKED_BYTES_MAX;
use mooseng_types::{Attr, Attributes, ChunkIndex, ClassId, INLINE_MAX};

use super::buffer::Take;
use crate::ClientError;
use crate::pure::file::attrs::{self, ReplyTo};
use crate::pure::file::{EventTime, File, InlineJob, Layout, Piece};

/// How the content of a small file is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SmallKind {
    /// In the metadata.
    Inline,
    /// In a reserved chunk.
    Packed,
}

/// The whole content of a new file, to be written to a reserved chunk and committed.
#[derive(Debug)]
pub struct PackedJob {
    /// The content; its offset is 0.
    pub piece: Piece,
}

/// How the write-back of a small file's content has ended.
#[derive(Debug, Clone)]
pub enum SmallOutcome<A = Attr> {
    /// The masters have committed it, and replied with these attributes.
    Saved(A),
    /// The masters have refused it, or have not replied.
    Failed(ClientError),
    /// The masters have not applied it and never will.
    Withdrawn,
}

impl File {
    /// Returns the file's storage class, if it is known.
    #[must_use]
    pub fn class(&self) -> Option<ClassId> {
        self.content.attr()?.class()
    }

    /// Returns how the dirty data could be saved together with other files; `None` if it needs a write lease.
    #[must_use]
    pub fn small_kind(&self) -> Option<SmallKind> {
        if self.fits_inline() {
            return Some(SmallKind::Inline);
        }
        let is_empty = self.content.attr().is_some_and(|attr| attr.size == 0);
        let fits = (INLINE_MAX + 1..=PACKED_BYTES_MAX as u64).contains(&self.size);
        // One unsent extent holds the whole content.
        let is_whole = self.buffer.begins_with(0) as u64 == self.size;
        (self.may_pack && self.is_unpublished() && is_empty && fits && is_whole).then_some(SmallKind::Packed)
    }

    /// Whether a small file has dirty data besides the job that was taken from it.
    #[must_use]
    pub fn has_untaken_data(&self) -> bool {
        self.buffer.dirty_end() > 0
    }

    /// Takes the dirty data as a packed chunk. Until [`File::end_packed`], programs may read and write, and everything
    /// else waits.
    pub fn begin_packed(&mut self) -> Option<PackedJob> {
        if self.small_kind() != Some(SmallKind::Packed) {
            return None;
        }
        let piece = self.buffer.take(Take::UpTo(self.buffer.last_write()), |_, _, _| true)?;
        self.changing = true;
        self.writing_inline = true;
        Some(PackedJob { piece })
    }

    /// Takes back a job from [`File::begin_inline`] that the masters have not applied. Its data is dirty again.
    pub fn withdraw_inline(&mut self, job: InlineJob) {
        self.buffer.restore(&job.piece);
        end_small(self);
    }
}

/// Applies the outcome of a packed write. Unless it was saved, the data is dirty again.
pub(crate) fn finish(file: &mut File, job: PackedJob, outcome: SmallOutcome<Attributes>, at: EventTime) {
    match outcome {
        SmallOutcome::Saved(attr) => {
            file.buffer.finish(&job.piece);
            if file.buffer.is_empty() {
                file.mtime = None;
            }
            file.content.set_layout(Layout::Chunks);
            file.content.invalidate_location(ChunkIndex::from_raw(0));
            file.take_attr(attr, at.reply_stamp(), at.reply_stamp(), ReplyTo::LocalChange);
        }
        SmallOutcome::Failed(_) => {
            file.may_pack = false;
            file.buffer.restore(&job.piece);
        }
        SmallOutcome::Withdrawn => file.buffer.restore(&job.piece),
    }
    end_small(file);
}

fn end_small(file: &mut File) {
    file.changing = false;
    file.writing_inline = false;
    file.wakeup = true;
    attrs::apply_deferred_reply(file);
}
