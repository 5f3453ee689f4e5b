//! A request's wait for the recovery of an open tail.

use mooseng_types::InodeId;

/// How a recovery is getting on.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum Progress {
    #[default]
    Running,
    /// No server answers, but one may at any moment.
    Stalled,
    /// Only failed disks may have the length. As for any chunk on them, its users get an error.
    Unreadable,
}

/// A request's wait for a recovery. It also ends when the recovery's progress changes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct TailWait {
    pub(super) tail: TailId,
    pub(super) progress: Progress,
}

/// A file, and the log entry that has opened its tail.
pub(crate) type TailId = (InodeId, u64);
