//! The kernel's requests, and which of them a stopping mount still serves.

use std::ops::Range;

use mooseng_types::{CellId, InodeId};

use crate::runtime::recording::Operation;

/// What a request does, as far as cancellation and shutdown depend on it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Changes nothing that a program can see.
    Query,
    /// Reads the mount's own counters, before a sync.
    Status,
    /// Fills a page or a folio of the kernel's cache, perhaps for a program that would get an error.
    ReadPage(Range<u64>),
    /// Fills several pages: read-ahead, unless it repeats a range that has failed.
    ReadPages(Range<u64>),
    /// Changes names, attributes or data.
    Change,
    /// Stores what the kernel has already accepted from a program.
    WriteBack,
    /// `close(2)`.
    Flush,
    /// `fsync(2)` and its relatives.
    Sync,
    /// Frees a handle. The kernel has its reply already.
    Release,
}

/// A request of the kernel.
#[derive(Debug, Clone)]
pub(crate) struct Request {
    pub(crate) id: u64,
    /// The calling thread; 0 if it is outside this process's pid namespace.
    pub(crate) thread: u32,
    /// Its user, before squash.
    pub(crate) uid: Option<u32>,
    pub(crate) operation: Operation,
    pub(crate) kind: Kind,
    /// The file, or the directories whose entries it uses.
    pub(crate) objects: [InodeId; 2],
    /// `O_DIRECT` I/O, for which the kernel sends no interrupt.
    pub(crate) is_direct: bool,
}

/// The shutdown phase of the mount.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    /// Serves everything.
    Serving,
    /// Refuses changes.
    ReadOnly,
    /// Serves only requests that save data.
    Draining,
    /// Serves nothing.
    Stopped,
}

impl Request {
    /// The cell that serves it.
    pub(crate) fn cell(&self) -> CellId {
        self.objects[0].cell()
    }

    /// Returns its range, if it reads into the pages of this file.
    pub(super) fn pages_of(&self, inode: InodeId) -> Option<&Range<u64>> {
        match &self.kind {
            Kind::ReadPage(range) | Kind::ReadPages(range) if self.objects[0] == inode => Some(range),
            _ => None,
        }
    }
}

impl Kind {
    pub(super) fn saves_data(&self) -> bool {
        matches!(self, Self::WriteBack | Self::Flush | Self::Sync | Self::Release)
    }
}

impl Phase {
    pub(super) fn serves(self, kind: &Kind) -> bool {
        match self {
            Self::Serving => true,
            Self::ReadOnly => *kind != Kind::Change,
            Self::Draining => kind.saves_data(),
            Self::Stopped => false,
        }
    }
}
