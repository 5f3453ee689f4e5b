//! The content of a small new file on its way to the masters, with its deferred attributes.

use std::borrow::Borrow;

use mooseng_protocol::pb::batch_change::Change;
use mooseng_protocol::{convert, pb};
use mooseng_types::{Attributes, FsError, InodeId, SetAttr, SetTime, TimeNs};

use crate::Result;
use crate::pure::file::SmallContent;
use crate::pure::writeback::reservations::Slot;

/// An upper bound on the size of one change in a log entry, without inline data.
const CHANGE_BYTES: usize = 128;

/// A pending write of a small file.
#[derive(Debug)]
pub struct SmallFile<S> {
    pub inode: InodeId,
    pub content: SmallContent<S>,
    /// The attributes that programs see.
    pub(crate) visible: Attributes,
    /// Further attribute changes not yet sent to the masters.
    pub(crate) change: Option<SetAttr>,
    /// How often the file's handles had been fenced when the content was taken.
    pub(crate) fences: u64,
    /// Whether the client has given up the file's delegation, and buffers nothing else under it.
    pub(crate) ends_delegation: bool,
}

impl<S: Borrow<Slot>> SmallFile<S> {
    /// Creates a write without deferred attributes.
    pub fn new(inode: InodeId, content: SmallContent<S>, visible: Attributes) -> Self {
        Self { inode, content, visible, change: None, fences: 0, ends_delegation: false }
    }

    /// Whether it can be sent to the masters: it is inline, or its chunk is stored.
    pub fn is_ready(&self) -> bool {
        !matches!(self.content, SmallContent::Packed { stored: None, .. })
    }

    /// Returns the attribute changes to send with the content. The masters set the mtime to the write's `timestamp`, so
    /// only an mtime that differs from it is sent.
    pub(crate) fn attributes(&self) -> Option<SetAttr> {
        let mtime =
            if self.visible.mtime == self.timestamp() { None } else { Some(SetTime::At(self.visible.mtime)) };
        let change = SetAttr { mtime, ..self.change.unwrap_or_default() };
        (change != SetAttr::default()).then_some(change)
    }

    /// Returns the time of the last change.
    pub(crate) fn timestamp(&self) -> TimeNs {
        self.visible.ctime
    }

    /// Returns an upper bound on its size in a log entry, with any attributes that may be added.
    pub fn logged_bytes(&self) -> usize {
        let inline = if let SmallContent::Inline(job) = &self.content { job.piece.data.len() } else { 0 };
        inline + 2 * CHANGE_BYTES
    }

    /// Returns its entries of a batch request. It must be [ready](SmallFile::is_ready).
    pub(crate) fn changes(&self, meta: pb::RequestMeta) -> impl Iterator<Item = pb::BatchChange> + use<S> {
        let made_ns = Some(self.timestamp().raw());
        let backdated = move |change, content_version| pb::BatchChange {
            change: Some(change),
            made_ns,
            content_version,
            ..Default::default()
        };
        let write = match &self.content {
            SmallContent::Inline(job) => Change::WriteInline(super::write_inline(meta, self.inode, job)),
            SmallContent::Packed { job, stored: Some(slot), .. } => {
                Change::CommitPacked(super::packed::commit_packed(self.inode, job, slot.borrow().chunk))
            }
            SmallContent::Packed { .. } => unreachable!("a chunk is stored before it is committed"),
        };
        let set =
            self.attributes().map(|set| Change::SetAttr(pb::SetAttrRequest::new(meta, self.inode, set)));
        // The expected content version ensures that no other client has written to the file.
        let guarded_write = pb::BatchChange {
            ends_delegation: self.ends_delegation,
            ..backdated(write, Some(self.visible.content_version))
        };
        [guarded_write].into_iter().chain(set.map(|set| backdated(set, None)))
    }

    /// Returns the user of each of its entries, which is unknown.
    pub(crate) fn users(&self) -> impl Iterator<Item = Option<u32>> + use<S> {
        std::iter::once(None).chain(self.attributes().map(|_| None))
    }

    /// Takes the answers to its entries. `None` if the batch ended before them.
    pub(crate) fn result(
        &self,
        answers: &mut impl Iterator<Item = pb::BatchAnswer>,
    ) -> Option<Result<Attributes>> {
        let written = answers.next()?;
        let set = if self.attributes().is_some() { answers.next() } else { None };
        Some(combined_result(self.inode, written, set))
    }
}

/// Returns the combined result of a write and its attribute change.
pub(crate) fn combined_result(
    inode: InodeId,
    written: pb::BatchAnswer,
    set: Option<pb::BatchAnswer>,
) -> Result<Attributes> {
    if written.refusal > 0 {
        return Err(FsError::from_code(written.refusal).into());
    }
    if let Some(refused) = set.as_ref().filter(|set| set.refusal > 0) {
        tracing::warn!(%inode, refusal = %FsError::from_code(refused.refusal), "the masters refused the attributes of a new file; dropping them");
    }
    let last = set.filter(|set| set.refusal == 0).unwrap_or(written);
    Ok(convert::attributes(last.attr)?)
}
