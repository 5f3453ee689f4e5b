//! The steps that keep a removal or a rename behind the contents of the files that were closed before it. Pure.
//!
//! The steps run in order, and end as soon as one has queued the operation. If none does, the client sends a request to
//! the masters.

/// A step of a removal.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RemoveStep {
    /// Write back all closed files but the one that is removed.
    FlushClosed,
    /// Report local opens of the object, and allow no more until the removal ends.
    ReportOpens,
    /// Queue the operation, if the directory is delegated or the masters delegate it now.
    Queue,
}

/// The removal of a name.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RemoveOrder {
    Directory,
    /// Anything else. `is_ordered` says whether all closed files have a place in the queue.
    File {
        is_ordered: bool,
    },
}

impl RemoveOrder {
    pub fn steps(self) -> &'static [RemoveStep] {
        use RemoveStep::{FlushClosed, Queue, ReportOpens};
        match self {
            Self::File { is_ordered: false } => &[FlushClosed, ReportOpens, Queue],
            Self::File { is_ordered: true } | Self::Directory => &[ReportOpens, Queue],
        }
    }

    /// Whether a request to the masters needs the flush that the steps have left out.
    pub fn flushes_before_request(self) -> bool {
        self == Self::File { is_ordered: true }
    }
}

/// A step of a rename.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RenameStep {
    /// Queue the operation behind the contents. It may replace a file once the chunkservers have the moved one.
    QueueBehindContents,
    /// Write back all closed files.
    FlushClosed,
    /// Make the moved file durable if it replaces another, and fail if it has lost data.
    SecureReplacement,
    /// Report local opens of the replaced object, and allow no more until the rename ends.
    ReportOpens,
    /// Queue the operation, if both directories are delegated.
    Queue,
}

/// A rename. It must not overtake the content of the moved file: when a program renames a finished file into place, the
/// old file is gone, and only the new content remains.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RenameOrder {
    /// Only the masters can perform it.
    AtMasters,
    /// It may be queued. `is_ordered` says whether all closed files have a place in the queue.
    Queueable { is_ordered: bool },
}

impl RenameOrder {
    pub fn steps(self) -> &'static [RenameStep] {
        use RenameStep::{FlushClosed, Queue, QueueBehindContents, ReportOpens, SecureReplacement};
        match self {
            Self::AtMasters => &[FlushClosed, SecureReplacement, ReportOpens],
            Self::Queueable { is_ordered: false } => &[FlushClosed, SecureReplacement, ReportOpens, Queue],
            Self::Queueable { is_ordered: true } => {
                &[QueueBehindContents, FlushClosed, SecureReplacement, ReportOpens, Queue]
            }
        }
    }
}
