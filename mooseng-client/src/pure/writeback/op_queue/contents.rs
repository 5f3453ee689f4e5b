//! The place of closed files' content among the delegated operations (docs/design/small-files.md).
//!
//! A content follows the operations made before its file was closed, and precedes every later rename and removal. The
//! queue knows only how far each content has come; the data stays with its file.

use std::time::Duration;

use mooseng_types::{Attributes, InodeId, TimeNs};

use super::{OpQueue, SYNCHRONOUS_FOR};
use crate::pure::writeback::op::{DelegatedOp, OpKind};

/// How long a rename or removal waits for a content whose chunkservers do not reply.
pub(crate) const CONTENT_WAIT: Duration = Duration::from_secs(3);
/// A batch that takes longer restarts that wait, because the chunkservers were not the cause.
const SLOW_BATCH: Duration = Duration::from_millis(500);
/// Queued contents are stored at once when there are this many, or this many bytes of them.
const ROUND_FILES: usize = 64;
const ROUND_BYTES: u64 = 2 << 20;

/// How far a content has come.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Stage {
    /// Still with its file, where it may change.
    Queued,
    /// On its way to the chunkservers.
    Storing,
    /// Needs only the masters.
    Ready,
    /// In the batch in flight.
    Sending,
    /// Needs the ordinary write path, which starts once the masters have the file.
    Refused,
    /// On the ordinary write path.
    Flushing,
    /// On the ordinary write path, whose chunkservers do not reply.
    Stalled,
}

/// The content of a closed file.
#[derive(Debug)]
pub(super) struct Content {
    pub(super) inode: InodeId,
    /// The number of contents that were queued before it.
    pub(super) number: u64,
    /// The number of operations made before it.
    pub(super) after: u64,
    /// The chunkserver space that it needs; 0 if it is inline.
    bytes: u64,
    /// Its size in a log entry, once it is ready.
    pub(super) logged_bytes: usize,
    pub(super) stage: Stage,
    /// When its wait for a batch ends.
    pub(super) due: Duration,
    /// When it left [`Stage::Queued`].
    pub(super) taken: Duration,
    /// The earliest time at which it takes the ordinary write path again.
    pub(super) retry_at: Duration,
    /// Since when the chunkservers have made no progress with it or an earlier content.
    waited_from: Duration,
    /// The time of the last queued rename or removal of the file.
    renamed: Option<TimeNs>,
    is_removed: bool,
}

impl Content {
    /// Returns until when later operations wait for it; `None` if there is no limit, because it waits for no
    /// chunkserver.
    pub(super) fn awaited_until(&self) -> Option<Duration> {
        match self.stage {
            Stage::Queued | Stage::Ready | Stage::Sending => None,
            Stage::Storing | Stage::Refused | Stage::Flushing => Some(self.waited_from + CONTENT_WAIT),
            Stage::Stalled => Some(Duration::ZERO),
        }
    }

    pub(super) fn is_awaited(&self, now: Duration) -> bool {
        self.awaited_until().is_none_or(|until| now < until)
    }

    /// Whether the operation with this index must not reach the masters before the content.
    pub(super) fn precedes(&self, index: u64, op: &DelegatedOp, now: Duration) -> bool {
        let is_own = op.inode == self.inode;
        self.after <= index
            && match op.what {
                // However long it takes, a file is replaced only by a complete one.
                OpKind::Move { replaced: Some(_), .. } if is_own => true,
                OpKind::Move { .. } => self.is_awaited(now),
                OpKind::Remove { is_directory: false, .. } => !is_own && self.is_awaited(now),
                OpKind::Remove { .. } | OpKind::Make { .. } | OpKind::Set { .. } => false,
            }
    }
}

/// The contents, in the order in which their files were closed. [`DirtyFiles`](crate::pure::writeback::DirtyFiles) bounds
/// their number.
#[derive(Debug, Default)]
pub(super) struct Contents {
    /// How long a content waits to be batched; `None` while the cluster's format version has no ordered contents.
    delay: Option<Duration>,
    pub(super) all: Vec<Content>,
    /// The total number of contents.
    pub(super) count: u64,
    /// When the batch in flight was begun.
    pub(super) batch_begun: Duration,
}

impl Contents {
    pub(super) fn get(&self, inode: InodeId) -> Option<&Content> {
        self.all.iter().rfind(|content| content.inode == inode)
    }

    fn get_mut(&mut self, inode: InodeId) -> Option<&mut Content> {
        self.all.iter_mut().rfind(|content| content.inode == inode)
    }

    pub(super) fn at(&self, stage: Stage) -> impl Iterator<Item = &Content> {
        self.all.iter().filter(move |content| content.stage == stage)
    }

    /// Moves the queued contents on to be stored, except that of the file `kept`.
    pub(super) fn take_queued(&mut self, kept: Option<InodeId>, now: Duration) -> Vec<InodeId> {
        let mut taken = Vec::new();
        for content in &mut self.all {
            if content.stage == Stage::Queued && Some(content.inode) != kept {
                content.stage = Stage::Storing;
                content.taken = now;
                content.waited_from = now;
                taken.push(content.inode);
            }
        }
        taken
    }

    /// Records that a content has advanced. If that took a reply from chunkservers, they are responsive, so the time
    /// limit starts again for this content and all later ones.
    fn progressed(&mut self, inode: InodeId, now: Duration) {
        let Some(at) = self.all.iter().position(|content| content.inode == inode) else { return };
        if self.all[at].bytes > 0 && self.all[at].stage != Stage::Sending {
            for later in &mut self.all[at..] {
                later.waited_from = now;
            }
        }
    }

    /// Notes what a queued operation does to files with a content.
    pub(super) fn note(&mut self, op: &DelegatedOp) {
        let (moved, removed) = match op.what {
            OpKind::Move { replaced, .. } => (Some(op.inode), replaced),
            OpKind::Remove { .. } => (None, Some(op.inode)),
            OpKind::Make { .. } | OpKind::Set { .. } => return,
        };
        for (inode, is_removed) in [(moved, false), (removed, true)] {
            if let Some(content) = inode.and_then(|inode| self.get_mut(inode)) {
                content.renamed = Some(op.made);
                content.is_removed = is_removed;
            }
        }
    }

    /// Ends the batch in flight. The contents that got no answer are sent again.
    pub(super) fn end_batch(&mut self, now: Duration) {
        let was_slow = now >= self.batch_begun + SLOW_BATCH;
        for content in &mut self.all {
            if content.stage == Stage::Sending {
                content.stage = Stage::Ready;
            }
            if was_slow {
                content.waited_from = now;
            }
        }
    }
}

impl<T> OpQueue<T> {
    /// Starts to accept contents, which wait at most `delay` to be batched. It needs format version 19, and the
    /// queue must be driven by [`OpQueue::step`].
    pub fn order_contents(&mut self, delay: Duration) {
        let previous = self.contents.delay.replace(delay);
        if previous.is_none() {
            self.measure();
        }
    }

    /// Whether the queue accepts contents.
    #[must_use]
    pub fn orders_contents(&self) -> bool {
        self.contents.delay.is_some()
    }

    /// Whether the queue has any content.
    #[must_use]
    pub fn has_contents(&self) -> bool {
        !self.contents.all.is_empty()
    }

    /// Queues the content of a closed file, which needs `bytes` on chunkservers. A content that [is still
    /// queued](OpQueue::is_queued) keeps its place. Returns whether the queue is due sooner than before.
    pub fn closed(&mut self, inode: InodeId, bytes: u64, now: Duration) -> bool {
        if let Some(content) = self.contents.get_mut(inode) {
            content.bytes = bytes;
        } else {
            self.contents.all.push(Content {
                inode,
                number: self.contents.count,
                after: self.count(),
                bytes,
                logged_bytes: 0,
                stage: Stage::Queued,
                due: now + self.contents.delay.unwrap_or_default(),
                taken: now,
                retry_at: now,
                waited_from: now,
                renamed: None,
                is_removed: false,
            });
            self.contents.count += 1;
        }
        let queued = self.contents.at(Stage::Queued);
        let (files, bytes) = queued.fold((0, 0), |(files, sum), content| (files + 1, sum + content.bytes));
        let are_enough = files >= ROUND_FILES || bytes >= ROUND_BYTES;
        if are_enough {
            // The file that was just closed waits for the next round unless it is the only one, because its program may
            // be about to set its attributes.
            self.expedite(|queued| queued != inode || files == 1);
        }
        files == 1 || are_enough
    }

    /// Whether the file's content has a place in the queue, and has not been taken from the file yet.
    #[must_use]
    pub fn is_queued(&self, inode: InodeId) -> bool {
        self.contents.get(inode).is_some_and(|content| content.stage == Stage::Queued)
    }

    /// Makes the selected contents due at once. Returns whether any was not.
    pub fn expedite(&mut self, which: impl Fn(InodeId) -> bool) -> bool {
        let selected = self.contents.all.iter_mut().filter(|content| which(content.inode));
        let mut was_any_delayed = false;
        for content in selected {
            was_any_delayed |= !content.due.is_zero();
            content.due = Duration::ZERO;
        }
        was_any_delayed
    }

    /// Records that a content needs only the masters from now on, and its size in a log entry.
    pub fn stored(&mut self, inode: InodeId, logged_bytes: usize, now: Duration) {
        self.contents.progressed(inode, now);
        if let Some(content) = self.contents.get_mut(inode) {
            content.stage = Stage::Ready;
            content.logged_bytes = logged_bytes;
        }
    }

    /// Whether the file's content needs no chunkserver any more. Only then may a rename that replaces another file
    /// with it be queued: that rename waits without a limit, and all later operations with it.
    #[must_use]
    pub fn has_secured(&self, inode: InodeId) -> bool {
        self.contents.get(inode).is_some_and(|content| match content.stage {
            Stage::Ready | Stage::Sending => true,
            Stage::Queued | Stage::Storing => content.bytes == 0,
            Stage::Refused | Stage::Flushing | Stage::Stalled => false,
        })
    }

    /// Records that a content, or a part of it, needs the ordinary write path. It keeps its place.
    pub fn fell_back(&mut self, inode: InodeId) {
        if let Some(content) = self.contents.get_mut(inode) {
            content.stage = Stage::Refused;
        }
    }

    /// Records that the ordinary write path has stalled for a content.
    pub fn stalled(&mut self, inode: InodeId) {
        if let Some(content) = self.contents.get_mut(inode) {
            content.stage = Stage::Stalled;
        }
    }

    /// Removes a content that is durable and committed.
    pub fn saved(&mut self, inode: InodeId, now: Duration) {
        self.contents.progressed(inode, now);
        self.contents.all.retain(|content| content.inode != inode);
    }

    /// Removes a content that was lost. Its file no longer replaces another: the masters reject such a rename, which
    /// then takes the file to `lost+found`.
    pub fn lost(&mut self, inode: InodeId, now: Duration) {
        self.contents.all.retain(|content| content.inode != inode);
        for op in self.waiting.iter_mut().filter(|op| op.inode == inode) {
            if let OpKind::Move { replaced, .. } = &mut op.what {
                *replaced = None;
            }
        }
        // A rename that has already checked the file for losses must not be queued either.
        self.synchronous_until = now + SYNCHRONOUS_FOR;
    }

    /// Adds the renames and removals that follow a content to the attributes in the masters' answer to it.
    #[must_use]
    #[doc(hidden)]
    pub fn amend(&self, attr: Attributes) -> Attributes {
        let Some(content) = self.contents.get(attr.inode) else { return attr };
        let ctime = content.renamed.map_or(attr.ctime, |renamed| renamed.max(attr.ctime));
        attr.with(|changed| {
            changed.ctime = ctime;
            changed.nlink = if content.is_removed { 0 } else { attr.nlink };
        })
    }

    /// Whether a change of a file's attributes may be queued. Not behind an operation that waits for a content: unlike
    /// a directory, the file cannot stay delegated after a recall.
    #[must_use]
    pub fn may_set_file(&self, now: Duration) -> bool {
        self.first_blocked(now).is_none()
    }

    /// Whether the report that a file is closed has to wait for its create, which opens it. Such a report does not
    /// flush a queue that orders contents.
    #[must_use]
    pub fn delays_release(&self, inode: InodeId) -> bool {
        let creates = |op: &DelegatedOp| op.inode == inode && matches!(op.what, OpKind::Make { .. });
        self.orders_contents() && self.waiting.iter().any(creates)
    }
}
