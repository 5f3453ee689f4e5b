//! Jobs that clone, restore or remove a tree in many log entries (docs/design/tree-jobs.md).

use std::sync::Arc;

use mooseng_types::quota::Account;
use mooseng_types::{ChunkIndex, FileName, FsError, InodeId, TimeNs};

/// The most jobs that run in a cell at once.
pub const RUNNING_MAX: usize = 256;
/// The ended jobs whose results are kept.
pub(crate) const ENDED_MAX: usize = 1024;
/// The deepest tree that a job enters. Its row has a frame for each level.
pub const DEPTH_MAX: usize = 4096;

/// For whom a job acts.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct User {
    /// The user.
    pub uid: u32,
    /// The group of new objects.
    pub gid: u32,
    /// All groups.
    pub groups: Vec<u32>,
    /// Whether no permission limits it, and copies keep their owners.
    pub is_privileged: bool,
    /// The name of the client through which the user has asked.
    pub client: Arc<str>,
}

/// What a clone does with a name that exists.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Existing {
    /// It fails.
    Refuse,
    /// It enters a directory, and fails for any other object.
    Merge,
    /// It enters a directory, and replaces any other object of the same type.
    Overwrite,
}

/// How copies differ from their originals.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Style {
    /// Each name gets a file of its own.
    pub splits_links: bool,
    /// Copies get a [mark](mooseng_types::snapshot::mark), an extended attribute by which a removal recognises a copy
    /// that has not changed since.
    pub marks: bool,
    /// With a umask, copies have the attributes that `cp` gives them.
    pub umask: Option<u16>,
}

/// What a removal takes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Scope {
    /// All that the user may remove. It goes to the trash of its class.
    All,
    /// The tree if all of it is marked, and otherwise nothing. Marked objects bypass the trash.
    Marked,
    /// Its marked part.
    MarkedPart,
}

/// What a job does in its directory.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Task {
    /// Adds a copy.
    Clone {
        /// An object in a snapshot, or a live object other than a directory.
        source: InodeId,
        /// The name of the copy.
        name: FileName,
        /// What to do if that exists.
        existing: Existing,
        /// How the copy differs.
        style: Style,
    },
    /// Returns the directory to an earlier state.
    Restore {
        /// The directory in a snapshot.
        source: InodeId,
        /// A snapshot of the live directory that was just taken. The restore leaves the objects that this snapshot
        /// lacks.
        safety: u64,
    },
    /// Removes an entry, with all below it.
    Remove {
        /// The entry.
        name: FileName,
        /// Which objects.
        scope: Scope,
    },
}

impl Task {
    /// Returns the object that is read.
    #[must_use]
    pub fn source(&self) -> Option<InodeId> {
        match self {
            Self::Clone { source, .. } | Self::Restore { source, .. } => Some(*source),
            Self::Remove { .. } => None,
        }
    }

    /// Returns the entry that changes; `None` if the whole directory does.
    #[must_use]
    pub fn name(&self) -> Option<&FileName> {
        match self {
            Self::Clone { name, .. } | Self::Remove { name, .. } => Some(name),
            Self::Restore { .. } => None,
        }
    }
}

/// A job to start.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NewJob {
    /// Identifies the job. The job removes a temporary snapshot with the same token when it ends.
    pub token: u64,
    /// The live directory that changes.
    pub directory: InodeId,
    /// For whom.
    pub user: User,
    /// What to do.
    pub task: Task,
}

/// The passes of jobs. A clone has `Check` if it merges, and `Copy`. A restore has `FindChanges`, `Locate`, `Copy` and
/// `Prune`. A removal has `Check` if it takes all or nothing, and `Remove`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Phase {
    /// Looks for a reason to fail before anything changes.
    Check,
    /// Notes what may differ from the snapshot.
    FindChanges,
    /// Notes the names of the directories that were renamed.
    Locate,
    Copy,
    /// Removes what the snapshot lacks, and gives the directories their attributes.
    Prune,
    Remove,
    /// Removes an incomplete copy.
    Discard,
    /// Deletes the `ObjectState` rows that the earlier phases have noted.
    Forget,
    Ended,
}

/// How a job has ended, or will once it has cleaned up.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// It has visited the whole tree.
    Done,
    /// Its [`Job::problem`] has stopped it.
    Failed,
    /// A caller has stopped it.
    Cancelled,
}

/// What a job could not do.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Problem {
    /// Why.
    pub error: FsError,
    /// The object's path from the job's directory, shortened if it is very long.
    pub path: Vec<u8>,
}

/// What a job does with the object of a [`Frame`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FrameKind {
    /// The job's directory, of which only one entry is visited.
    Top,
    /// A directory that has its name and stays.
    Existing,
    /// A new directory under the job's temporary name.
    Staged,
    /// A new directory below a staged one.
    Created,
    /// A large file under the job's temporary name. It has the chunks below `next`, of this content version.
    File { next: ChunkIndex, content: u64 },
    /// A directory that goes once it is empty.
    Removed {
        /// It had not changed since it was marked.
        is_intact: bool,
    },
}

/// One level of a job's walk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Frame {
    pub(crate) kind: FrameKind,
    /// The object that is read; the same as `target` if there is none.
    pub(crate) source: InodeId,
    /// The live object.
    pub(crate) target: InodeId,
    /// The last entry that was visited. It is the name of the next frame's object.
    pub(crate) last: Option<FileName>,
}

impl Frame {
    pub(crate) fn new(kind: FrameKind, source: InodeId, target: InodeId) -> Self {
        Self { kind, source, target, last: None }
    }

    /// Whether its object has the job's temporary name.
    pub(crate) fn is_staged(&self) -> bool {
        matches!(self.kind, FrameKind::Staged | FrameKind::File { .. })
    }
}

/// What a job remembers about an object.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum ObjectState {
    /// The object of a snapshot, or something below it, may have changed.
    Changed,
    /// The object of a snapshot has several names, and this copy.
    Copy(InodeId),
    /// The live directory has been renamed to this.
    Name(FileName),
}

/// A job, running or ended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Job {
    /// What was asked for.
    pub wanted: NewJob,
    /// The stamp of its first entry.
    pub started: TimeNs,
    /// The objects that it has copied, brought back or removed.
    pub objects: u64,
    /// The objects that it had to leave as they are.
    pub left: u64,
    /// The cause of its failure, or else the first object that it has left.
    pub problem: Option<Problem>,
    /// The quota under which sessions hold the credit that its next step needs.
    pub short_of: Option<Account>,
    pub(crate) outcome: Outcome,
    pub(crate) phase: Phase,
    pub(crate) stack: Vec<Frame>,
    /// Where `FindChanges` or `Forget` goes on.
    pub(crate) cursor: Vec<u8>,
}

impl Job {
    /// Returns `None` while it runs.
    #[must_use]
    pub fn outcome(&self) -> Option<Outcome> {
        (self.phase == Phase::Ended).then_some(self.outcome)
    }

    /// Whether it runs, and has neither failed nor been cancelled. Its outcome is `Done` until one of those happens.
    #[must_use]
    pub fn is_working(&self) -> bool {
        self.phase != Phase::Ended && self.outcome == Outcome::Done
    }

    /// Whether its next step adds objects.
    #[must_use]
    pub fn is_growing(&self) -> bool {
        self.phase == Phase::Copy
    }
}
