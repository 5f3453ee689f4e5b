//! The content of a small file between leaving the write buffer and the masters' answer (docs/design/small-files.md).
//! Pure.

use mooseng_types::{Attributes, ClassId, FsError};

use super::packed;
use crate::pure::file::{Event, EventTime, File, InlineJob, PackedJob, SmallKind, SmallOutcome};

/// The reservations that a file is tried on before it uses a write lease.
pub const STORE_TRIES: usize = 3;

/// The content of a small file. `S` holds a reserved chunk id.
#[derive(Debug)]
#[doc(hidden)]
pub enum SmallContent<S> {
    Inline(InlineJob),
    Packed {
        job: PackedJob,
        class: ClassId,
        /// The chunk, once it is durable on all its servers.
        stored: Option<S>,
    },
}

impl<S> SmallContent<S> {
    /// Takes a file's dirty data. Other changes of the file wait for [`Self::end`].
    pub fn begin(file: &mut File, kind: SmallKind) -> Option<Self> {
        Some(match kind {
            SmallKind::Inline => Self::Inline(file.begin_inline()?),
            SmallKind::Packed => {
                let class = file.class()?;
                Self::Packed { job: file.begin_packed()?, class, stored: None }
            }
        })
    }

    /// Returns the id if the masters have refused it, so that its reservation must be retired.
    pub fn refused_slot(&self, outcome: &SmallOutcome<Attributes>) -> Option<&S> {
        match (self, outcome) {
            (Self::Packed { stored, .. }, SmallOutcome::Failed(error)) if error.is(FsError::LeaseLost) => {
                stored.as_ref()
            }
            _ => None,
        }
    }

    /// Applies the outcome to the file. Returns the id, which is no longer in use.
    pub fn end(self, file: &mut File, outcome: SmallOutcome<Attributes>, at: EventTime) -> Option<S> {
        match (self, outcome) {
            (Self::Packed { job, stored, .. }, outcome) => {
                packed::finish(file, job, outcome, at);
                return stored;
            }
            (Self::Inline(job), SmallOutcome::Withdrawn) => file.withdraw_inline(job),
            // No caller waits for these results. The file itself records a data loss for programs that open it later.
            (Self::Inline(job), SmallOutcome::Saved(attr)) => {
                drop(file.apply_event(Event::WroteInline(job, Ok(attr)), at));
            }
            (Self::Inline(job), SmallOutcome::Failed(error)) => {
                drop(file.apply_event(Event::WroteInline(job, Err(error)), at));
            }
        }
        None
    }
}

#[doc(hidden)]
impl File {
    /// Returns how the dirty data can be saved in a batch now, given the classes that have reservations.
    pub fn batch_kind(&self, may_pack: impl FnOnce(ClassId) -> bool) -> Option<SmallKind> {
        self.small_kind().filter(|kind| *kind == SmallKind::Inline || self.class().is_some_and(may_pack))
    }

    /// Returns the space on chunkservers that a write-back after the close needs; `None` unless the file is new.
    pub fn deferrable_bytes(&self) -> Option<u64> {
        self.is_unpublished().then(|| if self.fits_inline() { 0 } else { self.buffered() as u64 })
    }

    /// Whether a queued rename may replace another file with this one. The arguments are the queue's `is_queued` and
    /// `has_secured` for its content.
    pub fn may_replace_another(&self, is_queued: bool, is_secured: bool) -> bool {
        // The queued content covers all of the file's data if it has yet to be taken from the file, or if nothing has
        // been written since.
        let is_covered = is_secured && (is_queued || !self.has_untaken_data());
        self.damage().is_none() && (is_covered || self.is_durable())
    }
}
